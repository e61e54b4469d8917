use std::{sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::{
    HandlerError, Store, SubmitOptions, TaskError, TaskHandle, TaskStatus, WorkQueue,
    store::InMemoryStore,
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use tokio::time::sleep;

use crate::{
    support::{
        Gate, Job, Log, Patterns, SECOND, TestTransport, World, eventually, in_time, tests,
        wait_for_dead_letters, wait_for_ready,
    },
    tasks::{single_worker, wait_for_status},
};

tests! {
    any_broker:
        runs_one_of_several_waiting_tasks_with_the_same_key,
        runs_the_next_task_after_the_first_has_finished,
        a_clock_that_is_behind_makes_no_task_a_duplicate,
        failed_task_releases_its_key,
        does_not_submit_a_task_whose_key_is_queued,
        rejects_duplicates_while_a_task_runs,
        workers_with_a_store_share_their_keys;
    in_memory:
        completed_task_sends_its_result_after_a_connection_loss,
        a_slow_store_lets_no_duplicate_pass,
        a_task_that_expires_in_an_outage_takes_no_key;
}

async fn completed_task_sends_its_result_after_a_connection_loss(world: &World) {
    let (connection, gate) = (world.memory_transport(), Gate::default());
    let transport: Arc<dyn Transport> = connection.clone();
    let running = gate.handle(world.worker()).start(&transport).await.unwrap();
    let submitting = world.transport().await;
    let handle = submit(&world.work_queue(&submitting).await, 1).await;
    gate.wait_for(1).await;
    connection.lose_connection();
    gate.open(1);
    // Publishing the report fails after 30 seconds, and is tried again after a pause. The task is delivered again before.
    sleep(Duration::from_millis(30_100)).await;
    connection.restore_connection();
    assert_eq!(in_time(handle.result()).await.unwrap(), 1);
    eventually(|| running.stats(), |stats| stats.replayed == 1).await;
    assert_eq!(gate.started(), [1]);
}

async fn submit(queue: &WorkQueue, number: u32) -> TaskHandle<u32> {
    let options = SubmitOptions::default().unique("key");
    queue.submit_for_result(&Job { number }, options).await.unwrap()
}

async fn submit_untracked(queue: &WorkQueue, number: u32) {
    let options = SubmitOptions::default().unique("key");
    queue.submit_with(&Job { number }, options).await.unwrap();
}

async fn runs_one_of_several_waiting_tasks_with_the_same_key(world: &World) {
    let (transport, other) = (world.transport().await, world.transport().await);
    let (queue, log) = (world.work_queue(&transport).await, Log::default());
    submit_untracked(&queue, 1).await;
    submit_untracked(&queue, 2).await;
    let duplicate = submit(&world.work_queue(&other).await, 3).await;
    let handled = log.clone();
    let worker = single_worker(world).on_result(move |job: Job, _| {
        handled.push(job.number);
        async move {
            // Finishes later than the others were submitted, by the clock.
            sleep(Duration::from_millis(20)).await;
            Ok(job.number)
        }
    });
    let running = worker.start(&transport).await.unwrap();
    assert!(matches!(in_time(duplicate.result()).await, Err(TaskError::Duplicate)));
    let stats = eventually(|| running.stats(), |stats| stats.acked == 3).await;
    assert_eq!((stats.duplicates, log.items()), (2, vec![1]));
}

async fn runs_the_next_task_after_the_first_has_finished(world: &World) {
    let transport = world.transport().await;
    let worker = single_worker(world).on_result(|job: Job, _| async move { Ok(job.number) });
    let running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    for number in 1..=3 {
        let handle = submit(&queue, number).await;
        assert_eq!(in_time(handle.result()).await.unwrap(), number);
    }
    assert_eq!(running.stats().duplicates, 0);
}

async fn a_clock_that_is_behind_makes_no_task_a_duplicate(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let running = gate.handle(world.worker().concurrency(2)).start(&transport).await.unwrap();
    let behind = TestTransport::with_clock_behind(world.transport().await, 3_600 * SECOND);
    let queue = world.work_queue(&behind).await;
    submit_untracked(&queue, 1).await;
    gate.wait_for(1).await;
    submit_untracked(&queue, 2).await;
    eventually(|| running.stats(), |stats| stats.duplicates == 1).await;
    gate.open(2);
    eventually(|| running.stats(), |stats| stats.acked == 2).await;
    // If the order is unclear to a millisecond, the task runs in any case.
    sleep(Duration::from_millis(20)).await;
    assert_eq!(in_time(submit(&queue, 3).await.result()).await.unwrap(), 3);
}

async fn failed_task_releases_its_key(world: &World) {
    let transport = world.transport().await;
    let queue = world.work_queue(&transport).await;
    submit_untracked(&queue, 1).await;
    submit_untracked(&queue, 2).await;
    let worker = single_worker(world).on(|job: Job, _| async move {
        if job.number == 1 { Err(HandlerError::invalid("not this one")) } else { Ok(()) }
    });
    let running = worker.start(&transport).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!(running.stats().duplicates, 0);
}

async fn does_not_submit_a_task_whose_key_is_queued(world: &World) {
    let transport = world.transport().await;
    let (queue, name) = (world.work_queue(&transport).await, world.job_queue());
    let (first, second) = (submit(&queue, 1).await, submit(&queue, 2).await);
    assert_eq!((first.status(), second.status()), (TaskStatus::Queued, TaskStatus::Duplicate));
    second.cancel().await.unwrap();
    wait_for_ready(&*transport, &name, 1).await;
    // Without its handle, the client no longer knows the state of the first task.
    drop(first);
    let third = submit(&queue, 3).await;
    assert_eq!(third.status(), TaskStatus::Queued);
    wait_for_ready(&*transport, &name, 2).await;
}

async fn rejects_duplicates_while_a_task_runs(world: &World) {
    let (transport, other) = (world.transport().await, world.transport().await);
    let gate = Gate::default();
    let worker = gate.handle(world.worker().concurrency(2).prefetch(2));
    let running = worker.start(&transport).await.unwrap();
    let first = submit(&world.work_queue(&transport).await, 1).await;
    gate.wait_for(1).await;
    let second = submit(&world.work_queue(&other).await, 2).await;
    wait_for_status(&second, TaskStatus::Duplicate).await;
    gate.open(1);
    assert_eq!(in_time(first.result()).await.unwrap(), 1);
    eventually(|| running.stats(), |stats| stats.acked == 2).await;
    assert_eq!(gate.started(), [1]);
}

async fn workers_with_a_store_share_their_keys(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let start =
        async || gate.handle(single_worker(world).store(&store)).start(&transport).await.unwrap();
    let (_busy, queue) = (start().await, world.work_queue(&transport).await);
    submit_untracked(&queue, 1).await;
    gate.wait_for(1).await;
    let other = start().await;
    submit_untracked(&queue, 2).await;
    eventually(|| other.stats(), |stats| stats.duplicates == 1).await;
    assert_eq!(gate.started(), [1]);
}

/// Each operation of the store takes this time.
#[derive(Debug)]
struct Slow(Duration);

impl Hooks for Slow {
    async fn before(&self, _: Call<'_>) -> postrider_core::Result<()> {
        sleep(self.0).await;
        Ok(())
    }
}

async fn start_with_slow_store(
    world: &World,
    gate: &Gate,
) -> (postrider_patterns::Running, WorkQueue) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let store: Arc<dyn Store> = HookedStore::new(&store, Slow(2 * SECOND));
    let worker = gate.handle(world.worker().store(&store).concurrency(2));
    (worker.start(&transport).await.unwrap(), world.work_queue(&transport).await)
}

async fn a_slow_store_lets_no_duplicate_pass(world: &World) {
    let gate = Gate::default();
    let (_running, queue) = start_with_slow_store(world, &gate).await;
    submit_untracked(&queue, 1).await;
    gate.wait_for(1).await;
    let later = SubmitOptions::default().unique("key").with_delay(30 * SECOND);
    queue.submit_with(&Job { number: 2 }, later).await.unwrap();
    gate.open(2);
    sleep(60 * SECOND).await;
    assert_eq!(gate.started(), [1]);
}

async fn a_task_that_expires_in_an_outage_takes_no_key(world: &World) {
    let gate = Gate::default();
    let (_running, queue) = start_with_slow_store(world, &gate).await;
    let brief = SubmitOptions::default().unique("key").with_ttl(SECOND);
    queue.submit_with(&Job { number: 1 }, brief).await.unwrap();
    submit_untracked(&queue, 2).await;
    assert_eq!(gate.wait_for(1).await, [2]);
}
