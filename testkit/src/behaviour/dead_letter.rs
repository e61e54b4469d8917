use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{
    Address, Binding,
    Capability::{DeadLettering, QueueCounts},
    DeadLetter, Delivery, Envelope, Exchange, HeaderValue, Message, Queue, Topology,
};
use tokio::time;

use super::{Behaviour, Need, all_needing, need::TOPOLOGY, support::dead_letters_to};
use crate::{TestContext, context::text};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(dead_letters_rejected_messages, TOPOLOGY).needing(&[QueueCounts]),
        Behaviour::new(dead_letter_has_reject_reason, &[Need::Topology, Need::RejectReason]),
        Behaviour::new(dead_letter_keeps_body_and_properties, TOPOLOGY),
        Behaviour::new(dead_letter_keeps_routing_key, TOPOLOGY),
        Behaviour::new(dead_letter_uses_routing_key_of_queue, TOPOLOGY),
        Behaviour::new(dead_letter_exchange_routes_to_all_bound_queues, TOPOLOGY),
        Behaviour::new(lists_latest_death_first, TOPOLOGY),
        Behaviour::new(counts_repeated_deaths, TOPOLOGY),
        Behaviour::new(drops_expired_message_in_dead_letter_cycle, TOPOLOGY)
            .needing(&[QueueCounts]),
        Behaviour::new(drops_rejected_message_in_dead_letter_cycle, TOPOLOGY)
            .needing(&[QueueCounts]),
        Behaviour::new(drops_message_if_dead_letter_exchange_is_missing, TOPOLOGY)
            .needing(&[QueueCounts]),
    ];
    all_needing(&[DeadLettering], behaviours)
}

#[derive(Debug)]
struct Death {
    queue: String,
    reason: String,
    count: i64,
    exchange: String,
    keys: Vec<String>,
    time: DateTime<Utc>,
}

impl Death {
    fn parse(entry: &HeaderValue) -> Option<Self> {
        let fields = entry.as_map()?;
        let text = |name: &str| fields.get(name)?.as_text().map(ToOwned::to_owned);
        let HeaderValue::Timestamp(time) = fields.get("time")? else { return None };
        Some(Self {
            queue: text("queue")?,
            reason: text("reason")?,
            count: fields.get("count")?.as_int()?,
            exchange: text("exchange")?,
            keys: fields
                .get("routing-keys")?
                .as_list()?
                .iter()
                .filter_map(|key| key.as_text().map(ToOwned::to_owned))
                .collect(),
            time: *time,
        })
    }
}

/// Returns the latest first.
fn deaths(message: &Message) -> Vec<Death> {
    let entries = message.headers.get("x-death").and_then(HeaderValue::as_list);
    let entries = entries.unwrap_or_else(|| panic!("no list in x-death: {message:?}"));
    let parse = |entry| Death::parse(entry).unwrap_or_else(|| panic!("invalid: {entry:?}"));
    entries.iter().map(parse).collect()
}

fn header<'a>(message: &'a Message, name: &str) -> &'a str {
    let value = message.headers.get(name).and_then(HeaderValue::as_text);
    value.unwrap_or_else(|| panic!("no text in '{name}': {message:?}"))
}

/// Checks that a message was dead-lettered once, and that all headers agree.
pub(super) fn assert_dead_letter(delivery: &Delivery, queue: &str, reason: &str) {
    let message = delivery.message();
    let deaths = deaths(message);
    assert_eq!(deaths.len(), 1, "{deaths:?}");
    let death = &deaths[0];
    assert_eq!((&*death.queue, &*death.reason, death.count), (queue, reason, 1), "{death:?}");
    for which in ["first", "last"] {
        let value = |field: &str| header(message, &format!("x-{which}-death-{field}"));
        let values = (value("queue"), value("reason"), value("exchange"));
        assert_eq!(values, (queue, reason, &*death.exchange), "x-{which}-death");
    }
}

fn classic_with_dead_letters(ctx: &TestContext, base: &str, dead: &str) -> Queue {
    Queue::classic(ctx.name(base)).with_dead_letter(dead_letters_to(dead))
}

async fn reject_next(ctx: &TestContext, queue: &str) {
    ctx.consume(queue, 1).await.next().await.reject("bad");
}

