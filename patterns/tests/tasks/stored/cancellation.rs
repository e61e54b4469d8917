use postrider_patterns::{
    CancelOutcome, ConcurrencyLimit, Context, ErrorClass, HandlerError, RetryPolicy, StoredStatus,
    SubmitOptions, TaskError,
};
use tokio::time::sleep;

use super::{DAY, Setup};
use crate::support::{Gate, HOUR, Job, Log, Patterns, SECOND, World, in_time, tests, wait_until};

tests! {
    any_broker:
        cancellation_reaches_a_worker_that_starts_later,
        cancellation_reaches_a_running_handler;
    in_memory:
        cancellation_outlives_its_waiting_message,
        handler_that_ignores_the_cancellation_completes_its_task,
        cancelled_retries_and_postponed_tasks_do_not_run,
        task_that_is_cancelled_in_a_middleware_does_not_run,
        handler_that_postpones_its_cancelled_task_ends_it,
        work_queue_also_cancels_in_the_store;
}

async fn cancellation_reaches_a_worker_that_starts_later(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let (cancelled, other) = (setup.submit(1).await, setup.submit(2).await);
    for _ in 0..2 {
        assert_eq!(setup.tasks.cancel(&cancelled).await.unwrap(), CancelOutcome::Cancelled);
    }
    assert!(matches!(setup.tasks.result::<u32>(&cancelled).await, Err(TaskError::Cancelled)));
    gate.open(2);
    let running = setup.start(gate.handle(setup.worker())).await;
    wait_until(|| running.stats().acked == 2).await;
    assert_eq!(gate.started(), [2]);
    assert_eq!(
        setup.tasks.cancel(&other).await.unwrap(),
        CancelOutcome::TooLate(StoredStatus::Done)
    );
}

async fn cancellation_reaches_a_running_handler(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker().on(|_: Job, context: Context| async move {
        context.cancellation().cancelled().await;
        Err(HandlerError::new(ErrorClass::Cancelled, "cancelled"))
    });
    let running = setup.start(worker).await;
    let id = setup.submit(1).await;
    setup.wait_for(&id, StoredStatus::Running).await;
    assert_eq!(setup.tasks.cancel(&id).await.unwrap(), CancelOutcome::Requested);
    assert_eq!(in_time(setup.tasks.wait(&id)).await.unwrap().status, StoredStatus::Cancelled);
    wait_until(|| running.stats().acked == 1).await;
    assert_eq!((running.stats().retried, running.stats().dead_lettered), (0, 0));
}

async fn cancellation_outlives_its_waiting_message(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let id =
        setup.submit_with(1, SubmitOptions::default().stored_for(HOUR).with_delay(30 * DAY)).await;
    let running = setup.start(gate.handle(setup.worker())).await;
    setup.tasks.cancel(&id).await.unwrap();
    sleep(30 * DAY + SECOND).await;
    assert_eq!((running.stats().acked, gate.started()), (1, vec![]));
    sleep(2 * HOUR).await;
    assert!(setup.tasks.get(&id).await.unwrap().is_none());
}

async fn handler_that_ignores_the_cancellation_completes_its_task(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let _running = setup.start(gate.handle(setup.worker())).await;
    let id = setup.submit(1).await;
    gate.wait_for(1).await;
    assert_eq!(setup.tasks.cancel(&id).await.unwrap(), CancelOutcome::Requested);
    sleep(HOUR / 4).await;
    let task = setup.get(&id).await;
    assert_eq!((task.status, task.is_cancelling), (StoredStatus::Running, true));
    gate.open(1);
    assert_eq!(setup.result(&id).await, 1);
}

async fn cancelled_retries_and_postponed_tasks_do_not_run(world: &World) {
    let (setup, log) = (Setup::new(world).await, Log::default());
    let started = log.clone();
    let worker = setup.worker().retry(RetryPolicy::default()).on(move |job: Job, _| {
        started.push(job.number);
        let errors = [HandlerError::throttled("busy", HOUR), HandlerError::postpone(HOUR)];
        async move { Err(errors[job.number as usize].clone()) }
    });
    let running = setup.start(worker).await;
    let ids = [setup.submit(0).await, setup.submit(1).await];
    sleep(SECOND).await;
    for id in &ids {
        assert_eq!(setup.tasks.cancel(id).await.unwrap(), CancelOutcome::Cancelled);
    }
    sleep(8 * DAY).await;
    assert_eq!((log.len(), running.stats().cancelled), (2, 2));
    assert_eq!(setup.store.count_items("postrider.task").await.unwrap(), 0);
}

async fn task_that_is_cancelled_in_a_middleware_does_not_run(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let _running = setup.start(gate.handle(setup.worker().with(ConcurrencyLimit::new(1)))).await;
    setup.submit(1).await;
    gate.wait_for(1).await;
    let id = setup.submit(2).await;
    setup.wait_for(&id, StoredStatus::Running).await;
    setup.tasks.cancel(&id).await.unwrap();
    sleep(SECOND).await;
    gate.open(2);
    setup.wait_for(&id, StoredStatus::Cancelled).await;
    assert_eq!(gate.started(), [1]);
}

async fn handler_that_postpones_its_cancelled_task_ends_it(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker().on(|_: Job, context: Context| async move {
        context.cancellation().cancelled().await;
        Err(HandlerError::postpone(HOUR))
    });
    let _running = setup.start(worker).await;
    let ids = [setup.submit(1).await, setup.submit(2).await];
    sleep(SECOND).await;
    setup.tasks.cancel(&ids[0]).await.unwrap();
    // Without a store, this reaches only the worker.
    world.work_queue(&setup.transport).await.cancel::<Job>(&ids[1]).await.unwrap();
    for id in &ids {
        setup.wait_for(id, StoredStatus::Cancelled).await;
    }
    sleep(8 * DAY).await;
    assert_eq!(setup.store.count_items("postrider.task").await.unwrap(), 0);
}

async fn work_queue_also_cancels_in_the_store(world: &World) {
    let setup = Setup::new(world).await;
    let (id, unstored) =
        (setup.submit(1).await, setup.queue.submit(&Job { number: 2 }).await.unwrap());
    for id in [&id, &unstored] {
        assert!(!setup.queue.cancel::<Job>(id).await.unwrap());
    }
    assert_eq!(setup.get(&id).await.status, StoredStatus::Cancelled);
}
