//! Dead-letter queues that are full, gone or hard to write to.

use std::sync::Arc;

use postrider_core::{Address, Binding, Message, Overflow, Queue, Topology, Transport};
use postrider_patterns::{
    Codec, DeadLetterFilter, HandlerError, KeyFailure, PartHealth, PartState, RedriveOptions,
    RpcClient, RpcServer, Service, Subscription, codes, dead_letter_topology, headers,
    routing::{Condition, Route, Router, Rule},
};
use tokio::time::{sleep, timeout};

use crate::support::{
    Created, Gate, HOUR, Job, Log, Patterns, SECOND, TIMEOUT, World, declare_queue, eventually,
    in_time, publish, ready, receive, sorted, take, tests, text, wait_for_dead_letters,
};

tests! {
    any_broker:
        waits_for_space_in_a_full_dead_letter_queue,
        full_dead_letter_queue_loses_and_repeats_nothing,
        unknown_tasks_do_not_block_the_queue,
        dead_letter_of_an_undecodable_task_keeps_body_and_headers;
    in_memory:
        waits_for_days_without_handling_the_message_again,
        stopping_requeues_messages_that_cannot_be_dead_lettered,
        declares_a_missing_binding_again,
        undecodable_messages_with_large_headers_do_not_stop_a_worker,
        does_not_follow_cc_headers_of_the_sender,
        full_dead_letter_queue_pauses_only_its_own_queue,
        full_dead_letter_queue_pauses_the_partition_of_an_ordered_subscription,
        undecodable_requests_do_not_pause_a_service;
}

/// Opens a connection with small dead-letter queues, and bodies as JSON.
async fn limited_transport(world: &World, max_bytes: u64) -> Arc<dyn Transport> {
    let naming = world.naming().with_dead_letter_max_bytes(max_bytes);
    world.defaults().naming(naming).codec(Codec::Json).on(&world.transport().await)
}

/// Replaces the dead-letter queue of [`Job`] by one with space for `max_length` messages.
async fn limit_dead_letters(world: &World, transport: &dyn Transport, max_length: u64) -> String {
    let naming = world.naming();
    let name = naming.dead_letter_queue(&world.job_queue());
    let queue = Queue::classic(name.clone())
        .with_max_length(max_length)
        .with_overflow(Overflow::RejectPublish);
    transport.remove(&Topology::new().queue(queue.clone())).await.unwrap();
    let binding = Binding::queue(naming.dead_letter_exchange(), name.clone(), name.clone());
    transport.declare(&Topology::new().queue(queue).bind(binding)).await.unwrap();
    name
}

fn failing(log: &Log<u32>) -> impl Fn(Job, postrider_patterns::Context) -> Failed + use<> {
    let log = log.clone();
    move |job, _| {
        log.push(job.number);
        std::future::ready(Err(HandlerError::invalid("never")))
    }
}

type Failed = std::future::Ready<Result<(), HandlerError>>;

async fn waits_for_space_in_a_full_dead_letter_queue(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let running = world.worker().on(failing(&log)).start(&transport).await.unwrap();
    let dead = limit_dead_letters(world, &*transport, 1).await;
    publish(&*transport, Address::queue(dead.clone()), Message::new("full")).await;
    world.submit(&transport, [1]).await;
    eventually(|| log.len(), |handled| *handled == 1).await;
    assert_eq!(in_time(take(&*transport, &dead)).await.body, "full");
    let letter = in_time(take(&*transport, &dead)).await;
    assert_eq!(text(&letter, headers::ERROR_MESSAGE), Some("never"));
    eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    assert_eq!(log.items(), [1]);
}

async fn full_dead_letter_queue_loses_and_repeats_nothing(world: &World) {
    const TASKS: u32 = 100;
    let (transport, log) = (limited_transport(world, 2_500).await, Log::default());
    let worker = world.worker().concurrency(4).on(failing(&log));
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..TASKS).await;
    let dead_letters = world.dead_letters(&transport, &world.job_queue());
    in_time(async {
        let mut stored = 0;
        while stored < u64::from(TASKS) {
            let count = dead_letters.count().await.unwrap();
            assert!(count < u64::from(TASKS), "the queue has a limit");
            sleep(SECOND / 5).await;
            // Empties the queue when it is full.
            if count > 0 && dead_letters.count().await.unwrap() == count {
                stored += dead_letters.discard(&DeadLetterFilter::all()).await.unwrap().done;
            }
        }
    })
    .await;
    eventually(|| running.stats(), |stats| stats.dead_lettered == u64::from(TASKS)).await;
    running.stop(TIMEOUT).await;
    assert_eq!(sorted(log.items()), (0..TASKS).collect::<Vec<_>>());
}

