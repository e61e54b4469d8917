use std::{future::ready, sync::Arc, time::Duration};

use postrider_core::{Address, ErrorKind, Message, Queue, Transport};
use postrider_patterns::{
    Codec, Context, DeadLetterFilter, Deduplicate, Defaults, HandlerError, Limits, RawEvent,
    RedriveOptions, Service, Subscription, Worker, codes,
    decoder::{DecodeError, Decoded, Received},
    headers,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::{
    Created, HOUR, Job, Log, Patterns, SECOND, World, declare_queue, eventually, in_time, int,
    publish, ready as ready_messages, take, tests, three_attempts, wait_for_dead_letters,
    wait_until,
};

tests! {
    any_broker:
        retries_dead_letters_and_redrives_keep_the_original,
        tasks_without_a_handler_reach_the_other_consumer;
    in_memory:
        failures_of_the_decoder_are_dead_lettered_with_their_cause,
        decoded_ids_deduplicate_and_cancel_tasks,
        reports_go_only_where_the_decoder_sends_them,
        a_shared_queue_loses_nothing_in_a_long_outage_of_the_other_consumer,
        decoded_keys_order_block_and_drain_events,
        subscriptions_refuse_early_and_expired_events,
        a_service_handles_both_formats,
        only_unordered_durable_subscriptions_share_their_queue;
}

/// Reads `type number`, with options in headers. The routing key is the default type.
fn words(received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
    if received.message().message_type.is_some() {
        return Ok(None);
    }
    let text = str::from_utf8(&received.message().body)?;
    assert!(text != "boom", "a bug in the decoder");
    let (name, number) = text.split_once(' ').ok_or("expected two words")?;
    let name = if name.is_empty() { received.address().routing_key() } else { name };
    let mut decoded = match number.parse::<u32>() {
        Ok(number) => Decoded::new(name).with_data(&json!({"number": number, "order": number})),
        Err(error) => Decoded::new(name).with_error(error),
    };
    for (name, _) in received.message().headers.iter() {
        let value = received.header(name).unwrap_or_default();
        decoded = match name {
            "id" => decoded.with_id(value),
            "key" => decoded.with_key(value),
            "version" => decoded.with_version(value.parse()?),
            "reports" => decoded.report_to(value),
            "from" => decoded.not_before(value.parse()?),
            "until" => decoded.expires(value.parse()?),
            _ => decoded,
        };
    }
    Ok(Some(decoded))
}

fn line(text: &'static str) -> Message {
    Message::new(text).with_content_type("text/x-words")
}

fn worker(world: &World, log: &Log<u32>) -> Worker {
    let log = log.clone();
    world.worker().decoder(words).on_result(move |job: Job, _| {
        log.push(job.number);
        ready(Ok(job.number))
    })
}

async fn send(world: &World, transport: &Arc<dyn Transport>, message: Message) {
    publish(&**transport, Address::queue(world.job_queue()), message).await;
}

async fn emit(world: &World, transport: &Arc<dyn Transport>, message: Message) {
    let address = Address::exchange(world.naming().event_exchange(), "order.created");
    publish(&**transport, address, message).await;
}

async fn retries_dead_letters_and_redrives_keep_the_original(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (bus, attempts) = (world.bus(&transport).await, log.clone());
    let subscription = Subscription::durable("billing", "orders").unordered().decoder(words);
    let subscription = subscription.retry(three_attempts()).on(move |event: Created, context| {
        attempts.push((event.order, context.message_id().map(str::to_owned)));
        ready(if attempts.len() > 3 { Ok(()) } else { Err(HandlerError::transient("closed")) })
    });
    let _running = bus.subscribe(subscription).await.unwrap();
    emit(world, &transport, line(" 7").with_header("id", "a")).await;

    let queue = world.naming().durable_subscription_queue("billing", "orders");
    let dead_letters = world.dead_letters(&transport, &queue);
    let original = wait_for_dead_letters(&dead_letters, 1).await[0].original();
    assert_eq!(original.body, " 7");
    assert_eq!(original.content_type.as_deref(), Some("text/x-words"));
    assert_eq!((original.message_id, original.message_type), (None, None));

    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().done, 1);
    wait_until(|| log.len() == 4).await;
    assert_eq!(log.items(), vec![(7, Some("a".to_owned())); 4]);
}

