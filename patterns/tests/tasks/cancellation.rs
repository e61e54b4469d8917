use std::sync::Arc;

use postrider_core::{ErrorKind, Transport};
use postrider_patterns::{
    Context, ErrorClass, HandlerError, Jitter, RetryPolicy, Running, TaskError, TaskStatus,
};

use crate::{
    support::{Job, Log, Patterns, SECOND, World, eventually, in_time, tests},
    tasks::{single_worker, submit, wait_for_status},
};

tests! {
    any_broker:
        cancelled_tasks_are_skipped_or_stopped,
        cancelled_task_can_still_finish,
        cancelled_task_is_not_retried,
        any_client_can_cancel_a_task_by_its_id,
        worker_that_starts_later_learns_of_the_cancellation,
        a_handle_cannot_cancel_without_a_worker;
    in_memory:
        cancelling_between_attempts_prevents_the_next,
        handlers_that_return_cancelled_are_retried_as_failures;
}

/// Starts a worker whose handler logs the task, waits for its cancellation and then returns `result`.
async fn start(
    world: &World,
    transport: &Arc<dyn Transport>,
    result: fn() -> Result<u32, HandlerError>,
) -> (Running, Log<u32>) {
    let log = Log::default();
    let started = log.clone();
    let worker = single_worker(world).on_result(move |job: Job, context: Context| {
        started.push(job.number);
        async move {
            context.cancellation().cancelled().await;
            result()
        }
    });
    (worker.start(transport).await.unwrap(), log)
}

fn cancelled() -> Result<u32, HandlerError> {
    Err(HandlerError::new(ErrorClass::Cancelled, "cancelled"))
}

async fn cancelled_tasks_are_skipped_or_stopped(world: &World) {
    let transport = world.transport().await;
    let (running, started) = start(world, &transport, cancelled).await;
    let queue = world.work_queue(&transport).await;
    let first = submit(&queue, 1).await;
    eventually(|| started.items(), |started| *started == [1]).await;
    let (second, third) = (submit(&queue, 2).await, submit(&queue, 3).await);
    second.cancel().await.unwrap();
    first.cancel().await.unwrap();
    assert!(matches!(in_time(first.result()).await, Err(TaskError::Cancelled)));
    assert!(matches!(in_time(second.result()).await, Err(TaskError::Cancelled)));
    // Cancelling a finished task does nothing.
    first.cancel().await.unwrap();
    eventually(|| started.items(), |started| *started == [1, 3]).await;
    third.cancel().await.unwrap();
    wait_for_status(&third, TaskStatus::Cancelled).await;
    let stats = eventually(|| running.stats(), |stats| stats.acked == 3).await;
    assert_eq!((stats.cancelled, stats.retried), (3, 0));
}

async fn cancelled_task_can_still_finish(world: &World) {
    let transport = world.transport().await;
    let (running, started) = start(world, &transport, || Ok(7)).await;
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    eventually(|| started.len(), |started| *started == 1).await;
    handle.cancel().await.unwrap();
    assert_eq!(in_time(handle.result()).await.unwrap(), 7);
    let stats = eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!(stats.cancelled, 0);
}

async fn cancelled_task_is_not_retried(world: &World) {
    let transport = world.transport().await;
    let failed = || Err(HandlerError::transient("half done"));
    let (running, started) = start(world, &transport, failed).await;
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    eventually(|| started.len(), |started| *started == 1).await;
    handle.cancel().await.unwrap();
    wait_for_status(&handle, TaskStatus::Cancelled).await;
    let stats = eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!((stats.retried, stats.dead_lettered), (0, 0));
}

async fn any_client_can_cancel_a_task_by_its_id(world: &World) {
    let (transport, other) = (world.transport().await, world.transport().await);
    let queue = world.work_queue(&transport).await;
    let other = world.work_queue(&other).await;
    let id = queue.submit(&Job { number: 1 }).await.unwrap();
    assert!(!other.cancel::<Job>(&id).await.unwrap(), "there is no worker yet");
    let (running, started) = start(world, &transport, cancelled).await;
    eventually(|| started.len(), |started| *started == 1).await;
    assert!(other.cancel::<Job>(&id).await.unwrap());
    eventually(|| running.stats(), |stats| stats.cancelled == 1).await;
}

async fn worker_that_starts_later_learns_of_the_cancellation(world: &World) {
    let transport = world.transport().await;
    let (_busy, first) = start(world, &transport, cancelled).await;
    world.submit(&transport, [0]).await;
    eventually(|| first.len(), |started| *started == 1).await;
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    handle.cancel().await.unwrap();
    let (_running, started) = start(world, &transport, cancelled).await;
    wait_for_status(&handle, TaskStatus::Cancelled).await;
    assert_eq!(started.items(), [1]);
}

async fn a_handle_cannot_cancel_without_a_worker(world: &World) {
    let transport = world.transport().await;
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    assert_eq!(handle.cancel().await.unwrap_err().kind(), ErrorKind::Unroutable);
    let (_running, _started) = start(world, &transport, cancelled).await;
    wait_for_status(&handle, TaskStatus::Running { attempt: 1 }).await;
    handle.cancel().await.unwrap();
    wait_for_status(&handle, TaskStatus::Cancelled).await;
}

async fn cancelling_between_attempts_prevents_the_next(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let attempts = log.clone();
    let worker = world.worker().on_result(move |_: Job, context: Context| {
        attempts.push(context.attempt());
        async { Err::<u32, _>(HandlerError::transient("not yet")) }
    });
    let delay = 20 * SECOND;
    let policy = RetryPolicy::default().with_immediate(0).with_delay(delay, 1.0, delay);
    let worker = worker.retry(policy.with_jitter(Jitter::None));
    let running = worker.start(&transport).await.unwrap();
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    wait_for_status(&handle, TaskStatus::Retrying { attempt: 1 }).await;
    handle.cancel().await.unwrap();
    assert!(matches!(handle.result().await, Err(TaskError::Cancelled)));
    assert_eq!((log.items(), running.stats().cancelled), (vec![1], 1));
}

async fn handlers_that_return_cancelled_are_retried_as_failures(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().on_result(|_: Job, _| async { cancelled() });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    let stats = eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    assert_eq!((stats.retried, stats.released), (2, 0));
    let dead = world.dead_letters(&transport, "job").peek(1).await.unwrap();
    assert_eq!(dead[0].class(), Some(ErrorClass::Cancelled));
}
