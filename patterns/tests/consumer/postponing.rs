//! Handlers that ask for their message again later.

use std::{sync::Arc, time::Duration};

use postrider_core::{Capabilities, Delay, Transport};
use postrider_patterns::{
    CircuitBreaker, CircuitState, Context, Deduplicate, ErrorClass, HandlerError, Request,
    RpcClient, RpcServer, Store, StoredStatus, SubmitOptions, Subscription, TaskStatus, WorkQueue,
    codes, message::headers, store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::support::{
    Created, HOUR, Job, Log, Patterns, SECOND, TestTransport, World, eventually, in_time, int,
    ready, tests, three_attempts, wait_for_dead_letters,
};

tests! {
    any_broker:
        uses_up_neither_retries_nor_the_delivery_limit,
        keeps_earlier_failures,
        reaches_only_its_own_subscription;
    in_memory:
        waits_for_its_time_on_all_brokers,
        keeps_failures_that_only_the_process_has_counted,
        an_ordered_key_keeps_its_order,
        an_ephemeral_subscription_waits_and_stops_at_once,
        is_no_failure_for_middleware_keys_and_handles,
        a_stored_task_is_queued_and_can_be_cancelled,
        a_caller_is_told_when_to_retry;
}

const MOMENT: Duration = Duration::from_millis(5);

async fn uses_up_neither_retries_nor_the_delivery_limit(world: &World) {
    let (transport, attempts) = (world.transport().await, Log::default());
    let log = attempts.clone();
    let worker = world.worker().delivery_limit(3).on(move |_: Job, context: Context| {
        assert!(context.message().headers.get(headers::POSTPONED_UNTIL).is_none());
        log.push(context.attempt());
        let is_ready = log.len() > 8;
        async move { if is_ready { Ok(()) } else { Err(HandlerError::postpone(MOMENT)) } }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    let stats = eventually(|| running.stats(), |it| it.acked == 1 && it.postponed == 8).await;
    assert_eq!((stats.retried, stats.dead_lettered, stats.released), (0, 0, 0));
    assert_eq!(attempts.items(), [1; 9]);
}

/// Fails and postpones in turn.
async fn assert_dead_after_three_failures(world: &World, transport: &Arc<dyn Transport>) {
    let attempts = Log::default();
    let log = attempts.clone();
    let worker = world.worker().on(move |_: Job, context: Context| {
        log.push(context.attempt());
        let fails = log.len() % 2 == 1;
        async move {
            Err(if fails {
                HandlerError::transient("busy")
            } else {
                HandlerError::postpone(MOMENT)
            })
        }
    });
    let _running = worker.start(transport).await.unwrap();
    world.submit(transport, [1]).await;
    let dead = wait_for_dead_letters(&world.dead_letters(transport, &world.job_queue()), 1).await;
    assert_eq!(attempts.items(), [1, 2, 2, 3, 3]);
    assert_eq!(int(dead[0].message(), headers::ATTEMPTS), Some(3));
}

async fn keeps_earlier_failures(world: &World) {
    assert_dead_after_three_failures(world, &world.transport().await).await;
}

fn counts_nothing(broker: &mut Capabilities) {
    (broker.delivery_limit, broker.exact_attempts) = (false, false);
}

async fn keeps_failures_that_only_the_process_has_counted(world: &World) {
    let transport = TestTransport::claiming(world.transport().await, counts_nothing);
    assert_dead_after_three_failures(world, &transport).await;
}

/// Postpones the first event that it receives. The log has the orders.
fn postponing_once(subscription: Subscription, delay: Duration, log: &Log<u64>) -> Subscription {
    let log = log.clone();
    subscription.retry(three_attempts()).on(move |event: Created, context: Context| {
        assert_eq!(context.address().routing_key(), "order.created");
        log.push(event.order);
        let is_first = log.len() == 1;
        async move { if is_first { Err(HandlerError::postpone(delay)) } else { Ok(()) } }
    })
}

async fn reaches_only_its_own_subscription(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    let (billing, shipping) = (Log::default(), Log::default());
    shipping.push(0);
    let subscribe = |name, log| {
        bus.subscribe(postponing_once(
            Subscription::durable(name, "orders").unordered(),
            MOMENT,
            log,
        ))
    };
    let first = subscribe("billing", &billing).await.unwrap();
    let second = subscribe("shipping", &shipping).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    eventually(|| first.stats(), |stats| stats.acked == 1).await;
    bus.publish(&Created { order: 2 }).await.unwrap();
    eventually(|| second.stats(), |stats| stats.acked >= 2).await;
    eventually(|| billing.items(), |orders| *orders == [1, 1, 2]).await;
    assert_eq!(shipping.items(), [0, 1, 2]);
}

async fn waits_for_its_time_on_all_brokers(_: &World) {
    for can_delay in [true, false] {
        let world = World::in_memory();
        let mut transport = world.transport().await;
        if !can_delay {
            transport = TestTransport::claiming(transport, |it| it.delayed_publish = Delay::None);
        }
        let (starts, start) = (Log::default(), transport.env().now());
        let log = starts.clone();
        let worker = world.worker().concurrency(1).on(move |job: Job, context: Context| {
            log.push((job.number, (context.env().now() - start + MOMENT).as_secs()));
            let is_first = log.len() == 1;
            async move { if is_first { Err(HandlerError::postpone(600 * SECOND)) } else { Ok(()) } }
        });
        let _running = worker.start(&transport).await.unwrap();
        let options = SubmitOptions::default().with_ttl(660 * SECOND);
        world.work_queue(&transport).await.submit_with(&Job { number: 1 }, options).await.unwrap();
        world.submit(&transport, [2]).await;
        sleep(HOUR).await;
        assert_eq!(starts.items(), [(1, 0), (2, u64::from(!can_delay)), (1, 600)]);
    }
}

async fn an_ordered_key_keeps_its_order(world: &World) {
    let (bus, log) = (world.bus(&world.transport().await).await, Log::default());
    let subscription = Subscription::durable("billing", "orders").ordered_by_key(1).concurrency(1);
    let running = bus.subscribe(postponing_once(subscription, HOUR, &log)).await.unwrap();
    bus.publish_all(&[1, 1, 2].map(|order| Created { order })).await.unwrap();
    sleep(HOUR - SECOND).await;
    assert_eq!(log.items(), [1, 2]);
    let stats = eventually(|| running.stats(), |stats| stats.acked == 3).await;
    assert_eq!((stats.postponed, stats.retried, log.items()), (1, 0, vec![1, 2, 1, 1]));
}

async fn an_ephemeral_subscription_waits_and_stops_at_once(world: &World) {
    let transport = world.transport().await;
    let (bus, logs) = (world.bus(&transport).await, [Log::default(), Log::default()]);
    let subscribe =
        |delay, log| bus.subscribe(postponing_once(Subscription::ephemeral("d"), delay, log));
    let short = subscribe(10 * SECOND, &logs[0]).await.unwrap();
    let long = subscribe(HOUR, &logs[1]).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    sleep(9 * SECOND).await;
    assert_eq!(logs[0].len(), 1);
    let stats = eventually(|| short.stats(), |stats| stats.acked == 1).await;
    assert_eq!((stats.postponed, stats.retried), (1, 0));
    let start = transport.env().now();
    assert_eq!(long.stop(HOUR).await.released, 1);
    assert!(transport.env().now() - start < SECOND);
}

async fn is_no_failure_for_middleware_keys_and_handles(world: &World) {
    let (transport, calls) = (world.transport().await, Log::default());
    let (log, circuit) = (calls.clone(), CircuitBreaker::after_failures(1));
    let worker = world.worker().with(circuit.clone()).with(Deduplicate::by_message_id());
    let worker = worker.on_result(move |job: Job, _| {
        log.push(());
        let is_first = log.len() == 1;
        async move { if is_first { Err(HandlerError::postpone(HOUR)) } else { Ok(job.number) } }
    });
    let _running = worker.start(&transport).await.unwrap();
    let options = SubmitOptions::default().unique("key");
    let queue = world.work_queue(&transport).await;
    let handle = queue.submit_for_result(&Job { number: 7 }, options).await.unwrap();
    sleep(HOUR - SECOND).await;
    assert_eq!((handle.status(), circuit.state()), (TaskStatus::Queued, CircuitState::Closed));
    assert_eq!((calls.len(), ready(&*transport, "job").await), (1, 0));
    assert_eq!(in_time(handle.result()).await.unwrap(), 7);
}

async fn a_stored_task_is_queued_and_can_be_cancelled(world: &World) {
    let (transport, calls) = (world.transport().await, Log::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let log = calls.clone();
    let worker = world.worker().store(&store).on(move |_: Job, _| {
        log.push(());
        async { Err(HandlerError::postpone(60 * SECOND)) }
    });
    let running = worker.start(&transport).await.unwrap();
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    let id =
        queue.submit_with(&Job { number: 1 }, SubmitOptions::default().stored()).await.unwrap();
    sleep(90 * SECOND).await;
    let tasks = queue.tasks().unwrap();
    assert_eq!(tasks.get(&id).await.unwrap().unwrap().status, StoredStatus::Queued);
    tasks.cancel(&id).await.unwrap();
    eventually(|| running.stats(), |stats| stats.cancelled == 1).await;
    assert_eq!((tasks.wait(&id).await.unwrap().status, calls.len()), (StoredStatus::Cancelled, 2));
}

#[derive(Serialize, Deserialize)]
struct Report {
    year: u32,
}

impl Request for Report {
    const METHOD: &'static str = "report";
    type Reply = ();
}

async fn a_caller_is_told_when_to_retry(world: &World) {
    let transport = world.transport().await;
    let server = RpcServer::new("reports")
        .method(|_: Report, _| async { Err(HandlerError::postpone(HOUR)) });
    let _running = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let error = HandlerError::from(client.call("reports", &Report { year: 1 }).await.unwrap_err());
    assert_eq!((error.class(), error.code()), (ErrorClass::Throttled, codes::POSTPONED));
    assert_eq!((error.retry_after(), error.postponed()), (Some(HOUR), None));
}
