use postrider_core::{DeadLetter, ErrorKind, Overflow, Queue, Transport, Verdict};
use postrider_testkit::{nats::Server, wait::eventually_async};
use postrider_transport_nats::Nats;

use crate::support::{
    SECOND, account, consume, event, is_refused, limit_stream, next, publish, reports, start,
    stream_config, take, to, topology, verdict,
};

fn with_dead_letters(name: &'static str) -> Queue {
    Queue::durable(name).with_dead_letter(DeadLetter::to("").with_routing_key("dead"))
}

#[tokio::test]
async fn the_largest_message_can_be_retried_and_dead_lettered() {
    let (_server, transport) = start("", &[with_dead_letters("q"), Queue::durable("dead")]).await;
    let mut largest = to("q", vec![7; transport.capabilities().max_message_size.unwrap() as usize]);
    largest.message.headers.set("padding", "x".repeat(4_100));
    assert!(
        matches!(verdict(&transport, largest.clone()).await, Verdict::TooLarge(why) if why.contains("max_payload"))
    );
    largest.message.headers.set("padding", "x".repeat(4_080));
    publish(&transport, largest.clone()).await;
    let mut consumer = consume(&transport, "q").await;
    next(&mut consumer).await.retry(SECOND / 10);
    next(&mut consumer).await.reject("why".repeat(10_000));
    assert_eq!(take(&mut consume(&transport, "dead").await).await, largest.message.body);
}

#[tokio::test]
async fn a_full_stream_rejects_messages_and_keeps_the_accepted_ones() {
    let (server, transport) = start("", &[Queue::durable("full"), Queue::durable("other")]).await;
    limit_stream(&server, "postrider_queue_full", 1).await;
    publish(&transport, event("full", "first")).await;
    let refusal = Verdict::Rejected("maximum messages exceeded in postrider_queue_full".into());
    assert_eq!(verdict(&transport, event("full", "refused")).await, refusal);
    publish(&transport, event("all", "delayed").after(SECOND / 10)).await;
    assert_eq!(take(&mut consume(&transport, "other").await).await, "delayed");
    reports(&transport, "messages wait for the queue 'full'").await;

    let mut full = consume(&transport, "full").await;
    assert_eq!([take(&mut full).await, take(&mut full).await], ["first", "delayed"]);
    assert_eq!(transport.queue_info("other").await.unwrap().unwrap().ready, 0);
}

#[tokio::test]
async fn a_dead_letter_waits_for_room() {
    let dead = Queue::durable("dead").with_max_length(1).with_overflow(Overflow::RejectPublish);
    let (_server, transport) =
        start("", &[with_dead_letters("q").with_delivery_limit(0), dead]).await;
    publish(&transport, to("dead", "first")).await;
    publish(&transport, to("q", "second")).await;
    let mut consumer = consume(&transport, "q").await;
    next(&mut consumer).await.retry(SECOND);
    reports(&transport, "dead letters stay in 'q'").await;
    let mut dead = consume(&transport, "dead").await;
    assert_eq!([take(&mut dead).await, take(&mut dead).await], ["first", "second"]);
}

#[tokio::test]
async fn a_rejected_message_is_not_delivered_again_while_its_dead_letter_waits() {
    let dead = Queue::durable("dead").with_max_length(1).with_overflow(Overflow::RejectPublish);
    let (_server, transport) = start("", &[with_dead_letters("q"), dead]).await;
    publish(&transport, to("dead", "first")).await;
    publish(&transport, to("q", "second")).await;
    let mut consumer = consume(&transport, "q").await;
    next(&mut consumer).await.reject("invalid");
    reports(&transport, "dead letters stay in 'q'").await;
    drop(consumer);

    let (mut other, mut dead) = (consume(&transport, "q").await, consume(&transport, "dead").await);
    assert_eq!(take(&mut dead).await, "first");
    let letter = tokio::select! {
        letter = next(&mut dead) => letter,
        again = next(&mut other) => panic!("delivered again: {again:?}"),
    };
    let reason = letter.message().headers.get("postrider-reason").and_then(|it| it.as_text());
    assert_eq!((&*letter.message().body, reason), (&b"second"[..], Some("invalid")));
}

#[tokio::test]
async fn a_large_limit_reserves_storage_only_when_its_queue_grows() {
    let queues = ["a", "b", "c"].map(|it| Queue::durable(it).with_max_length_bytes(256 << 20));
    let (server, transport) = start("jetstream { max_file_store: 400MB }", &queues).await;
    for _ in 0..20 {
        publish(&transport, to("b", vec![0; 1_000_000])).await;
    }
    eventually_async(
        async || stream_config(&server, "postrider_queue_b").await,
        |it| it["max_bytes"] == 256 << 20,
    )
    .await;
}

#[tokio::test]
async fn works_below_the_limits_of_the_server_for_consumers() {
    let config = "jetstream { limits { max_ack_pending: 100, max_request_batch: 3 } }";
    let (_server, transport) = start(config, &[Queue::durable("q")]).await;
    publish(&transport, to("q", "x").after(SECOND / 10)).await;
    assert_eq!(take(&mut consume(&transport, "q").await).await, "x");
}

#[tokio::test]
async fn an_account_that_requires_limits_keeps_all_delayed_messages() {
    let (server, _default) =
        start(&account("jetstream { max_bytes_required: true }"), &[Queue::durable("q")]).await;
    let transport = Nats::connect(&format!("{}/small?max_bytes=1MB", server.url())).await.unwrap();
    transport.declare(&topology(&[Queue::durable("q")])).await.unwrap();
    let (began, mut accepted) = (transport.env().now(), Vec::new());
    for number in 0..20 {
        match verdict(&transport, to("q", vec![number; 200_000]).after(4 * SECOND)).await {
            Verdict::Accepted => accepted.push(number),
            Verdict::Rejected(why) if why.contains("maximum bytes") => break,
            other => panic!("{other:?}"),
        }
    }
    assert!((5..20).contains(&accepted.len()), "{accepted:?}");
    let mut consumer = consume(&transport, "q").await;
    while !accepted.is_empty() {
        let delivery = next(&mut consumer).await;
        assert!(
            transport.env().now() >= began + 4 * SECOND && delivery.message().headers.is_empty()
        );
        accepted.retain(|it| *it != delivery.message().body[0]);
        delivery.ack();
    }
}

#[tokio::test]
async fn an_error_about_a_limit_names_the_setting_that_helps() {
    let server =
        Server::start(&account("jetstream { max_file: 50MB, disk_max_stream_bytes: 70MB }")).await;
    for (rest, setting) in [
        ("a?replicas=3", "`replicas=1`"),
        ("b?max_bytes=80MB", "lower `max_bytes`"),
        ("c?max_bytes=60MB", "`max_file`"),
    ] {
        is_refused(&format!("{}/{rest}", server.url()), ErrorKind::Rejected, setting).await;
    }
}