async fn tasks_without_a_handler_reach_the_other_consumer(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let running = worker(world, &log).share_queue().start(&transport).await.unwrap();
    let other = line("telegram unreadable").with_header("id", "a").with_correlation_id("c");
    send(world, &transport, other.with_ttl(HOUR)).await;
    send(world, &transport, line("job 1")).await;
    eventually(|| running.stats(), |stats| stats.postponed >= 3 && stats.acked == 1).await;
    running.stop(HOUR).await;

    let passed = in_time(take(&*transport, &world.job_queue())).await;
    assert_eq!(passed.body, "telegram unreadable");
    assert_eq!((&passed.message_id, passed.correlation_id.as_deref()), (&None, Some("c")));
    assert!(int(&passed, headers::PASSES) >= Some(2), "{passed:?}");
    assert_eq!(log.items(), [1]);
}

async fn failures_of_the_decoder_are_dead_lettered_with_their_cause(world: &World) {
    let transport = world.transport().await;
    let limits = Limits::default().with_max_body_bytes(30);
    let (transport, log) = (Defaults::of(&transport).limits(limits).on(&transport), Log::default());
    let worker = worker(world, &log).concurrency(1).wait_for_handler(Duration::ZERO);
    let _running = worker.start(&transport).await.unwrap();
    let cases = [
        ("job", codes::UNDECODABLE, "expected two words"),
        ("boom", codes::PANIC, "the decoder panicked: a bug in the decoder"),
        ("job seven", codes::UNDECODABLE, "invalid digit"),
        ("telegram seven", codes::UNKNOWN_TASK, "'telegram'"),
        ("job 000000000000000000000000000007", codes::UNDECODABLE, "the limit is 30"),
    ];
    for (body, ..) in cases {
        send(world, &transport, line(body)).await;
    }
    send(world, &transport, line("job 1")).await;
    let letters = world.dead_letters(&transport, &world.job_queue());
    for (letter, (body, code, cause)) in wait_for_dead_letters(&letters, 5).await.iter().zip(cases)
    {
        assert_eq!(letter.original(), line(body));
        assert_eq!((letter.code(), letter.attempts()), (Some(code), Some(1)));
        assert!(letter.error().unwrap().contains(cause), "{letter:?}");
    }
    wait_until(|| log.items() == [1]).await;
}

async fn decoded_ids_deduplicate_and_cancel_tasks(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let worker = worker(world, &log).with(Deduplicate::by_message_id()).concurrency(1);
    let running = worker.start(&transport).await.unwrap();
    let tasks = world.work_queue(&transport).await;
    tasks.cancel::<Job>(&"cancelled".to_owned().into()).await.unwrap();
    sleep(SECOND).await;
    let long = "x".repeat(300);
    for (body, id) in [
        ("job 1", "a"),
        ("job 2", "a"),
        ("job 3", "cancelled"),
        ("job 4", ""),
        ("job 5", ""),
        ("job 6", &long),
        ("job 7", &long),
    ] {
        send(world, &transport, line(body).with_header("id", id.to_owned())).await;
    }
    eventually(|| running.stats(), |stats| (stats.acked, stats.dead_lettered) == (5, 2)).await;
    assert_eq!(log.items(), [1, 6]);
}

async fn reports_go_only_where_the_decoder_sends_them(world: &World) {
    let transport = world.transport().await;
    let _running = worker(world, &Log::default()).start(&transport).await.unwrap();
    for queue in ["theirs", "ours"] {
        declare_queue(&*transport, Queue::durable(queue)).await;
    }
    for body in ["job 1", "job", "job seven"] {
        send(world, &transport, line(body).with_message_id("m").with_reply_to("theirs")).await;
    }
    let tracked = line("job 2").with_header("id", "a").with_header("reports", "ours");
    send(world, &transport, tracked).await;
    sleep(SECOND).await;
    assert_eq!(ready_messages(&*transport, "theirs").await, 0);
    let mut results = Vec::new();
    while ready_messages(&*transport, "ours").await > 0 {
        let report = take(&*transport, "ours").await;
        assert_eq!(report.correlation_id.as_deref(), Some("a"));
        let body: Value = Codec::decode(report.content_type.as_deref(), &report.body).unwrap();
        results.extend(body["result"].as_u64());
    }
    assert_eq!(results, [2]);
}

