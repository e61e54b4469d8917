//! Messages that the transport reports as malformed.

use std::sync::Arc;

use postrider_core::{
    Address, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions, Queue, Transport,
};
use postrider_patterns::{
    Config, DeadLetterFilter, KeyFailure, RedriveOptions, RpcClient, RpcServer, StreamReceiver,
    Subscription,
    config::ConfigPublisher,
    headers,
    routing::{Aggregator, Completion, Condition, Field, Route, Router, Rule, Splitter},
};
use serde_json::Value;

use crate::support::{
    Created, Job, Log, MALFORMED, Patterns, SECOND, TestTransport, World, declare_queue, in_time,
    publish, ready, sorted, take, tests, text,
};

tests! {
    in_memory:
        dead_letters_malformed_tasks_and_events,
        rejects_and_dead_letters_a_malformed_request,
        ignores_a_malformed_reply,
        dead_letters_malformed_messages_instead_of_routing_them,
        ignores_malformed_config_values,
        a_malformed_retained_setting_is_rejected,
        rejects_a_malformed_stream_offer,
        does_not_redrive_malformed_dead_letters;
}

const REASON: &str = "the message ID is not UTF-8";

async fn connect(world: &World) -> Arc<dyn Transport> {
    TestTransport::new(world.transport().await)
}

fn malformed(body: &'static str) -> Message {
    Message::new(body).with_header(MALFORMED, REASON)
}

async fn assert_dead_lettered(transport: &dyn Transport, queue: &str) {
    let dead = in_time(take(transport, &format!("dead_letter_{queue}"))).await;
    assert_eq!(text(&dead, headers::ERROR_CODE), Some("MALFORMED"), "{queue}");
    assert_eq!(text(&dead, headers::ERROR_CLASS), Some("INVALID"));
    assert!(text(&dead, headers::ERROR_MESSAGE).unwrap().contains(REASON), "{dead:?}");
}

