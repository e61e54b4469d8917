//! Processes that end at any step, and outages of the store.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use postrider_core::{Error, ErrorKind, Overflow, Queue};
use postrider_patterns::{
    CancelOutcome, Context, Deduplicate, ErrorClass, RetryPolicy, Schedule, Scheduler, Schedules,
    Store, StoredStatus, WorkQueue, store::Tenant, work_queue::TaskQuery,
};
use postrider_testkit::harness::Fault;
use postrider_transport_inmemory::Strictness;
use tokio::time::{sleep, timeout};

use super::{DAY, Setup, stored};
use crate::support::{
    Gate, HOUR, Job, Log, Patterns, SECOND, World, declare_queue, eventually, jobs, ready,
    test_store::Point, tests, wait_until,
};

tests! {
    in_memory:
        interrupted_submission_is_completed,
        interrupted_submission_keeps_its_order_in_an_outage,
        tasks_stored_for_another_broker_keep_their_delay_and_time_to_live,
        completed_submission_is_not_repeated,
        refused_task_leaves_no_record,
        finished_task_does_not_run_again,
        task_of_a_vanished_worker_counts_as_queued,
        task_of_a_vanished_worker_can_be_cancelled,
        finished_task_does_not_run_again_after_its_retention,
        finished_task_does_not_run_again_from_its_dead_letter,
        task_of_a_stopped_worker_is_queued,
        outage_of_the_store_uses_up_no_retries,
        commits_with_unknown_outcomes_repeat_no_handler;
}

async fn interrupted_submission_is_completed(world: &World) {
    let setup = Setup::new(world).await;
    let store = setup.freezing_after(1);
    let queue = WorkQueue::builder(&setup.transport).store(&store).connect().await.unwrap();
    let options = stored().with_delay(HOUR);
    timeout(SECOND, queue.submit_all_with(&jobs(0..3), options)).await.unwrap_err();
    drop(queue);
    let tasks = setup.tasks.list(&TaskQuery::default()).await.unwrap().tasks;
    assert_eq!(tasks.len(), 3);

    let running = setup.start_doubling().await;
    sleep(HOUR - 2 * SECOND).await;
    assert_eq!(running.stats().acked, 0);
    sleep(2 * SECOND).await;
    for task in tasks {
        assert_eq!(setup.get(&task.id).await.status, StoredStatus::Done);
    }
    assert_eq!(setup.store.count_items("postrider.task_dispatch").await.unwrap(), 0);
}

/// As after a move from SQLite to RabbitMQ, which refuses a delay together with a time to live.
async fn tasks_stored_for_another_broker_keep_their_delay_and_time_to_live(world: &World) {
    let setup = Setup::new(world).await;
    let connect = |store| WorkQueue::builder(&setup.transport).store(store).connect();
    let frozen = setup.freezing_after(1);
    let interrupted = connect(&frozen).await.unwrap();
    let options = |ttl| stored().with_delay(HOUR).with_ttl(ttl);
    timeout(SECOND, interrupted.submit_with(&Job { number: 0 }, options(SECOND)))
        .await
        .unwrap_err();
    drop(interrupted);
    let queue = connect(&setup.store).await.unwrap();
    for ttl in [SECOND, 9 * HOUR] {
        setup.store.commit(queue.outbox(&Job { number: 1 }, &options(ttl)).unwrap()).await.unwrap();
    }
    let schedules = Schedules::new(&setup.store, Tenant::of(&setup.transport));
    let schedule = Schedule::every("job", 24 * HOUR);
    schedules.set(&queue, schedule, &Job { number: 2 }, options(SECOND)).await.unwrap();
    drop(queue);

    world.memory_transport().broker().set_strictness(Strictness::Amqp091);
    let strict = world.transport().await;
    let worker = || world.worker().store(&setup.store).on(async |_: Job, _| Ok(()));
    let _scheduler =
        Scheduler::new(&setup.store).run_time_schedules().start(&strict).await.unwrap();
    let early = worker().start(&strict).await.unwrap();
    schedules.run_now("job").await.unwrap();
    sleep(HOUR / 2).await;
    assert_eq!((early.stats().acked, early.stats().dead_lettered), (0, 0));
    early.stop(SECOND).await;
    sleep(HOUR).await;
    assert_eq!(ready(&*strict, &world.job_queue()).await, 4);
    let late = worker().start(&strict).await.unwrap();
    eventually(|| late.stats(), |it| (it.acked, it.dead_lettered) == (1, 3)).await;
}

