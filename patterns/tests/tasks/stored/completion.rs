//! Results that commit together with the rows of their handler.

use std::sync::Arc;

use postrider_patterns::{
    CancelOutcome, Context, Deduplicate, HandlerError, Store, StoredStatus, TaskError, Worker,
    codes, store::ItemChange,
};
use tokio::time::sleep;

use super::{Setup, stored};
use crate::support::{Gate, Job, Patterns, SECOND, World, publish, receive, tests, wait_until};

tests! {
    in_memory:
        one_of_two_workers_commits,
        cancellation_and_commit_have_one_winner,
        task_is_done_if_its_handler_fails_after_the_commit,
        commit_includes_the_key_of_deduplicate,
        too_large_result_commits_nothing,
        unique_key_is_free_as_soon_as_its_task_is_done;
}

/// Prepares the completion, passes `gate`, and commits it with a new row.
fn booking(worker: Worker, store: &Arc<dyn Store>, gate: &Gate) -> Worker {
    let (store, gate) = (Arc::clone(store), gate.clone());
    worker.on_result(move |job: Job, context: Context| {
        let (store, gate) = (Arc::clone(&store), gate.clone());
        async move {
            let changes = context.completion().await?.reply(&job.number)?;
            gate.pass(job.number).await?;
            let row = ItemChange::put("row", context.env().new_id().to_string(), "");
            store.commit(changes.item(row)).await?;
            Ok(job.number)
        }
    })
}

async fn rows(setup: &Setup<'_>) -> u64 {
    setup.store.count_items("row").await.unwrap()
}

async fn one_of_two_workers_commits(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let id = setup.submit(7).await;
    let delivery = receive(&*setup.transport, &world.job_queue()).await;
    publish(&*setup.transport, delivery.envelope().address.clone(), delivery.message().clone())
        .await;
    delivery.release();
    let worker = || booking(setup.worker().concurrency(1).prefetch(1), &setup.store, &gate);
    let workers = [setup.start(worker()).await, setup.start(worker()).await];
    gate.wait_for(2).await;
    gate.open(10);
    wait_until(|| workers.iter().map(|it| it.stats().acked).sum::<u64>() == 2).await;
    assert_eq!((setup.result(&id).await, rows(&setup).await), (7, 1));
}

async fn cancellation_and_commit_have_one_winner(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let _running = setup.start(booking(setup.worker(), &setup.store, &gate)).await;
    let id = setup.submit(1).await;
    gate.wait_for(1).await;
    assert_eq!(setup.tasks.cancel(&id).await.unwrap(), CancelOutcome::Requested);
    gate.open(10);
    assert!(matches!(setup.tasks.result::<u32>(&id).await, Err(TaskError::Cancelled)));
    assert_eq!((rows(&setup).await, gate.started().len()), (0, 1));
}

async fn task_is_done_if_its_handler_fails_after_the_commit(world: &World) {
    let setup = Setup::new(world).await;
    let store = Arc::clone(&setup.store);
    let worker = setup.worker().on_result(move |job: Job, context: Context| {
        let store = Arc::clone(&store);
        async move {
            store.commit(context.completion().await?.reply(&job.number)?).await?;
            Err::<u32, _>(
                [HandlerError::invalid("late"), HandlerError::transient("late")]
                    [job.number as usize]
                    .clone(),
            )
        }
    });
    let running = setup.start(worker).await;
    for number in 0..2 {
        let handle = setup.queue.submit_for_result(&Job { number }, stored()).await.unwrap();
        assert_eq!(
            (handle.result().await.unwrap(), setup.result(handle.id()).await),
            (number, number)
        );
    }
    assert_eq!((running.stats().retried, running.stats().dead_lettered), (0, 0));
}

async fn commit_includes_the_key_of_deduplicate(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    gate.open(10);
    let deduplicate = Deduplicate::by(|_| Some("same".to_owned())).durable(&setup.store);
    let worker = || setup.worker().with(deduplicate.clone());
    // The process freezes in the commit of the handler.
    let frozen = setup.start(booking(worker(), &setup.freezing_after(1), &gate)).await;
    let id = setup.submit(7).await;
    assert_eq!(setup.result(&id).await, 7);
    frozen.stop(SECOND).await;

    let _running = setup.start(booking(worker(), &setup.store, &gate)).await;
    let second = setup.submit(8).await;
    setup.wait_for(&second, StoredStatus::Duplicate).await;
    assert_eq!((gate.started(), rows(&setup).await, setup.result(&id).await), (vec![7], 1, 7));
}

async fn too_large_result_commits_nothing(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let _running =
        setup.start(booking(setup.worker().max_result_bytes(1), &setup.store, &gate)).await;
    let id = setup.submit(1_000_000).await;
    let error = setup.wait_for(&id, StoredStatus::Failed).await.error.unwrap();
    assert_eq!((error.code(), rows(&setup).await), (codes::RESULT_TOO_LARGE, 0));
}

async fn unique_key_is_free_as_soon_as_its_task_is_done(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let unique = || stored().unique("key/\0");
    let frozen = booking(setup.worker(), &setup.freezing_after(1), &gate);
    let _frozen = setup.start(frozen.concurrency(1).prefetch(1)).await;
    let first = setup.submit_with(1, unique()).await;
    gate.wait_for(1).await;
    let delayed = setup.submit_with(2, unique().with_delay(60 * SECOND)).await;
    let _running = setup.start(booking(setup.worker(), &setup.store, &gate)).await;
    setup.wait_for(&setup.submit_with(3, unique()).await, StoredStatus::Duplicate).await;

    sleep(SECOND).await;
    gate.open(10);
    assert_eq!(setup.result(&first).await, 1);
    assert_eq!(setup.result(&setup.submit_with(4, unique()).await).await, 4);
    sleep(60 * SECOND).await;
    assert!(matches!(setup.tasks.result::<u32>(&delayed).await, Err(TaskError::Duplicate)));
    assert_eq!((gate.started(), rows(&setup).await), (vec![1, 4], 2));
}
