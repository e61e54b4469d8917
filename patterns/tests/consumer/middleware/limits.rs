use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use postrider_core::Transport;
use postrider_patterns::{
    CircuitBreaker, ConcurrencyLimit, Context, HandlerError, Middleware, RateLimit, RetryPolicy,
    Running, middleware::MAX_WAIT,
};
use tokio::time::sleep;

use super::{deduplicate_by_params, start_slow_worker};
use crate::support::{
    Gate, Job, Log, Patterns, SECOND, TIMEOUT, TestTransport, World, eventually, ready, tests,
    wait_for_ready,
};

tests! {
    any_broker:
        limits_concurrency_and_rate_without_failures,
        stopping_requeues_waiting_messages_at_once;
    in_memory:
        rate_limit_allows_a_burst,
        rate_limit_is_exact_above_the_timer_resolution,
        workers_share_a_limit,
        stopping_does_not_wait_for_any_middleware,
        waiting_does_not_use_up_attempts,
        waiting_is_no_overrun_of_the_consumer_timeout,
        waiting_releases_nothing_if_the_broker_counts_that;
}

async fn limits_concurrency_and_rate_without_failures(world: &World) {
    const TASKS: u32 = 6;
    let transport = world.transport().await;
    let (running_now, maximum) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let observed = Arc::clone(&maximum);
    let worker = world.worker().on(move |_: Job, _| {
        let (running_now, maximum) = (Arc::clone(&running_now), Arc::clone(&observed));
        async move {
            maximum.fetch_max(running_now.fetch_add(1, Ordering::AcqRel) + 1, Ordering::AcqRel);
            sleep(Duration::from_millis(200)).await;
            running_now.fetch_sub(1, Ordering::AcqRel);
            Ok(())
        }
    });
    let running = worker
        // Less than some messages wait.
        .handler_timeout(Duration::from_millis(1_500))
        .with(ConcurrencyLimit::new(2))
        .with(RateLimit::new(2, SECOND))
        .start(&transport)
        .await
        .unwrap();
    let start = transport.env().now();
    world.submit(&transport, 0..TASKS).await;
    let stats = eventually(|| running.stats(), |stats| stats.acked == u64::from(TASKS)).await;
    let took = transport.env().now() - start;
    assert!(took >= 2 * SECOND, "two tasks at once, then two a second: {took:?}");
    assert!(maximum.load(Ordering::Acquire) <= 2, "{maximum:?} at once");
    assert_eq!((stats.retried, stats.dead_lettered), (0, 0));
}

async fn stopping_requeues_waiting_messages_at_once(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let (limit, queue) = (ConcurrencyLimit::new(1), world.job_queue());
    let worker = gate.handle(world.worker()).with(limit.clone());
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1, 2, 3]).await;
    gate.wait_for(1).await;
    wait_for_ready(&*transport, &queue, 0).await;
    let stopping = tokio::spawn(running.stop(TIMEOUT));
    // The others do not wait for the running handler.
    wait_for_ready(&*transport, &queue, 2).await;
    gate.open(3);
    let report = stopping.await.unwrap();
    assert_eq!((report.finished, report.released), (1, 2), "{report:?}");
    assert_eq!(limit.free(), 1);
    let running = gate.handle(world.worker()).start(&transport).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 2).await;
}

/// Starts a worker that logs when it starts a task.
async fn start_timed_worker(
    world: &World,
    transport: &Arc<dyn Transport>,
    middleware: impl Middleware,
    log: &Log<Duration>,
) -> Running {
    let (log, start) = (log.clone(), transport.env().now());
    let worker = world.worker().with(middleware).on(move |_: Job, context: Context| {
        log.push(context.env().now() - start);
        async { Ok::<_, HandlerError>(()) }
    });
    worker.start(transport).await.unwrap()
}

fn is_near(measured: Duration, expected: Duration) -> bool {
    measured.abs_diff(expected) <= Duration::from_millis(10)
}

async fn rate_limit_allows_a_burst(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let limit = RateLimit::new(2, SECOND).burst(3);
    let running = start_timed_worker(world, &transport, limit, &log).await;
    world.submit(&transport, 0..6).await;
    let stats = eventually(|| running.stats(), |stats| stats.acked == 6).await;
    let expected = [0, 0, 0, 500, 1_000, 1_500].map(Duration::from_millis);
    let times = log.items();
    let is_expected = times.iter().zip(expected).all(|(time, expected)| is_near(*time, expected));
    assert!(is_expected, "{times:?}");
    assert_eq!(stats.retried, 0);
}

async fn rate_limit_is_exact_above_the_timer_resolution(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let limit = RateLimit::new(5_000, SECOND);
    let running = start_timed_worker(world, &transport, limit, &log).await;
    world.submit(&transport, 0..2_000).await;
    eventually(|| running.stats(), |stats| stats.acked == 2_000).await;
    let last = *log.items().last().unwrap();
    assert!(last.abs_diff(Duration::from_millis(400)) < Duration::from_millis(20), "{last:?}");
}