async fn interrupted_submission_keeps_its_order_in_an_outage(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let store = setup.freezing_after(1);
    let queue = WorkQueue::builder(&setup.transport).store(&store).connect().await.unwrap();
    timeout(SECOND, queue.submit_all_with(&jobs(0..5), stored())).await.unwrap_err();
    drop(queue);
    gate.open(5);
    let _running = setup.start(gate.handle(setup.worker().concurrency(1))).await;
    world.begin(Fault::Alarm).await;
    // The lease of the submitter, and more than one timeout.
    sleep(100 * SECOND).await;
    world.end(Fault::Alarm).await;
    sleep(HOUR).await;
    assert_eq!(gate.started(), [0, 1, 2, 3, 4]);
}

async fn completed_submission_is_not_repeated(world: &World) {
    let setup = Setup::new(world).await;
    setup.submit(1).await;
    sleep(HOUR).await;
    assert_eq!(ready(&*setup.transport, &world.job_queue()).await, 1);
}

async fn refused_task_leaves_no_record(world: &World) {
    let setup = Setup::new(world).await;
    let small =
        Queue::classic(world.job_queue()).with_max_length(2).with_overflow(Overflow::DropHead);
    declare_queue(&*setup.transport, small.with_overflow(Overflow::RejectPublish)).await;
    setup.queue.submit_all_with(&jobs(0..5), stored()).await.unwrap_err();
    sleep(HOUR).await;
    assert_eq!(setup.tasks.list(&TaskQuery::default()).await.unwrap().tasks.len(), 2);
    assert_eq!(ready(&*setup.transport, &world.job_queue()).await, 2);
}

async fn finished_task_does_not_run_again(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    gate.open(10);
    let keys = Deduplicate::by_message_id().durable(&setup.store);
    let frozen = world.worker().store(&setup.freezing_after(2)).with(keys.clone());
    let frozen = setup.start(gate.handle(frozen)).await;
    let handle = setup.queue.submit_for_result(&Job { number: 7 }, stored()).await.unwrap();
    assert_eq!(setup.result(handle.id()).await, 7);
    assert_eq!(frozen.stats().acked, 0);
    frozen.stop(SECOND).await;

    let running = setup.start(gate.handle(setup.worker().with(keys))).await;
    wait_until(|| running.stats().acked == 1).await;
    assert_eq!((gate.started(), handle.result().await.unwrap()), (vec![7], 7));
}

async fn task_of_a_vanished_worker_counts_as_queued(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let frozen = gate.handle(world.worker().store(&setup.freezing_after(1)));
    let frozen = setup.start(frozen).await;
    let id = setup.submit(7).await;
    setup.wait_for(&id, StoredStatus::Running).await;
    frozen.stop(SECOND).await;
    sleep(30 * SECOND).await;
    assert_eq!(setup.get(&id).await.status, StoredStatus::Queued);
    let _running = setup.start_doubling().await;
    assert_eq!(setup.result(&id).await, 14);
}

async fn task_of_a_stopped_worker_is_queued(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let running = setup.start(gate.handle(setup.worker())).await;
    let id = setup.submit(7).await;
    gate.wait_for(1).await;
    running.stop(SECOND).await;
    sleep(SECOND).await;
    assert_eq!(setup.get(&id).await.status, StoredStatus::Queued);
}