async fn dead_letters_rejected_messages(ctx: TestContext) {
    let exchange = ctx.name("source");
    let dead = ctx.queue("dead").await;
    for queue in ctx.both_kinds() {
        let queue = queue.with_dead_letter(dead_letters_to(&dead));
        let queue = ctx.declare_queue(queue).await;
        ctx.declare_bound(Exchange::direct(exchange.clone()), &queue, &queue).await;
        // Timestamps in x-death are whole seconds.
        let tolerance = TimeDelta::seconds(2);
        let before = ctx.env().timestamp() - tolerance;
        let address = Address::exchange(exchange.clone(), queue.clone());
        ctx.publish_envelopes([Envelope::new(address, Message::new("bad"))]).await;
        reject_next(&ctx, &queue).await;
        let letter = ctx.consume(&dead, 1).await.next().await;
        assert_dead_letter(&letter, &queue, "rejected");
        let death = deaths(letter.message()).remove(0);
        assert_eq!((&death.exchange, &*death.keys), (&exchange, &[queue.clone()][..]));
        let after = ctx.env().timestamp() + tolerance;
        assert!(before <= death.time && death.time <= after, "{death:?}");
        let attempt = letter.info().attempt;
        let is_exact = ctx.capabilities().exact_attempts;
        assert!(attempt == 1 || !is_exact && attempt == 2, "attempt {attempt} in a new queue");
        letter.ack();
        ctx.wait_for_ready(&queue, 0).await;
    }
}

async fn dead_letter_has_reject_reason(ctx: TestContext) {
    let dead = ctx.queue("dead").await;
    let queue = Queue::durable(ctx.name("reasons")).with_dead_letter(dead_letters_to(&dead));
    let queue = ctx.declare_queue(queue).await;
    ctx.publish(&queue, ["bad"]).await;
    let reason = "invalid order: line 1, column 7";
    ctx.consume(&queue, 1).await.next().await.reject(reason);
    let letter = ctx.consume(&dead, 1).await.next().await;
    assert_eq!(header(letter.message(), "postrider-reason"), reason);
    letter.ack();
}

async fn dead_letter_keeps_body_and_properties(ctx: TestContext) {
    let dead = ctx.classic("dead").await;
    let queue = classic_with_dead_letters(&ctx, "keeps", &dead);
    let queue = ctx.declare_queue(queue).await;
    let sent = Message::new("body")
        .with_message_id("id-1")
        .with_correlation_id("c-1")
        .with_content_type("text/plain")
        .with_type("order.created")
        .with_header("tenant", "north")
        .with_header("retries", 3);
    ctx.publish_message(&queue, sent.clone()).await;
    reject_next(&ctx, &queue).await;
    let letter = ctx.consume(&dead, 1).await.next().await;
    let received = letter.message();
    assert_eq!(received.body, sent.body);
    assert_eq!(received.message_id, sent.message_id);
    assert_eq!(received.correlation_id, sent.correlation_id);
    assert_eq!(received.content_type, sent.content_type);
    assert_eq!(received.message_type, sent.message_type);
    for (name, value) in sent.headers.iter() {
        assert_eq!(received.headers.get(name), Some(value), "header '{name}'");
    }
    letter.ack();
}

async fn dead_letter_keeps_routing_key(ctx: TestContext) {
    let (exchange, dead) = (ctx.name("dead-letters"), ctx.classic("dead").await);
    let queue = Queue::classic(ctx.name("own")).with_dead_letter(DeadLetter::to(exchange.clone()));
    let name = queue.name.to_string();
    ctx.declare(
        Topology::new()
            .exchange(Exchange::direct(exchange.clone()))
            .queue(queue)
            .bind(Binding::queue(exchange.clone(), dead.clone(), name.clone())),
    )
    .await;
    ctx.publish(&name, ["bad"]).await;
    reject_next(&ctx, &name).await;
    let letter = ctx.consume(&dead, 1).await.next().await;
    assert_eq!(*letter.address(), Address::exchange(exchange, name));
    letter.ack();
}

async fn dead_letter_uses_routing_key_of_queue(ctx: TestContext) {
    let (exchange, dead) = (ctx.name("dead-letters"), ctx.classic("dead").await);
    let letters = DeadLetter::to(exchange.clone()).with_routing_key("dead.orders");
    let queue = Queue::classic(ctx.name("orders")).with_dead_letter(letters);
    let name = queue.name.to_string();
    ctx.declare(
        Topology::new()
            .exchange(Exchange::topic(exchange.clone()))
            .queue(queue)
            .bind(Binding::queue(exchange.clone(), dead.clone(), "dead.*")),
    )
    .await;
    ctx.publish(&name, ["bad"]).await;
    reject_next(&ctx, &name).await;
    let letter = ctx.consume(&dead, 1).await.next().await;
    assert_eq!(*letter.address(), Address::exchange(exchange, "dead.orders"));
    assert_eq!(deaths(letter.message())[0].keys, [name], "the original key");
    letter.ack();
}

