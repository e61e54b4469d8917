use postrider_core::{
    Capability::QueueCounts,
    ConsumerOptions, ErrorKind, Message, Queue, Topology,
    browse::{Browsed, Browser, MAX_PAGE_BYTES, Place},
};

use super::{Behaviour, Need, all_needing, support::numbers};
use crate::{TestContext, context::expect_error};

const BROWSING: &[Need] = &[Need::Topology, Need::Browsing];

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(reads_ready_messages_in_order_without_delivering_them, BROWSING),
        Behaviour::new(limits_a_page_by_bytes, BROWSING),
        Behaviour::new(deletes_only_the_given_ready_messages, BROWSING),
        Behaviour::new(spares_the_messages_of_a_new_queue_with_the_same_name, BROWSING),
        Behaviour::new(reservation_excludes_consumers_and_receives_nothing, BROWSING),
    ];
    all_needing(&[QueueCounts], behaviours)
}

fn browser(ctx: &TestContext) -> &dyn Browser {
    ctx.transport().browser().expect("a transport with the capability has a browser")
}

/// Reads the whole queue in pages of two.
async fn browse(ctx: &TestContext, queue: &str) -> Vec<Browsed> {
    let mut all = Vec::<Browsed>::new();
    loop {
        let after = all.last().map_or(Place::START, |it| it.place);
        let page = browser(ctx).page(queue, after, 2).await.expect("a page");
        if page.is_empty() {
            return all;
        }
        assert!(page.len() <= 2 && all.len() < 100, "{page:?}");
        all.extend(page);
    }
}

fn bodies(messages: &[Browsed]) -> Vec<String> {
    messages.iter().map(|it| String::from_utf8_lossy(&it.envelope.message.body).into()).collect()
}

/// Publishes five numbers. The first two have returned from a consumer, so brokers store them differently.
async fn fill(ctx: &TestContext, queue: &str) {
    ctx.publish(queue, numbers(0..5)).await;
    let mut reader = ctx.consume(queue, 2).await;
    let held = reader.take(2).await;
    assert_eq!(bodies(&browse(ctx, queue).await), numbers(2..5));
    drop(reader);
    ctx.wait_for_consumers(queue, 0).await;
    for delivery in held {
        delivery.release();
    }
    ctx.wait_for_ready(queue, 5).await;
}

async fn reads_ready_messages_in_order_without_delivering_them(ctx: TestContext) {
    for queue in ctx.quorum_and_classic().await {
        fill(&ctx, &queue).await;
        let urgent = Message::new("urgent").with_priority(9).with_header("tenant", "north");
        ctx.publish_message(&queue, urgent).await;
        let browsed = browse(&ctx, &queue).await;
        assert_eq!(browsed.len(), 6);
        let deliveries = ctx.consume(&queue, 6).await.take(6).await;
        for ((browsed, body), delivery) in browsed.iter().zip(bodies(&browsed)).zip(deliveries) {
            assert_eq!(browsed.envelope, *delivery.envelope(), "'{queue}'");
            assert_eq!(delivery.info().redelivered, body == "0" || body == "1", "{body}");
            delivery.ack();
        }
    }
    let missing = browser(&ctx).page(&ctx.name("missing"), Place::START, 1).await;
    expect_error(missing, &[ErrorKind::NotFound], "browsing a missing queue");
}

async fn limits_a_page_by_bytes(ctx: TestContext) {
    let queue = ctx.queue("large").await;
    let sizes = [MAX_PAGE_BYTES + 1, MAX_PAGE_BYTES / 2, MAX_PAGE_BYTES / 2, 1];
    ctx.publish(&queue, sizes.map(|size| vec![7; size])).await;
    let mut after = Place::START;
    for expected in [1, 2, 1, 0] {
        let page = browser(&ctx).page(&queue, after, 100).await.expect("a page");
        assert_eq!(page.len(), expected);
        after = page.last().map_or(after, |it| it.place);
    }
}

async fn deletes_only_the_given_ready_messages(ctx: TestContext) {
    for queue in ctx.quorum_and_classic().await {
        fill(&ctx, &queue).await;
        let all = browse(&ctx, &queue).await;
        for expected in [2, 0] {
            let deleted = browser(&ctx).delete(&queue, &[all[1].place, all[3].place]).await;
            assert_eq!(deleted.expect("deleted"), expected);
        }
        assert_eq!(ctx.queue_info(&queue).await.ready, 3);
        let mut reader = ctx.consume(&queue, 1).await;
        let held = reader.next().await;
        assert_eq!(browser(&ctx).delete(&queue, &[all[0].place]).await.expect("no error"), 0);
        held.release();
        assert_eq!(reader.bodies(3).await, ["0", "2", "4"]);
    }
}

async fn spares_the_messages_of_a_new_queue_with_the_same_name(ctx: TestContext) {
    let queue = ctx.queue("replaced").await;
    ctx.publish(&queue, ["old"]).await;
    let old = browse(&ctx, &queue).await[0].place;
    let topology = Topology::new().queue(Queue::durable(queue.clone()));
    ctx.transport().remove(&topology).await.expect("deleted");
    ctx.declare(topology).await;
    ctx.publish(&queue, ["new"]).await;
    assert_eq!(browser(&ctx).delete(&queue, &[old]).await.expect("no error"), 0);
    ctx.assert_messages(&queue, &["new"]).await;
}

async fn reservation_excludes_consumers_and_receives_nothing(ctx: TestContext) {
    let (queue, other) = (ctx.queue("reserved").await, ctx.connect().await.transport);
    let reserve = async || other.browser().expect("a browser").reserve(&queue).await;
    let reservation = browser(&ctx).reserve(&queue).await.expect("reserved");
    ctx.publish(&queue, ["stays"]).await;
    expect_error(reserve().await, &[ErrorKind::Locked], "a second reservation");
    let consumer = other.consumer(&queue, ConsumerOptions::default()).await;
    expect_error(consumer, &[ErrorKind::Locked], "consuming a reserved queue");
    assert_eq!(bodies(&browse(&ctx, &queue).await), ["stays"]);

    drop(reservation);
    ctx.wait_for_consumers(&queue, 0).await;
    let mut reader = ctx.consume(&queue, 1).await;
    assert!(!reader.next().await.info().redelivered);
    expect_error(reserve().await, &[ErrorKind::Locked], "reserving a queue with a consumer");
}