async fn outage_of_the_store_uses_up_no_retries(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let is_down = Arc::new(AtomicBool::new(false));
    let down = Arc::clone(&is_down);
    let store = setup.hooked(move |_| {
        let error = Error::new(ErrorKind::Unavailable, "store", "down");
        Box::pin(std::future::ready(if down.load(Ordering::Relaxed) { Err(error) } else { Ok(()) }))
    });
    let (passing, used) = (gate.clone(), Arc::clone(&store));
    let worker =
        world.worker().store(&store).retry(RetryPolicy::never()).handler_timeout(60 * SECOND);
    let worker = worker.on_result(move |job: Job, _: Context| {
        let (gate, store): (_, Arc<dyn Store>) = (passing.clone(), Arc::clone(&used));
        async move {
            gate.pass(job.number).await?;
            if job.number == 1 {
                store.item("row", "").await?;
            }
            Ok(job.number)
        }
    });
    let running = setup.start(worker).await;
    let mut ids = vec![setup.submit(0).await, setup.submit(1).await];
    gate.wait_for(2).await;
    is_down.store(true, Ordering::Relaxed);
    gate.open(100);
    ids.push(setup.submit(2).await);
    let queue = WorkQueue::builder(&setup.transport).store(&store).connect().await.unwrap();
    let error = queue.submit_with(&Job { number: 3 }, stored()).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unavailable);
    sleep(HOUR).await;

    is_down.store(false, Ordering::Relaxed);
    for (number, id) in (0..).zip(&ids) {
        assert_eq!(setup.result(id).await, number);
    }
    assert_eq!(running.stats().dead_lettered, 0);
    assert!(!gate.started().contains(&3));
}

async fn commits_with_unknown_outcomes_repeat_no_handler(world: &World) {
    let (setup, log) = (Setup::new(world).await, Log::default());
    let commits = AtomicU64::new(0);
    let store = setup.hooked(move |point| {
        let is_lost = point == Point::AfterCommit
            && commits.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
        let error = Error::new(ErrorKind::Unknown, "commit", "connection lost");
        Box::pin(std::future::ready(if is_lost { Err(error) } else { Ok(()) }))
    });
    let started = log.clone();
    let worker = world.worker().store(&store).on_result(move |job: Job, _| {
        started.push(job.number);
        async move { Ok(job.number) }
    });
    let _running = setup.start(worker).await;
    let ids = setup.queue.submit_all_with(&jobs(0..20), stored()).await.unwrap();
    for (number, id) in (0..).zip(&ids) {
        assert_eq!(setup.result(id).await, number);
    }
    sleep(HOUR).await;
    assert_eq!(log.len(), 20);
}

async fn task_of_a_vanished_worker_can_be_cancelled(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    for (silence, outcome) in
        [(30 * SECOND, CancelOutcome::Cancelled), (SECOND, CancelOutcome::Requested)]
    {
        let frozen = setup.start(gate.handle(world.worker().store(&setup.freezing_after(1)))).await;
        let id = setup.submit(7).await;
        setup.wait_for(&id, StoredStatus::Running).await;
        frozen.stop(SECOND).await;
        sleep(silence).await;
        assert_eq!(setup.tasks.cancel(&id).await.unwrap(), outcome);
        let task = timeout(60 * SECOND, setup.tasks.wait(&id)).await.unwrap().unwrap();
        assert_eq!(task.status, StoredStatus::Cancelled);

        let running = setup.start(gate.handle(setup.worker())).await;
        wait_until(|| running.stats().cancelled == 1).await;
        running.stop(SECOND).await;
    }
    assert!(gate.started().is_empty());
}

/// Lets a worker complete the waiting task, and end before it acknowledges it.
async fn complete_without_ack(setup: &Setup<'_>, gate: &Gate) {
    gate.open(1);
    let frozen = setup.world.worker().store(&setup.freezing_after(2));
    let frozen = setup.start(gate.handle(frozen)).await;
    sleep(SECOND).await;
    frozen.stop(SECOND).await;
}

async fn finished_task_does_not_run_again_after_its_retention(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    setup.submit_with(7, stored().stored_for(HOUR)).await;
    // The second round has a redriven message.
    for runs in 1..=2 {
        complete_without_ack(&setup, &gate).await;
        sleep(2 * HOUR).await;
        let running = setup.start(gate.handle(setup.worker())).await;
        sleep(SECOND).await;
        assert_eq!((gate.started().len(), running.stats().dead_lettered), (runs, 1));
        running.stop(SECOND).await;
        setup.redrive().await;
    }
}

async fn finished_task_does_not_run_again_from_its_dead_letter(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let id = setup.submit_with(7, stored().with_ttl(HOUR)).await;
    complete_without_ack(&setup, &gate).await;
    sleep(10 * DAY).await;
    let running = setup.start(gate.handle(setup.worker())).await;
    setup.redrive().await;
    sleep(SECOND).await;
    assert_eq!((gate.started(), running.stats().acked), (vec![7], 1));
    assert_eq!(setup.result(&id).await, 7);
}