async fn unknown_tasks_do_not_block_the_queue(world: &World) {
    const UNKNOWN: u64 = 20;
    let transport = world.transport().await;
    let worker = world.worker().concurrency(1).prefetch(1).on(|_: Job, _| async { Ok(()) });
    let running = worker.wait_for_handler(SECOND / 10).start(&transport).await.unwrap();
    for _ in 0..UNKNOWN {
        let unknown = Message::new(r#"{"type":"telegram"}"#);
        publish(&*transport, Address::queue(world.job_queue()), unknown).await;
    }
    world.submit(&transport, [7]).await;
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    let dead = world.dead_letters(&transport, &world.job_queue());
    let dead = wait_for_dead_letters(&dead, UNKNOWN).await;
    let failures = dead.iter().map(|dead| (dead.code(), dead.attempts()));
    assert!(failures.eq([(Some(codes::UNKNOWN_TASK), Some(1)); UNKNOWN as usize]));
    eventually(|| running.stats(), |stats| stats.dead_lettered == UNKNOWN).await;
}

async fn dead_letter_of_an_undecodable_task_keeps_body_and_headers(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, _| async { Ok(()) });
    let _running = worker.start(&transport).await.unwrap();
    let message = Message::new(vec![0xc1, 0, 255])
        .with_content_type("application/msgpack")
        .with_message_id("1")
        .with_header("tenant", "north");
    publish(&*transport, Address::queue(world.job_queue()), message.clone()).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!((dead[0].code(), dead[0].attempts()), (Some(codes::UNDECODABLE), Some(1)));
    let original = dead[0].original();
    assert_eq!((original.body, original.headers), (message.body, message.headers));
}

async fn waits_for_days_without_handling_the_message_again(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let running = world.worker().on(failing(&log)).start(&transport).await.unwrap();
    let dead = limit_dead_letters(world, &*transport, 1).await;
    publish(&*transport, Address::queue(dead.clone()), Message::new("full")).await;
    world.submit(&transport, [1]).await;
    sleep(100 * HOUR).await;
    assert_eq!((log.items(), running.stats().dead_lettered), (vec![1], 0));
    let info = transport.queue_info("job").await.unwrap().unwrap();
    assert_eq!((info.ready, info.unsettled), (0, Some(1)));
    take(&*transport, &dead).await;
    take(&*transport, &dead).await;
    assert_eq!(ready(&*transport, "job").await, 0);
}

async fn stopping_requeues_messages_that_cannot_be_dead_lettered(world: &World) {
    let transport = world.transport().await;
    let running = world.worker().on(failing(&Log::default())).start(&transport).await.unwrap();
    limit_dead_letters(world, &*transport, 0).await;
    world.submit(&transport, [1]).await;
    sleep(HOUR).await;
    let report = running.stop(SECOND).await;
    assert_eq!((report.released, report.still_running), (1, 0));
    assert_eq!(receive(&*transport, "job").await.info().failures, 0);
}

async fn declares_a_missing_binding_again(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let _running = world.worker().on(failing(&log)).start(&transport).await.unwrap();
    let mut binding = dead_letter_topology(&world.naming(), "job");
    binding.queues.clear();
    binding.exchanges.clear();
    transport.remove(&binding).await.unwrap();
    world.submit(&transport, [1]).await;
    let dead = take(&*transport, "dead_letter_job").await;
    assert_eq!(text(&dead, headers::ERROR_MESSAGE), Some("never"));
    assert_eq!(log.items(), [1]);
}

async fn undecodable_messages_with_large_headers_do_not_stop_a_worker(world: &World) {
    const UNDECODABLE: usize = 60;
    let (transport, gate) = (world.transport().await, Gate::default());
    gate.open(1);
    let running = gate.handle(world.worker()).start(&transport).await.unwrap();
    let message = Message::new("no task").with_header("tenant", "north");
    let message = message.with_header("large", "x".repeat(65_490));
    for _ in 0..UNDECODABLE {
        publish(&*transport, Address::queue("job"), message.clone()).await;
    }
    world.submit(&transport, [1]).await;
    for _ in 0..UNDECODABLE {
        let taking = take(&*transport, "dead_letter_job");
        let dead = timeout(SECOND, taking).await.expect("a dead letter at once");
        assert_eq!(text(&dead, headers::ERROR_CODE), Some(codes::UNDECODABLE));
        // Headers are kept as far as they fit.
        assert_eq!((text(&dead, "tenant"), &*dead.body), (Some("north"), &b"no task"[..]));
    }
    assert_eq!(running.stats().retried, 0);
    running.stop(SECOND).await;
    assert_eq!(gate.started(), [1]);
}

