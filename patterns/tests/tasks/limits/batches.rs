//! Limited tasks in batches.

use postrider_patterns::{Batch, BatchLimits, Context, Limit, Task, Worker};
use tokio::time::{sleep, sleep_until};

use super::{Billing, Invoice, MILLI, Reminder, by_customer};
use crate::support::{Log, SECOND, World, eventually, tests};

tests! {
    in_memory:
        a_limit_counts_the_tasks_of_a_batch,
        a_rate_holds_beside_a_batch_handler;
}

async fn a_limit_counts_the_tasks_of_a_batch(world: &World) {
    let (billing, calls) = (Billing::new(world).await, Log::default());
    let log = calls.clone();
    let handler = move |tasks: Batch<Invoice>| {
        log.push(tasks.into_iter().map(|task| task.customer).collect::<Vec<_>>());
        async {
            sleep(SECOND).await;
            Ok(())
        }
    };
    let worker = Worker::new(Invoice::QUEUE).on_batch(BatchLimits::new(10, SECOND), handler);
    let (running, _link) = billing.start(worker.limit(by_customer(Limit::at_once(2)))).await;
    billing.submit("ann", 0..6).await;
    billing.submit("bob", 0..6).await;
    eventually(|| calls.items().concat().len(), |tasks| *tasks == 12).await;
    for call in calls.items() {
        let most = ["ann", "bob"].map(|name| call.iter().filter(|it| *it == name).count());
        assert!(most[0] <= 2 && most[1] <= 2, "{call:?}");
    }
    assert!(calls.len() < 12, "{:?}", calls.items());
    billing.assert_leaves_nothing().await;
    assert_eq!((running.stats().retried, running.stats().dead_lettered), (0, 0));
}

async fn a_rate_holds_beside_a_batch_handler(world: &World) {
    let billing = Billing::new(world).await;
    let (runs, end) = (billing.runs.clone(), billing.transport.env().deadline(30 * SECOND));
    let worker = Worker::new(Invoice::QUEUE)
        .on_batch(BatchLimits::new(100, SECOND), |_: Batch<Reminder>| async { Ok(()) })
        .on(move |task: Invoice, context: Context| {
            let runs = runs.clone();
            async move {
                runs.work(task, &context, MILLI).await;
                sleep_until(end).await;
                Ok(())
            }
        });
    let _running = billing.start(worker.limit(by_customer(Limit::per_second(5)))).await;
    billing.submit("a", 0..150).await;
    billing.wait_for(150).await;
    assert_eq!(billing.runs.most_within("a", SECOND), 5);
}
