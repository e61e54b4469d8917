use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Transport};
use postrider_patterns::{
    Context, HandlerError, Jitter, RetryPolicy, Store, SubmitOptions, Task, TaskError, TaskHandle,
    TaskStatus, WorkQueue, Worker, store::InMemoryStore,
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
        a_task_that_expires_in_an_outage_takes_no_key,
        each_type_has_its_own_keys_also_after_a_rename,
        a_task_can_submit_its_own_key,
        a_successor_does_not_replace_the_retry_before_it,
        a_more_urgent_tracked_duplicate_runs_first,
        a_slow_clock_is_noticed_after_a_delay_or_a_backlog,
        a_key_that_cannot_be_checked_fails_the_attempt;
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

fn unique() -> SubmitOptions {
    SubmitOptions::default().unique("key")
}

/// Returns a worker and a work queue that share a store.
async fn with_store(world: &World) -> (Arc<dyn Transport>, Worker, WorkQueue) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    (transport, world.worker().store(&store), queue)
}

/// The ways in which a key is checked.
#[derive(Debug, Clone, Copy)]
enum Way {
    Plain,
    Tracked,
    Stored,
    AtSubmission,
}

impl Way {
    const ALL: [Self; 4] = [Self::Plain, Self::Tracked, Self::Stored, Self::AtSubmission];

    /// A handle has the key only while it exists.
    async fn submit(self, queue: &WorkQueue, task: &impl Task) -> Option<TaskHandle> {
        match self {
            Self::Plain => drop(queue.submit_with(task, unique()).await.unwrap()),
            Self::Tracked => return Some(queue.submit_tracked(task, unique()).await.unwrap()),
            Self::Stored => drop(queue.submit_with(task, unique().stored()).await.unwrap()),
            Self::AtSubmission => drop(queue.submit_unique(task, unique()).await.unwrap()),
        }
        None
    }
}

async fn each_type_has_its_own_keys_also_after_a_rename(world: &World) {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Mail(u32);
    impl Task for Mail {
        const TYPE: &'static str = "mail";
        const QUEUE: &'static str = Job::QUEUE;
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Letter(u32);
    impl Task for Letter {
        const TYPE: &'static str = "letter";
        const QUEUE: &'static str = Job::QUEUE;
        const FORMER_NAMES: &'static [&'static str] = &["mail"];
    }
    for way in Way::ALL {
        let ((transport, worker, queue), gate) = (with_store(world).await, Gate::default());
        let _job = way.submit(&queue, &Job { number: 1 }).await;
        let _mail = way.submit(&queue, &Mail(2)).await;
        let _letter = way.submit(&queue, &Letter(3)).await;
        sleep(SECOND).await;
        gate.open(3);
        let passing = gate.clone();
        let worker = gate.handle(worker.concurrency(1)).on(move |Letter(number), _| {
            let gate = passing.clone();
            async move { gate.pass(number).await.map(drop) }
        });
        let running = worker.start(&transport).await.unwrap();
        sleep(60 * SECOND).await;
        assert_eq!(gate.started(), [1, 2], "{way:?}");
        running.stop(SECOND).await;
    }
}

async fn a_task_can_submit_its_own_key(world: &World) {
    for way in Way::ALL {
        let ((transport, worker, queue), log) = (with_store(world).await, Log::default());
        let state = (queue.clone(), log.clone());
        let worker = worker.on(move |Job { number }, _| {
            let (queue, log) = state.clone();
            async move {
                log.push(number);
                let next = Job { number: number + 1 };
                let _next = if number < 5 { way.submit(&queue, &next).await } else { None };
                sleep(10 * SECOND).await;
                log.push(number);
                Ok(())
            }
        });
        let running = worker.start(&transport).await.unwrap();
        let _first = way.submit(&queue, &Job { number: 1 }).await;
        sleep(18 * SECOND).await;
        // The second page has the key.
        let _duplicate = way.submit(&queue, &Job { number: 9 }).await;
        sleep(120 * SECOND).await;
        assert_eq!(log.items(), [1, 1, 2, 2, 3, 3, 4, 4, 5, 5], "{way:?}");
        running.stop(SECOND).await;
    }
}

async fn a_successor_does_not_replace_the_retry_before_it(world: &World) {
    for way in [Way::Plain, Way::Stored] {
        let ((transport, worker, queue), log) = (with_store(world).await, Log::default());
        let state = (queue.clone(), log.clone());
        let worker = worker.on(move |Job { number }, context: Context| {
            let (queue, log) = state.clone();
            async move {
                if number == 1 && context.attempt() == 1 {
                    let _next = way.submit(&queue, &Job { number: 2 }).await;
                    return Err(HandlerError::transient("after the submission"));
                }
                sleep(10 * SECOND).await;
                log.push(number);
                Ok(())
            }
        });
        let later = RetryPolicy::never().with_delayed(1).with_delay(5 * SECOND, 1.0, 5 * SECOND);
        let running =
            worker.retry(later.with_jitter(Jitter::None)).start(&transport).await.unwrap();
        let _first = way.submit(&queue, &Job { number: 1 }).await;
        sleep(60 * SECOND).await;
        assert_eq!(log.items(), [2, 1], "{way:?}");
        running.stop(SECOND).await;
    }
}

async fn a_more_urgent_tracked_duplicate_runs_first(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let queue = world.work_queue(&transport).await;
    world.submit(&transport, [0]).await;
    let _first = submit(&queue, 1).await;
    let _urgent =
        queue.submit_tracked(&Job { number: 2 }, unique().with_priority(9)).await.unwrap();
    sleep(SECOND).await;
    gate.open(3);
    let _running = gate.handle(single_worker(world)).start(&transport).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(gate.started(), [2, 0]);
}

async fn a_slow_clock_is_noticed_after_a_delay_or_a_backlog(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let behind = TestTransport::with_clock_behind(world.transport().await, 3_600 * SECOND);
    let queue = world.work_queue(&behind).await;
    submit_untracked(&queue, 1).await;
    world.submit(&transport, [0]).await;
    submit_untracked(&queue, 2).await;
    gate.open(9);
    let _running = gate.handle(single_worker(world)).start(&transport).await.unwrap();
    sleep(SECOND).await;
    submit_untracked(&queue, 3).await;
    sleep(SECOND).await;
    queue.submit_with(&Job { number: 4 }, unique().with_delay(5 * SECOND)).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(gate.started(), [1, 0, 3, 4]);
}

async fn a_key_that_cannot_be_checked_fails_the_attempt(world: &World) {
    #[derive(Debug)]
    struct Damaged;
    impl Hooks for Damaged {
        async fn before(&self, _: Call<'_>) -> postrider_core::Result<()> {
            Err(Error::new(ErrorKind::Invalid, "read", "the item is damaged"))
        }
    }
    let (transport, gate) = (world.transport().await, Gate::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let store: Arc<dyn Store> = HookedStore::new(&store, Damaged);
    let _running = gate.handle(world.worker().store(&store)).start(&transport).await.unwrap();
    submit_untracked(&world.work_queue(&transport).await, 1).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert!(dead[0].error().unwrap().contains("damaged"), "{dead:?}");
    assert!(gate.started().is_empty());
}
