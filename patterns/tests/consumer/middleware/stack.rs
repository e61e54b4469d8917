use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use postrider_core::ErrorKind;
use postrider_patterns::{
    CircuitBreaker, ConcurrencyLimit, Context, ErrorClass, HandlerError, Middleware, Next, codes,
};

use crate::support::{Job, Log, Patterns, SECOND, World, eventually, tests, wait_for_dead_letters};

tests! {
    any_broker:
        middleware_runs_for_each_attempt_from_the_outside_in,
        middleware_can_requeue_a_message_without_a_failure;
    in_memory:
        cancelled_handler_counts_as_a_failure_while_the_worker_stops,
        rejects_middleware_that_is_added_twice;
}

#[derive(Debug)]
pub(super) struct Recorder(pub(super) &'static str, pub(super) Log<String>);

#[async_trait]
impl Middleware for Recorder {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let (name, log) = (self.0, &self.1);
        log.push(format!("{name} attempt {}", context.attempt()));
        let result = next.run(context).await;
        log.push(format!(
            "{name} {}",
            result.as_ref().map_or_else(|error| error.code(), |()| "ok")
        ));
        result
    }
}

/// Panics in the second attempt.
#[derive(Debug)]
struct Panics;

#[async_trait]
impl Middleware for Panics {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        assert!(context.attempt() != 2, "a bug in the middleware");
        next.run(context).await
    }
}

async fn middleware_runs_for_each_attempt_from_the_outside_in(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let worker = world.worker().on(|_: Job, context: Context| async move {
        assert!(context.attempt() > 1, "a bug in the handler");
        Err(HandlerError::transient("busy"))
    });
    let running = worker
        .with(Recorder("outer", log.clone()))
        .with(Panics)
        .with(Recorder("inner", log.clone()))
        .start(&transport)
        .await
        .unwrap();
    world.submit(&transport, [1]).await;
    eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    let expected = [
        // The handler panics.
        &["outer attempt 1", "inner attempt 1", "inner PANIC", "outer PANIC"][..],
        // The middleware panics, which also ends the middleware around it.
        &["outer attempt 2"],
        &["outer attempt 3", "inner attempt 3", "inner TRANSIENT", "outer TRANSIENT"],
    ];
    assert_eq!(log.items(), expected.concat());
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!((dead[0].attempts(), dead[0].code()), (Some(3), Some("TRANSIENT")));
    assert_ne!(dead[0].code(), Some(codes::PANIC));
}

/// Requeues the first messages.
#[derive(Debug)]
struct Requeue(AtomicU32);

#[async_trait]
impl Middleware for Requeue {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let left = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
        if left.is_ok() {
            return Err(next.release());
        }
        next.run(context).await
    }
}

async fn middleware_can_requeue_a_message_without_a_failure(world: &World) {
    let transport = world.transport().await;
    // More often than the retry policy allows, and than the delivery limit where requeueing is not counted.
    let times = if transport.capabilities().uncounted_release { 30 } else { 10 };
    let worker = world.worker().on(|_: Job, _| async { Ok(()) }).with(Requeue(times.into()));
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    let stats =
        eventually(|| running.stats(), |it| (it.acked, it.released) == (1, times.into())).await;
    assert_eq!((stats.retried, stats.dead_lettered), (0, 0));
}

async fn cancelled_handler_counts_as_a_failure_while_the_worker_stops(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().with(ConcurrencyLimit::new(4)).on(|_: Job, _| async {
        tokio::time::sleep(SECOND).await;
        Err(HandlerError::new(ErrorClass::Cancelled, "cancelled"))
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    tokio::time::sleep(SECOND / 2).await;
    let report = running.stop(60 * SECOND).await;
    assert_eq!((report.finished, report.released), (1, 0));
}

/// It would wait for itself.
async fn rejects_middleware_that_is_added_twice(world: &World) {
    let transport = world.transport().await;
    let (limit, circuit) = (ConcurrencyLimit::new(1), CircuitBreaker::after_failures(1));
    let worker = || world.worker().on(|_: Job, _| async { Ok(()) });
    for worker in [
        worker().with(limit.clone()).with(std::sync::Arc::new(limit.clone())),
        worker().with(circuit.clone()).with(circuit),
    ] {
        assert_eq!(worker.start(&transport).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    let different = worker().with(limit).with(ConcurrencyLimit::new(1));
    different.start(&transport).await.unwrap().stop(SECOND).await;
}
