//! A task never starts after its time to live, wherever it has waited.

use std::{sync::Arc, time::Duration};

use postrider_core::{ErrorKind, Transport};
use postrider_patterns::{
    Batch, BatchLimits, DeadLetterFilter, DeadReason, HandlerError, OutboxRelay, RedriveOptions,
    Store, StoredStatus, SubmitOptions, Task, WorkQueue, Worker, codes, store::InMemoryStore,
};
use postrider_testkit::proxy::Direction;
use tokio::time::sleep;

use crate::support::{
    Gate, Job, Log, Patterns, SECOND, World, eventually, eventually_async, tests,
    wait_for_dead_letters,
};

tests! {
    any_broker:
        a_stored_task_expires_in_the_prefetch,
        a_longer_time_than_that_of_the_queue_is_refused;
    on_servers:
        a_task_expires_while_its_submitter_is_cut_off;
    in_memory:
        a_task_expires_while_the_broker_blocks_its_submitter,
        the_queue_and_the_prefetch_share_the_time_of_a_task,
        the_time_of_a_worker_applies_in_its_prefetch,
        a_task_expires_in_an_open_batch,
        a_task_expires_in_the_outbox,
        a_postponed_or_retried_task_expires,
        the_time_of_a_worker_applies_to_an_older_queue,
        a_redrive_renews_the_time_of_a_worker,
        a_task_expires_while_it_waits_for_a_handler;
}

fn within(ttl: Duration) -> SubmitOptions {
    SubmitOptions::default().with_ttl(ttl)
}

async fn submit(world: &World, on: &Arc<dyn Transport>, number: u32, options: SubmitOptions) {
    world.work_queue(on).await.submit_with(&Job { number }, options).await.unwrap();
}

/// Waits for `count` dead letters, which the worker or the broker has found expired.
async fn assert_expired(world: &World, on: &Arc<dyn Transport>, count: u64) {
    for letter in wait_for_dead_letters(&world.dead_letters(on, &world.job_queue()), count).await {
        let is_expired =
            letter.code() == Some(codes::EXPIRED) || letter.reason() == DeadReason::Expired;
        assert!(is_expired, "{letter:?}");
    }
}

async fn a_stored_task_expires_in_the_prefetch(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let worker = gate.handle(world.worker().store(&store).concurrency(1).prefetch(8));
    let _running = worker.start(&transport).await.unwrap();
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    queue.submit(&Job { number: 0 }).await.unwrap();
    gate.wait_for(1).await;
    let id = queue.submit_with(&Job { number: 1 }, within(SECOND).stored()).await.unwrap();
    queue.submit_with(&Job { number: 2 }, within(3_600 * SECOND)).await.unwrap();
    sleep(2 * SECOND).await;
    gate.open(3);
    assert_expired(world, &transport, 1).await;
    assert_eq!(gate.wait_for(2).await, [0, 2]);
    let tasks = queue.tasks().unwrap();
    let read = async || tasks.get(&id).await.unwrap().unwrap();
    let task = eventually_async(read, |task| task.status == StoredStatus::Failed).await;
    assert_eq!(task.error.unwrap().code(), codes::EXPIRED);
}

async fn the_queue_and_the_prefetch_share_the_time_of_a_task(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    world.submit(&transport, [0]).await;
    submit(world, &transport, 1, within(10 * SECOND)).await;
    submit(world, &transport, 2, within(13 * SECOND)).await;
    sleep(6 * SECOND).await;
    let _running = gate.handle(world.worker().concurrency(1)).start(&transport).await.unwrap();
    sleep(6 * SECOND).await;
    gate.open(3);
    assert_expired(world, &transport, 1).await;
    assert_eq!(gate.wait_for(2).await, [0, 2]);
}

async fn the_time_of_a_worker_applies_in_its_prefetch(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let worker = gate.handle(world.worker().concurrency(1).ttl(SECOND));
    let _running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..6).await;
    sleep(8 * SECOND).await;
    gate.open(6);
    assert_expired(world, &transport, 5).await;
    assert_eq!(gate.started(), [0]);
}

async fn a_task_expires_in_an_open_batch(world: &World) {
    let (transport, handled) = (world.transport().await, Log::default());
    let log = handled.clone();
    let worker =
        world.worker().on_batch(BatchLimits::new(9, 5 * SECOND), move |all: Batch<Job>| {
            all.iter().for_each(|job| log.push(job.number));
            async { Ok(()) }
        });
    let _running = worker.start(&transport).await.unwrap();
    submit(world, &transport, 1, within(SECOND)).await;
    submit(world, &transport, 2, within(9 * SECOND)).await;
    assert_expired(world, &transport, 1).await;
    assert_eq!(eventually(|| handled.items(), |it| !it.is_empty()).await, [2]);
}

async fn a_task_expires_in_the_outbox(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let _running = gate.handle(world.worker()).start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    for (number, ttl) in [(1, SECOND), (2, 9 * SECOND)] {
        store.commit(queue.outbox(&Job { number }, &within(ttl)).unwrap()).await.unwrap();
    }
    sleep(2 * SECOND).await;
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    assert_expired(world, &transport, 1).await;
    assert_eq!(gate.wait_for(1).await, [2]);
}