async fn workers_share_a_limit(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let limit = ConcurrencyLimit::new(1);
    let one = start_slow_worker(&transport, limit.clone(), &log).await;
    let other = start_slow_worker(&transport, limit, &log).await;
    world.submit(&transport, 1..=4).await;
    sleep(Duration::from_millis(2_500)).await;
    assert_eq!(log.len(), 2);
    sleep(2 * SECOND).await;
    assert_eq!(log.len(), 4);
    one.stop(SECOND).await;
    other.stop(SECOND).await;

    let (log, limit) = (Log::default(), RateLimit::new(1, SECOND));
    let _one = start_timed_worker(world, &transport, limit.clone(), &log).await;
    let _other = start_timed_worker(world, &transport, limit, &log).await;
    world.submit(&transport, 0..8).await;
    sleep(Duration::from_millis(3_500)).await;
    assert_eq!(log.len(), 4);
}

/// Stops a worker that handles the first of several tasks while the others wait for the middleware.
async fn assert_stops_at_once(middleware: impl Middleware, tasks: [u32; 3]) {
    let world = World::in_memory();
    let (transport, log) = (world.transport().await, Log::default());
    let running = start_slow_worker(&transport, middleware, &log).await;
    world.submit(&transport, tasks).await;
    sleep(SECOND / 2).await;
    let start = transport.env().now();
    let report = running.stop(60 * SECOND).await;
    let took = transport.env().now() - start;
    assert!(is_near(took, SECOND / 2), "{took:?}");
    assert_eq!((report.finished, report.released, report.still_running), (1, 2, 0));
    assert_eq!(ready(&*transport, "job").await, 2);
    let running = start_slow_worker(&transport, ConcurrencyLimit::new(9), &log).await;
    eventually(|| running.stats(), |stats| stats.acked == 2).await;
}

async fn stopping_does_not_wait_for_any_middleware(world: &World) {
    assert_stops_at_once(ConcurrencyLimit::new(1), [1, 2, 3]).await;
    assert_stops_at_once(RateLimit::new(1, 60 * SECOND), [1, 2, 3]).await;
    assert_stops_at_once(deduplicate_by_params(), [1, 1, 1]).await;

    let transport = world.transport().await;
    let circuit = CircuitBreaker::after_failures(1).open_for(3_600 * SECOND);
    let worker = world.worker().concurrency(2).prefetch(4).with(circuit);
    let worker = worker.on(|_: Job, _| async { Err(HandlerError::transient("offline")) });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1, 2, 3]).await;
    sleep(30 * SECOND).await;
    let start = transport.env().now();
    let report = running.stop(60 * SECOND).await;
    assert!(transport.env().now() - start < SECOND);
    assert_eq!((report.finished, report.released), (0, 2));
    assert_eq!(ready(&*transport, "job").await, 3);
}

async fn waiting_does_not_use_up_attempts(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let limit = RateLimit::new(1, 4 * MAX_WAIT);
    let running = start_timed_worker(world, &transport, limit, &log).await;
    world.submit(&transport, [1, 2]).await;
    sleep(3 * MAX_WAIT + SECOND).await;
    // The second message was requeued three times and waits again.
    let stats = running.stats();
    assert_eq!((stats.acked, stats.released, stats.retried), (1, 3, 0));
    sleep(MAX_WAIT).await;
    let stats = running.stats();
    assert_eq!((stats.acked, stats.dead_lettered, log.len()), (2, 0, 2));
}

async fn waiting_is_no_overrun_of_the_consumer_timeout(_: &World) {
    async fn assert_all_handled(middleware: impl Middleware) {
        let world = World::in_memory();
        let transport = world.transport().await;
        let worker = world.worker().retry(RetryPolicy::never()).consumer_timeout(10 * SECOND);
        let worker = worker.with(middleware).on(|_: Job, _| async {
            sleep(3 * SECOND).await;
            Ok(())
        });
        let running = worker.start(&transport).await.unwrap();
        world.submit(&transport, 0..40).await;
        sleep(600 * SECOND).await;
        let stats = running.stats();
        assert_eq!((stats.acked, stats.dead_lettered), (40, 0));
    }
    assert_all_handled(RateLimit::new(1, 4 * SECOND)).await;
    assert_all_handled(ConcurrencyLimit::new(1)).await;
}

async fn waiting_releases_nothing_if_the_broker_counts_that(world: &World) {
    let transport =
        TestTransport::claiming(world.transport().await, |it| it.uncounted_release = false);
    let (limit, log) = (RateLimit::new(1, 25 * MAX_WAIT + SECOND), Log::default());
    let running = start_timed_worker(world, &transport, limit, &log).await;
    world.submit(&transport, [1, 2]).await;
    sleep(26 * MAX_WAIT).await;
    let stats = running.stats();
    assert_eq!((stats.acked, stats.released, stats.postponed), (2, 0, 25));
}