async fn does_not_follow_cc_headers_of_the_sender(world: &World) {
    let transport = world.transport().await;
    declare_queue(&*transport, Queue::classic("out")).await;
    let worker = world.worker().on(|_: Job, _| async { Ok(()) });
    let worker = worker.start(&transport).await.unwrap();
    let rule = Rule::new("all", Condition::Always, [Route::queue("out")]);
    let router = Router::new("inbox").rule(rule).tap(Address::queue("out"));
    let router = router.start(&transport).await.unwrap();
    let message = || Message::new("no task").with_header("CC", "audit").with_header("BCC", "audit");
    let is_clean = |copy: &Message| ["CC", "BCC"].iter().all(|it| copy.headers.get(it).is_none());

    publish(&*transport, Address::queue("inbox"), message()).await;
    for _routed_and_tapped in 0..2 {
        assert!(is_clean(&take(&*transport, "out").await));
    }
    publish(&*transport, Address::queue("job"), message()).await;
    assert!(is_clean(&take(&*transport, "dead_letter_job").await));
    worker.stop(SECOND).await;
    router.stop(SECOND).await;

    // Another program dead-lettered the message with all headers.
    let dead = message().with_header(headers::ORIGIN_QUEUE, "job");
    publish(&*transport, Address::queue("dead_letter_job"), dead).await;
    let dead_letters = world.dead_letters(&transport, "job");
    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().done, 1);
    assert!(is_clean(&take(&*transport, "job").await));
}

fn ping_server() -> RpcServer {
    RpcServer::new("mail").method_named("ping", |(): (), _| async { Ok("pong") })
}

async fn assert_answers(transport: &Arc<dyn Transport>) {
    let client = RpcClient::new(transport).await.unwrap();
    let pong: String = client.call_named("mail", "ping", &(), Default::default()).await.unwrap();
    assert_eq!(pong, "pong");
}

async fn full_dead_letter_queue_pauses_only_its_own_queue(world: &World) {
    const TASKS: u32 = 50;
    let is_paused = |part: &PartHealth| matches!(part.state, PartState::Paused { .. });
    let (transport, log) = (limited_transport(world, 200).await, Log::default());
    let worker = world.worker().concurrency(4).on(failing(&log));
    let service = Service::new("mail", &transport).worker(worker).rpc(ping_server());
    let running = service.stalled_after(10 * SECOND).start().await.unwrap();
    let monitor = running.monitor();
    world.submit(&transport, 0..TASKS).await;

    let health = eventually(|| monitor.health(), |health| is_paused(&health.parts[0])).await;
    let PartState::Paused { queue, dead_letter_queue, .. } = &health.parts[0].state else {
        panic!("{health:?}")
    };
    assert_eq!((&**queue, &**dead_letter_queue), ("job", "dead_letter_job"));
    assert!(health.is_live() && !health.is_ready());
    // A pause is not reported as a stall.
    sleep(60 * SECOND).await;
    assert!(log.len() < 10, "{} tasks were handled", log.len());
    assert!(is_paused(&monitor.health().parts[0]));
    assert_answers(&transport).await;

    let mut dead = Vec::new();
    while dead.len() < TASKS as usize {
        dead.push(take(&*transport, "dead_letter_job").await.message_id.unwrap());
    }
    dead.sort();
    dead.dedup();
    assert_eq!(dead.len(), TASKS as usize);
    let health = eventually(|| monitor.health(), |health| health.is_ready()).await;
    assert_eq!(health.parts[0].stats.dead_lettered, u64::from(TASKS));
    assert_eq!(sorted(log.items()), (0..TASKS).collect::<Vec<_>>());
    assert!(running.stop().await.is_clean());
}

async fn full_dead_letter_queue_pauses_the_partition_of_an_ordered_subscription(world: &World) {
    const EVENTS: u64 = 30;
    let (transport, log) = (limited_transport(world, 500).await, Log::default());
    let bus = world.bus(&transport).await;
    let handled = log.clone();
    let subscription = Subscription::durable("ledger", "orders")
        .unordered()
        .on(move |event: Created, _| {
            handled.push(event.order);
            async { Err(HandlerError::invalid("never")) }
        })
        .ordered_by_key(1)
        .key_failure(KeyFailure::SkipAhead)
        .concurrency(2);
    let running = bus.subscribe(subscription).await.unwrap();
    let events: Vec<_> = (0..EVENTS).map(|order| Created { order }).collect();
    bus.publish_all(&events).await.unwrap();
    sleep(60 * SECOND).await;
    assert!(log.len() < 10, "{} events were handled", log.len());
    for _ in 0..EVENTS {
        take(&*transport, "dead_letter_ledger.orders.partition.0").await;
    }
    running.stop(SECOND).await;
    assert_eq!(sorted(log.items()), (0..EVENTS).collect::<Vec<_>>());
}

async fn undecodable_requests_do_not_pause_a_service(world: &World) {
    let transport = limited_transport(world, 200).await;
    let service = Service::new("mail", &transport).rpc(ping_server());
    let running = service.start().await.unwrap();
    for _ in 0..100 {
        publish(&*transport, Address::queue("rpc_mail"), Message::new("no request")).await;
    }
    assert_answers(&transport).await;
    let monitor = running.monitor();
    let health = eventually(|| monitor.health(), |health| health.parts[0].unsettled == 0).await;
    assert!(health.is_ready());
    let stats = health.parts[0].stats;
    assert_eq!((stats.dead_lettered, stats.acked), (20, 81));
    assert_eq!(ready(&*transport, "dead_letter_rpc_mail").await, 20);
    running.stop().await;
}