async fn a_task_expires_while_it_waits_for_a_handler(world: &World) {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Other;
    impl Task for Other {
        const TYPE: &'static str = "other";
        const QUEUE: &'static str = Job::QUEUE;
    }
    let (transport, gate) = (world.transport().await, Gate::default());
    let old = Worker::new(Job::QUEUE).on(|_: Other, _| async { Ok(()) });
    let old = old.start(&transport).await.unwrap();
    submit(world, &transport, 1, within(10 * SECOND)).await;
    submit(world, &transport, 2, within(100 * SECOND)).await;
    sleep(8 * SECOND).await;
    old.stop(SECOND).await;
    sleep(8 * SECOND).await;
    let _new = gate.handle(world.worker()).start(&transport).await.unwrap();
    assert_expired(world, &transport, 1).await;
    assert_eq!(gate.wait_for(1).await, [2]);
}

/// Submits tasks during 3 seconds of a fault. Only the one with a long time to live may run.
async fn submit_during(world: &World, queue: &WorkQueue, begin: impl FnOnce(), end: impl FnOnce()) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let _running = gate.handle(world.worker()).start(&transport).await.unwrap();
    gate.open(9);
    queue.submit(&Job { number: 0 }).await.unwrap();
    gate.wait_for(1).await;
    begin();
    let submit = async |number, ttl| {
        queue.submit_with(&Job { number }, within(ttl)).await.unwrap();
    };
    let repair = async {
        sleep(3 * SECOND).await;
        end();
    };
    tokio::join!(submit(1, SECOND), submit(2, 600 * SECOND), repair);
    assert_expired(world, &transport, 1).await;
    assert_eq!(gate.wait_for(2).await, [0, 2]);
}

async fn a_task_expires_while_its_submitter_is_cut_off(world: &World) {
    let (proxy, transport) = world.connect_through_proxy().await;
    let queue = world.work_queue(&transport).await;
    submit_during(world, &queue, || proxy.stall(Direction::ToServer), || proxy.heal()).await;
}

async fn a_task_expires_while_the_broker_blocks_its_submitter(world: &World) {
    let (memory, transport) = (world.memory_transport(), world.transport().await);
    let (queue, broker) = (world.work_queue(&transport).await, memory.broker());
    submit_during(world, &queue, || broker.raise_alarm("disk"), || broker.clear_alarm()).await;
}

async fn a_postponed_or_retried_task_expires(world: &World) {
    let transport = world.transport().await;
    let (ttl, plain) = (10 * SECOND, SubmitOptions::default());
    for (round, worker, options) in
        [(1, world.worker(), within(ttl)), (2, world.worker().ttl(ttl), plain)]
    {
        let started = Log::default();
        let log = started.clone();
        let worker = worker.on(move |Job { number }, _| {
            log.push(number);
            async move {
                Err(match number {
                    1 => HandlerError::postpone(6 * SECOND),
                    _ => HandlerError::throttled("busy", 6 * SECOND),
                })
            }
        });
        let running = worker.start(&transport).await.unwrap();
        submit(world, &transport, 1, options.clone()).await;
        submit(world, &transport, 2, options).await;
        sleep(60 * SECOND).await;
        assert_expired(world, &transport, 2 * round).await;
        assert_eq!(started.len(), 4);
        running.stop(SECOND).await;
    }
}

async fn the_time_of_a_worker_applies_to_an_older_queue(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    world.submit(&transport, [1]).await;
    submit(world, &transport, 2, SubmitOptions::default().with_delay(55 * SECOND)).await;
    sleep(60 * SECOND).await;
    gate.open(2);
    let _running = gate.handle(world.worker().ttl(10 * SECOND)).start(&transport).await.unwrap();
    assert_expired(world, &transport, 1).await;
    assert_eq!(gate.wait_for(1).await, [2]);
    let letters = world.dead_letters(&transport, &world.job_queue());
    let _report =
        letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
    assert_eq!(gate.wait_for(2).await, [2, 1]);
}

async fn a_redrive_renews_the_time_of_a_worker(world: &World) {
    let transport = world.transport().await;
    world.submit(&transport, [1]).await;
    let worker =
        world.worker().ttl(10 * SECOND).on(|_: Job, _| async { Err(HandlerError::invalid("no")) });
    let _running = worker.start(&transport).await.unwrap();
    sleep(60 * SECOND).await;
    let letters = world.dead_letters(&transport, &world.job_queue());
    let report = letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().done, 1);
    assert_eq!(wait_for_dead_letters(&letters, 1).await[0].error(), Some("no"));
}

async fn a_longer_time_than_that_of_the_queue_is_refused(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let start = async |seconds: u32| {
        gate.handle(world.worker().ttl(seconds * SECOND)).start(&transport).await
    };
    let _running = (start(60).await.unwrap(), start(30).await.unwrap());
    let error = start(61).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Mismatch && error.message().contains("`ttl`"), "{error}");
}