async fn a_shared_queue_loses_nothing_in_a_long_outage_of_the_other_consumer(world: &World) {
    let transport = world.transport().await;
    let subscription =
        Subscription::durable("billing", "orders").unordered().decoder(words).share_queue();
    let subscription = subscription.on(|_: Created, _| ready(Ok(())));
    let running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    emit(world, &transport, line("order.paid 7")).await;
    sleep(HOUR).await;
    let stats = running.stats();
    assert!((120..140).contains(&stats.postponed) && stats.dead_lettered == 0, "{stats:?}");
    running.stop(SECOND).await;
    sleep(Duration::from_secs(31)).await;
    assert_eq!(ready_messages(&*transport, "billing.orders").await, 1);
    assert_eq!(take(&*transport, "billing.orders").await.body, "order.paid 7");
}

async fn decoded_keys_order_block_and_drain_events(world: &World) {
    let (transport, log, failed) = (world.transport().await, Log::default(), Log::default());
    let (bus, handled) = (world.bus(&transport).await, log.clone());
    let handler = move |event: Created, _| {
        let (handled, failed) = (handled.clone(), failed.clone());
        async move {
            sleep(SECOND * (10 - u32::try_from(event.order)?)).await;
            if event.order == 3 && failed.len() == 0 {
                failed.push(());
                return Err(HandlerError::invalid("not yet"));
            }
            handled.push(event.order);
            Ok(())
        }
    };
    let subscription =
        Subscription::durable("billing", "orders").unordered().decoder(words).on(handler);
    let _running = bus.subscribe(subscription.ordered_by_key(2)).await.unwrap();
    for (body, key) in [
        ("boom", "a"),
        (" 1", "a"),
        (" 2", "a"),
        (" 3", "a"),
        (" 4", "a"),
        (" 5", "b"),
        (" six", "c"),
        (" 7", "c"),
    ] {
        emit(world, &transport, line(body).with_header("key", key)).await;
    }
    let partition = world.naming().partition_queue("billing.orders", 0);
    wait_for_dead_letters(&world.dead_letters(&transport, &partition), 5).await;
    assert_eq!(log.items(), [5, 1, 2]);
    bus.drain_key("billing", "orders", "a").await.unwrap();
    wait_until(|| log.items() == [5, 1, 2, 3, 4]).await;
}

async fn subscriptions_refuse_early_and_expired_events(world: &World) {
    let transport = world.transport().await;
    let subscription =
        Subscription::durable("billing", "orders").unordered().decoder(words).concurrency(1);
    let subscription = subscription.on(|_: Created, _| ready(Ok(())));
    let running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    let (past, future) = ("2020-01-01T00:00:00Z", "2100-01-01T00:00:00Z");
    for (from, until) in [(past, future), (future, future), (past, past)] {
        let event = line(" 1").with_header("from", from).with_header("until", until);
        emit(world, &transport, event).await;
    }
    let letters = wait_for_dead_letters(&world.dead_letters(&transport, "billing.orders"), 2).await;
    assert_eq!([letters[0].code(), letters[1].code()], [Some("UNSUPPORTED"), Some(codes::EXPIRED)]);
    assert_eq!(running.stats().acked, 1);
}

async fn a_service_handles_both_formats(world: &World) {
    let (transport, jobs, events) = (world.transport().await, Log::default(), Log::default());
    let (bus, seen) = (world.bus(&transport).await, events.clone());
    let handler = move |event: RawEvent, _: Context| {
        let order = event.data::<Created>().unwrap().order;
        seen.push((order, event.version(), event.aggregate_id().map(str::to_owned)));
        ready(Ok(()))
    };
    let subscription = Subscription::ephemeral("orders").decoder(words).concurrency(1);
    let service = Service::new("shop", &transport).worker(worker(world, &jobs).concurrency(1));
    let service = service.subscription(&bus, subscription.on_pattern("order.*", handler));
    let _running = service.start().await.unwrap();

    world.submit(&transport, [1]).await;
    send(world, &transport, line("job 2")).await;
    bus.publish(&Created { order: 3 }).await.unwrap();
    emit(world, &transport, line(" 4").with_header("version", "2").with_header("key", "k")).await;
    wait_until(|| jobs.len() + events.len() == 4).await;
    assert_eq!(jobs.items(), [1, 2]);
    assert_eq!(events.items(), [(3, 1, Some("3".to_owned())), (4, 2, Some("k".to_owned()))]);
}

async fn only_unordered_durable_subscriptions_share_their_queue(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    let durable = || Subscription::durable("billing", "orders").unordered();
    for subscription in [
        Subscription::ephemeral("orders"),
        durable().ordered_by_key(1),
        durable().ignore_unknown_events(),
    ] {
        let subscription = subscription.share_queue().on(|_: Created, _| ready(Ok(())));
        let error = bus.subscribe(subscription).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.message().contains("share_queue"), "{error}");
    }
}