async fn dead_letter_exchange_routes_to_all_bound_queues(ctx: TestContext) {
    let exchange = ctx.name("dead-letters");
    let dead = [ctx.classic("dead-1").await, ctx.classic("dead-2").await];
    let queue =
        Queue::classic(ctx.name("fanout")).with_dead_letter(DeadLetter::to(exchange.clone()));
    let name = queue.name.to_string();
    let mut topology = Topology::new().exchange(Exchange::fanout(exchange.clone())).queue(queue);
    for queue in &dead {
        topology = topology.bind(Binding::queue(exchange.clone(), queue.clone(), ""));
    }
    ctx.declare(topology).await;
    ctx.publish(&name, ["bad"]).await;
    reject_next(&ctx, &name).await;
    for queue in &dead {
        let letter = ctx.consume(queue, 1).await.next().await;
        assert_dead_letter(&letter, &name, "rejected");
        letter.ack();
    }
}

async fn lists_latest_death_first(ctx: TestContext) {
    let last = ctx.classic("last").await;
    let second = classic_with_dead_letters(&ctx, "second", &last);
    let second = ctx.declare_queue(second).await;
    let first = classic_with_dead_letters(&ctx, "first", &second)
        .with_message_ttl(Duration::from_millis(100));
    let first = ctx.declare_queue(first).await;
    ctx.publish(&first, ["twice"]).await;
    reject_next(&ctx, &second).await;
    let letter = ctx.consume(&last, 1).await.next().await;
    let message = letter.message();
    let deaths = deaths(message);
    let deaths: Vec<_> = deaths.iter().map(|d| (&*d.queue, &*d.reason, d.count)).collect();
    assert_eq!(deaths, [(&*second, "rejected", 1), (&*first, "expired", 1)]);
    assert_eq!(header(message, "x-first-death-queue"), first);
    assert_eq!(header(message, "x-first-death-reason"), "expired");
    assert_eq!(header(message, "x-last-death-queue"), second);
    assert_eq!(header(message, "x-last-death-reason"), "rejected");
    letter.ack();
}

async fn counts_repeated_deaths(ctx: TestContext) {
    let work = ctx.name("work");
    let wait =
        classic_with_dead_letters(&ctx, "wait", &work).with_message_ttl(Duration::from_millis(100));
    let wait = ctx.declare_queue(wait).await;
    let work = ctx.declare_queue(classic_with_dead_letters(&ctx, "work", &wait)).await;
    ctx.publish(&work, ["again"]).await;
    let mut reader = ctx.consume(&work, 1).await;
    reader.next().await.reject("again");
    for round in 1..=2 {
        let delivery = reader.next().await;
        let deaths = deaths(delivery.message());
        let mut counts: Vec<_> = deaths.iter().map(|d| (&*d.reason, d.count)).collect();
        counts.sort_unstable();
        assert_eq!(counts, [("expired", round), ("rejected", round)], "{deaths:?}");
        if round == 2 {
            delivery.ack();
        } else {
            delivery.reject("again");
        }
    }
}

const CYCLE_TTL: Duration = Duration::from_millis(100);

/// Checks that no message circulates among `queues`.
async fn stay_empty(ctx: &TestContext, queues: &[&String]) {
    time::sleep(CYCLE_TTL * 3 + ctx.timing_tolerance()).await;
    for _ in 0..20 {
        for queue in queues {
            assert_eq!(ctx.queue_info(queue).await.ready, 0, "'{queue}'");
        }
        time::sleep(Duration::from_millis(17)).await;
    }
}

async fn drops_expired_message_in_dead_letter_cycle(ctx: TestContext) {
    let (one, other) = (ctx.name("one"), ctx.name("other"));
    for (base, next) in [("one", &other), ("other", &one)] {
        let queue = classic_with_dead_letters(&ctx, base, next);
        ctx.declare_queue(queue.with_message_ttl(CYCLE_TTL)).await;
    }
    ctx.publish(&one, ["round"]).await;
    stay_empty(&ctx, &[&one, &other]).await;
}

/// The cycle itself contains no reject.
async fn drops_rejected_message_in_dead_letter_cycle(ctx: TestContext) {
    let cycle = ctx.name("cycle");
    let work = ctx.declare_queue(classic_with_dead_letters(&ctx, "work", &cycle)).await;
    let queue = classic_with_dead_letters(&ctx, "cycle", &cycle);
    ctx.declare_queue(queue.with_message_ttl(CYCLE_TTL)).await;
    ctx.publish(&work, ["rejected"]).await;
    reject_next(&ctx, &work).await;
    ctx.wait_for_ready(&work, 0).await;
    stay_empty(&ctx, &[&cycle]).await;
}

async fn drops_message_if_dead_letter_exchange_is_missing(ctx: TestContext) {
    let letters = DeadLetter::to(ctx.name("missing"));
    let queue = Queue::classic(ctx.name("source")).with_dead_letter(letters);
    let queue = ctx.declare_queue(queue).await;
    ctx.publish(&queue, ["bad", "good"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    reader.next().await.reject("bad");
    let good = reader.next().await;
    assert_eq!(text(&good), "good");
    good.ack();
    drop(reader);
    ctx.wait_for_ready(&queue, 0).await;
}
