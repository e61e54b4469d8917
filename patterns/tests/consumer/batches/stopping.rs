//! Batches at a stop.

use std::sync::Arc;

use postrider_patterns::BatchLimits;
use tokio::time::sleep;

use super::{Calls, LONG, batched, ended, hang_on_seven, sizes, succeed};
use crate::support::{Patterns, SECOND, World, eventually, sorted, tests};

tests! {
    in_memory:
        a_stop_handles_the_open_batch_at_once,
        at_the_deadline_the_call_is_dropped_and_all_tasks_return_uncounted;
}

async fn a_stop_handles_the_open_batch_at_once(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let worker = batched(world.worker(), BatchLimits::new(100, LONG), &calls, succeed);
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..30).await;
    sleep(SECOND).await;
    assert_eq!(calls.len(), 0);
    let report = running.stop(SECOND).await;
    assert_eq!((report.finished, report.released, sizes(&calls)), (30, 0, vec![30]));
}

async fn at_the_deadline_the_call_is_dropped_and_all_tasks_return_uncounted(world: &World) {
    let (transport, calls, alive) = (world.transport().await, Calls::default(), Arc::new(()));
    let (limits, in_call) = (BatchLimits::new(10, LONG), Arc::clone(&alive));
    let worker = batched(world.worker(), limits, &calls, move |numbers| {
        let in_call = Arc::clone(&in_call);
        async move { hang_on_seven(numbers).await.map(|()| drop(in_call)) }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..10).await;
    eventually(|| calls.len(), |count| *count == 1).await;
    let report = running.stop(SECOND).await;
    assert_eq!((report.finished, report.released, report.unfinished.len()), (0, 10, 10));
    eventually(|| Arc::strong_count(&alive), |count| *count == 1).await;
    assert_eq!(calls.len(), 1);

    // Without retries, a counted failure would make them suspects, which are handled alone.
    let (worker, calls) =
        (world.worker().retry(postrider_patterns::RetryPolicy::never()), Calls::default());
    let running = batched(worker, limits, &calls, succeed).start(&transport).await.unwrap();
    ended(&running, 10).await;
    assert_eq!(
        calls.items().into_iter().map(sorted).collect::<Vec<_>>(),
        [(0..10).collect::<Vec<_>>()]
    );
}
