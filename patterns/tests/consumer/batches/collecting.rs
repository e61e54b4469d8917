//! When batches are passed to their handler.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::ErrorKind;
use postrider_patterns::{
    Batch, BatchLimits, Deduplicate, HandlerError, Store, SubmitOptions, Subscription, Task,
    TaskStatus, Worker,
    store::{InMemoryStore, ItemChange},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Calls, LONG, SHORT, batched, ended, sizes, succeed};
use crate::support::{
    Created, Gate, Job, Log, Patterns, SECOND, World, eventually, in_time, ready, sorted, tests,
};

tests! {
    any_broker:
        full_batches_do_not_wait,
        each_task_receives_its_own_result;
    in_memory:
        a_batch_waits_from_its_first_message,
        two_calls_overlap_and_the_next_batch_grows_meanwhile,
        subscriptions_receive_batches,
        large_messages_make_small_batches_and_stay_in_the_queue,
        each_type_has_its_own_batches,
        single_handlers_keep_their_default_concurrency,
        a_task_that_is_cancelled_while_it_waits_is_left_out,
        a_batch_commits_the_keys_of_its_messages,
        refuses_options_under_which_batches_cannot_work;
}

#[derive(Serialize, Deserialize)]
struct Upload {
    text: String,
}

impl Task for Upload {
    const TYPE: &'static str = "upload";
    const QUEUE: &'static str = Job::QUEUE;
}

fn uploads(lengths: impl IntoIterator<Item = usize>) -> Vec<Upload> {
    lengths.into_iter().map(|length| Upload { text: "x".repeat(length) }).collect()
}

async fn full_batches_do_not_wait(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let worker = batched(world.worker(), BatchLimits::new(100, LONG), &calls, succeed);
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..300).await;
    assert_eq!(ended(&running, 300).await.acked, 300);
    assert_eq!(sizes(&calls), [100; 3]);
    assert!(sorted(calls.items().concat()).into_iter().eq(0..300));
}

async fn each_task_receives_its_own_result(world: &World) {
    let transport = world.transport().await;
    let double = |job: Job| match job.number {
        2 => Err(HandlerError::rejected("TWO", "not this one")),
        number => Ok(2 * number),
    };
    let handler = move |jobs: Batch<Job>| async move { Ok(jobs.into_iter().map(double).collect()) };
    let worker = world.worker().on_batch_result(BatchLimits::new(4, LONG), handler);
    let _running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let results = (0..4).map(async |number| {
        let handle = queue.submit_for_result(&Job { number }, SubmitOptions::default()).await;
        handle.unwrap().result().await.map_err(|error| error.to_string().contains("not this one"))
    });
    assert_eq!(in_time(join_all(results)).await, [Ok(0), Ok(2), Err(true), Ok(6)]);
}

async fn a_batch_waits_from_its_first_message(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    // The wait is no part of the timeout.
    let worker = world.worker().handler_timeout(SECOND);
    let worker = batched(worker, BatchLimits::new(100, 10 * SECOND), &calls, succeed);
    let running = worker.start(&transport).await.unwrap();
    for number in 0..5 {
        world.submit(&transport, [number]).await;
        sleep(3 * SECOND).await;
        assert_eq!(calls.len(), usize::from(number >= 3));
    }
    assert_eq!(ended(&running, 5).await.retried, 0);
    assert_eq!(calls.items(), [vec![0, 1, 2, 3], vec![4]]);
}

async fn two_calls_overlap_and_the_next_batch_grows_meanwhile(world: &World) {
    let (transport, calls, gate) = (world.transport().await, Calls::default(), Gate::default());
    let waiting = gate.clone();
    let worker = batched(world.worker(), BatchLimits::new(100, SHORT), &calls, move |_| {
        let gate = waiting.clone();
        async move { gate.pass(0).await.map(drop) }
    });
    let running = worker.start(&transport).await.unwrap();
    for number in 0..10 {
        world.submit(&transport, [number]).await;
        sleep(SECOND).await;
    }
    assert_eq!(sizes(&calls), [1, 1]);
    gate.open(3);
    ended(&running, 10).await;
    assert_eq!(sizes(&calls), [1, 1, 8]);
}

async fn subscriptions_receive_batches(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    for subscription in
        [Subscription::durable("stock", "orders").unordered(), Subscription::ephemeral("view")]
    {
        let calls = Log::default();
        let log = calls.clone();
        let handler = move |events: Batch<Created>| {
            log.push(events.iter().map(|event| event.order).collect::<Vec<_>>());
            let outcome = |(event, context): (&Created, &postrider_patterns::Context)| {
                let fails = event.order == 1 && context.attempt() == 1;
                if fails { Err(HandlerError::transient("not now")) } else { Ok(()) }
            };
            let outcomes: Vec<_> = events.iter().zip(events.contexts()).map(outcome).collect();
            async { Ok(outcomes) }
        };
        let subscription = subscription.on_batch(BatchLimits::new(3, SECOND), handler);
        let running = bus.subscribe(subscription).await.unwrap();
        bus.publish_all(&[0, 1, 2].map(|order| Created { order })).await.unwrap();
        assert_eq!(ended(&running, 3).await.acked, 3);
        assert_eq!(calls.items(), [vec![0, 1, 2], vec![1]]);
    }
}