async fn dead_letters_malformed_tasks_and_events(world: &World) {
    let (transport, log) = (connect(world).await, Log::default());
    let bus = world.bus(&transport).await;
    let jobs = log.clone();
    let worker = world.worker().on(move |job: Job, _| {
        jobs.push(format!("job {}", job.number));
        async { Ok(()) }
    });
    let worker = worker.start(&transport).await.unwrap();
    let mut subscriptions = Vec::new();
    for (name, subscription) in [
        ("billing", Subscription::durable("billing", "orders").unordered()),
        ("ledger", Subscription::durable("ledger", "orders").ordered_by_key(1)),
        ("watch", Subscription::ephemeral("watch")),
    ] {
        let events = log.clone();
        let subscription = subscription.key_failure(KeyFailure::SkipAhead);
        let subscription = subscription.on(move |event: Created, _| {
            events.push(format!("{name} {}", event.order));
            async { Ok(()) }
        });
        subscriptions.push(bus.subscribe(subscription).await.unwrap());
    }
    let events = Address::exchange("event_bus", "order.created");
    publish(&*transport, events.clone(), malformed(r#"{"data":{"order":1}}"#)).await;
    publish(&*transport, events, Message::new(r#"{"data":{"order":2}}"#)).await;
    let job = malformed(r#"{"type":"job","params":{"number":1}}"#);
    publish(&*transport, Address::queue("job"), job).await;
    for queue in ["job", "billing.orders", "ledger.orders.partition.0", "watch"] {
        assert_dead_lettered(&*transport, queue).await;
    }
    assert_eq!(worker.stats().retried, 0);
    for subscription in subscriptions {
        subscription.stop(SECOND).await;
    }
    assert_eq!(sorted(log.items()), ["billing 2", "ledger 2", "watch 2"]);
}

async fn rejects_and_dead_letters_a_malformed_request(world: &World) {
    let transport = connect(world).await;
    let server = RpcServer::new("math")
        .method_named("double", |number: u32, _| async move { Ok(number * 2) });
    let _server = server.start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::classic("replies")).await;
    let request = malformed(r#"{"method":"double","params":2}"#)
        .with_reply_to("replies")
        .with_correlation_id("7");
    publish(&*transport, Address::queue("rpc_math"), request).await;
    let reply = in_time(take(&*transport, "replies")).await;
    assert_eq!(reply.correlation_id.as_deref(), Some("7"));
    let body: Value = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!((&body["status"], &body["code"]), (&"error".into(), &"MALFORMED".into()));
    assert_dead_lettered(&*transport, "rpc_math").await;
}

async fn ignores_a_malformed_reply(world: &World) {
    let transport = connect(world).await;
    declare_queue(&*transport, Queue::classic("rpc_math")).await;
    let mut requests = transport.consumer("rpc_math", ConsumerOptions::default()).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let call = client.call_async_named::<_, u32>("math", "double", &2, Default::default());
    let request = requests.recv().await.unwrap().unwrap();
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    for mut reply in [
        malformed(r#"{"status":"success","data":5}"#),
        Message::new(r#"{"status":"success","data":4}"#),
    ] {
        reply.correlation_id = request.message().correlation_id.clone();
        let address = Address::Queue(request.message().reply_to.clone().unwrap());
        publisher.publish(Envelope::new(address, reply)).await.unwrap();
    }
    request.ack();
    assert_eq!(call.await.unwrap(), 4);
}

async fn dead_letters_malformed_messages_instead_of_routing_them(world: &World) {
    let transport = connect(world).await;
    declare_queue(&*transport, Queue::classic("out")).await;
    let to = || Route::queue("out");
    let router = Router::new("inbox").rule(Rule::new("all", Condition::Always, [to()]));
    let splitter = Splitter::list("batches", Field::body("items"), to());
    let aggregator = Aggregator::new("parts", Completion::Count(1), to()).by(Field::Id);
    let _running = (
        router.start(&transport).await.unwrap(),
        splitter.start(&transport).await.unwrap(),
        aggregator.start(&transport).await.unwrap(),
    );
    for queue in ["inbox", "batches", "parts"] {
        let message = malformed(r#"{"items":[1]}"#).with_message_id("1");
        publish(&*transport, Address::queue(queue), message).await;
        assert_dead_lettered(&*transport, queue).await;
    }
    assert_eq!(ready(&*transport, "out").await, 0);
}

async fn ignores_malformed_config_values(world: &World) {
    let transport = connect(world).await;
    let config = Config::<u32>::builder("shop", "limit").start(&transport).await.unwrap();
    let value = |body, version| {
        Message::new(body)
            .with_type("config.value")
            .with_content_type("application/json")
            .with_message_id("1")
            .with_header(headers::CONFIG_VERSION, version)
    };
    let address = Address::exchange("config", "value.shop.limit");
    let malformed = value("1", 9).with_header(MALFORMED, REASON);
    publish(&*transport, address.clone(), malformed).await;
    publish(&*transport, address, value("2", 1)).await;
    assert_eq!(config.ready().await.unwrap().value, 2);
}

async fn a_malformed_retained_setting_is_rejected(world: &World) {
    let transport = connect(world).await;
    let publisher = ConfigPublisher::new(&transport, "shop", "limit").await.unwrap();
    publisher.publish(&7_u32).await.unwrap();
    let value = malformed("8").with_type("config.value").with_header(headers::CONFIG_VERSION, 2);
    publish(&*transport, Address::exchange("config", "value.shop.limit"), value).await;
    let config =
        Config::builder("shop", "limit").default_value(0_u32).start(&transport).await.unwrap();
    assert_eq!(config.current().unwrap().value, 7);
    assert!(config.rejection().unwrap().reason.contains(REASON));
    assert!(publisher.current().await.unwrap_err().to_string().contains(REASON));
}

async fn rejects_a_malformed_stream_offer(world: &World) {
    let transport = connect(world).await;
    let receiver = StreamReceiver::new("archive").on(|_, _| async { Ok(()) });
    let _receiver = receiver.start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::classic("replies")).await;
    let offer = malformed(r#"{"chunk_size":4}"#)
        .with_type("stream.open")
        .with_content_type("application/json")
        .with_correlation_id("00000000-0000-0000-0000-000000000007")
        .with_reply_to("replies");
    publish(&*transport, Address::queue("stream_archive"), offer).await;
    let answer = in_time(take(&*transport, "replies")).await;
    assert_eq!(answer.message_type.as_deref(), Some("stream.fail"));
    assert!(String::from_utf8_lossy(&answer.body).contains(REASON));
}

async fn does_not_redrive_malformed_dead_letters(world: &World) {
    let transport = connect(world).await;
    // Submitting a task declares the queues.
    world.submit(&transport, [1]).await;
    // As the broker dead-letters an expired message.
    let expired = malformed("x").with_header(headers::ORIGIN_QUEUE, "job");
    publish(&*transport, Address::queue("dead_letter_job"), expired).await;
    let dead_letters = world.dead_letters(&transport, "job");
    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    let report = report.unwrap();
    assert_eq!((report.done, report.failed), (0, 1));
    assert!(report.failure.unwrap().to_string().contains(REASON));
    assert_eq!(dead_letters.count().await.unwrap(), 1);
}