async fn large_messages_make_small_batches_and_stay_in_the_queue(world: &World) {
    let (transport, calls, gate) = (world.transport().await, Log::default(), Gate::default());
    let (log, waiting) = (calls.clone(), gate.clone());
    let limits = BatchLimits::new(5, LONG).with_max_bytes(25_000);
    let worker = world.worker().prefetch(5).on_batch(limits, move |batch: Batch<Upload>| {
        log.push(batch.iter().map(|upload| upload.text.len() / 1_000).collect::<Vec<_>>());
        let gate = waiting.clone();
        async move { gate.pass(0).await.map(drop) }
    });
    let running = worker.start(&transport).await.unwrap();
    let tasks = uploads([10, 10, 10, 90, 10, 10, 30].map(|kilobytes| kilobytes * 1_000));
    world.work_queue(&transport).await.submit_all(&tasks).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(ready(&*transport, &world.job_queue()).await, 2);
    gate.open(5);
    ended(&running, 7).await;
    assert_eq!(calls.items(), [vec![10, 10], vec![10], vec![90], vec![10, 10], vec![30]]);
}

async fn each_type_has_its_own_batches(world: &World) {
    let (transport, calls, others) = (world.transport().await, Calls::default(), Log::default());
    let log = others.clone();
    let worker = batched(world.worker(), BatchLimits::new(20, LONG), &calls, succeed);
    let worker = worker.on_batch(BatchLimits::new(50, LONG), move |batch: Batch<Upload>| {
        log.push(batch.len());
        async { Ok(()) }
    });
    let running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    // The open batch of one type leaves room for the other.
    queue.submit_all(&uploads([1; 49])).await.unwrap();
    world.submit(&transport, 0..40).await;
    ended(&running, 40).await;
    queue.submit_all(&uploads([1])).await.unwrap();
    ended(&running, 90).await;
    assert_eq!((sizes(&calls), others.items()), (vec![20, 20], vec![50]));
}

async fn single_handlers_keep_their_default_concurrency(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let worker = gate.handle(world.worker());
    let worker = worker.on_batch(BatchLimits::new(100, LONG), |_: Batch<Upload>| async { Ok(()) });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..50).await;
    world.work_queue(&transport).await.submit_all(&uploads([1; 100])).await.unwrap();
    ended(&running, 100).await;
    assert_eq!(gate.started().len(), 16);
    gate.open(50);
    assert_eq!(ended(&running, 150).await.acked, 150);
}

async fn a_task_that_is_cancelled_while_it_waits_is_left_out(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let worker = batched(world.worker(), BatchLimits::new(10, 10 * SECOND), &calls, succeed);
    let running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let handle = queue.submit_tracked(&Job { number: 0 }, SubmitOptions::default()).await.unwrap();
    world.submit(&transport, [1, 2]).await;
    sleep(SECOND).await;
    handle.cancel().await.unwrap();
    eventually(|| handle.status(), |status| *status == TaskStatus::Cancelled).await;
    let stats = ended(&running, 3).await;
    assert_eq!((stats.cancelled, stats.retried, calls.items()), (1, 0, vec![vec![1, 2]]));
}

async fn a_batch_commits_the_keys_of_its_messages(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let deduplicate = Deduplicate::by_message_id().durable(&store);
    let (rows, calls) = (Arc::clone(&store), Log::default());
    let log = calls.clone();
    let handler = move |jobs: Batch<Job>| {
        let store = Arc::clone(&rows);
        log.push(jobs.len());
        async move {
            let mut changes = postrider_patterns::Changes::new();
            for (job, context) in jobs.iter().zip(jobs.contexts()) {
                let row = ItemChange::put("row", job.number.to_string(), "");
                changes = changes.and(context.completion().await?.reply(&())?).item(row);
            }
            store.commit(changes).await?;
            // As a crash after the commit.
            Err::<(), _>(HandlerError::transient("the response was lost"))
        }
    };
    let worker = world.worker().with(deduplicate).handler_timeout(SECOND);
    let running = worker.on_batch(BatchLimits::new(10, SHORT), handler).start(&transport).await;
    world.submit(&transport, 0..10).await;
    let stats = ended(&running.unwrap(), 10).await;
    assert_eq!((stats.acked, stats.retried, calls.items()[0]), (10, 0, 10));
    assert_eq!(store.count_items("row").await.unwrap(), 10);
}

async fn refuses_options_under_which_batches_cannot_work(world: &World) {
    let transport = world.transport().await;
    let limits = BatchLimits::new(100, 10 * SECOND);
    let add = |worker: Worker, limits| batched(worker, limits, &Calls::default(), succeed);
    for (worker, cause) in [
        (add(world.worker().concurrency(16), limits), "the concurrency is 16"),
        (add(world.worker(), limits).concurrency(99), "the concurrency is 99"),
        (add(world.worker().prefetch(99), limits), "the prefetch is 99"),
        (add(world.worker().consumer_timeout(10 * SECOND), limits), "consumer timeout of 10s"),
        (add(world.worker(), BatchLimits::new(0, SHORT)), "a size of 0"),
        (add(world.worker(), BatchLimits::new(usize::MAX, SHORT)), "set 1 to 30000"),
        (add(world.worker(), BatchLimits::new(1, Duration::MAX)), "at most 300s"),
        (add(world.worker(), limits).on(|_: Job, _| async { Ok(()) }), "two handlers"),
    ] {
        let error = worker.start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(cause), "{error}");
    }
    let bus = world.bus(&transport).await;
    let ordered = |prefetch| {
        let subscription = Subscription::durable("stock", "orders").ordered_by_key(4);
        subscription.prefetch(prefetch).on_batch(limits, |_: Batch<Created>| async { Ok(()) })
    };
    let error = bus.subscribe(ordered(24)).await.unwrap_err().to_string();
    assert!(error.contains("'order.created'") && error.contains("at least 25"), "{error}");
    assert!(bus.subscribe(ordered(25)).await.is_ok());
}
