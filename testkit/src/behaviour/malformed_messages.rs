//! Malformed messages of other clients are delivered with
//! [`DeliveryInfo::malformed`](postrider_core::DeliveryInfo::malformed) set. They do not affect
//! other messages, the consumer or the connection.

use std::io;

use postrider_core::{Capability::QueueCounts, Delivery};

use super::{Behaviour, all_needing, need::MALFORMED_MESSAGES};
use crate::{
    TestContext,
    context::{assert_never_lost, text},
    raw::{Property, RawMessage, field, long_string, nested_field},
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(delivers_message_id_that_is_not_utf8, MALFORMED_MESSAGES),
        Behaviour::new(delivers_correlation_id_that_is_not_utf8, MALFORMED_MESSAGES),
        Behaviour::new(delivers_type_that_is_not_utf8, MALFORMED_MESSAGES),
        Behaviour::new(delivers_content_type_that_is_not_utf8, MALFORMED_MESSAGES),
        Behaviour::new(delivers_header_name_that_is_not_utf8, MALFORMED_MESSAGES),
        Behaviour::new(delivers_headers_nested_70_levels_deep, MALFORMED_MESSAGES),
        // A stack overflow in the following ones aborts the process.
        Behaviour::new(delivers_headers_nested_2000_levels_deep, MALFORMED_MESSAGES),
        Behaviour::new(delivers_value_body_that_nests_in_its_first_frame, MALFORMED_MESSAGES),
        Behaviour::new(delivers_value_body_that_nests_after_its_first_frame, MALFORMED_MESSAGES),
    ];
    all_needing(&[QueueCounts], behaviours)
}

/// `café` in Latin-1.
pub(super) const NOT_UTF8: &[u8] = b"caf\xe9";

async fn delivers_message_id_that_is_not_utf8(ctx: TestContext) {
    delivers_text_that_is_not_utf8(ctx, Property::MessageId).await;
}

async fn delivers_correlation_id_that_is_not_utf8(ctx: TestContext) {
    delivers_text_that_is_not_utf8(ctx, Property::CorrelationId).await;
}

async fn delivers_type_that_is_not_utf8(ctx: TestContext) {
    delivers_text_that_is_not_utf8(ctx, Property::Type).await;
}

async fn delivers_content_type_that_is_not_utf8(ctx: TestContext) {
    delivers_text_that_is_not_utf8(ctx, Property::ContentType).await;
}

async fn delivers_text_that_is_not_utf8(ctx: TestContext, property: Property) {
    delivers(ctx, RawMessage::new("malformed").with_text(property, NOT_UTF8)).await;
}

async fn delivers_header_name_that_is_not_utf8(ctx: TestContext) {
    let header = field(NOT_UTF8, b'S', long_string("latte"));
    delivers(ctx, RawMessage::new("malformed").with_headers(header)).await;
}

async fn delivers_headers_nested_70_levels_deep(ctx: TestContext) {
    delivers_nested_headers(ctx, 70).await;
}

async fn delivers_headers_nested_2000_levels_deep(ctx: TestContext) {
    delivers_nested_headers(ctx, 2_000).await;
}

async fn delivers_nested_headers(ctx: TestContext, levels: usize) {
    // AMQP 1.0 delivers headers that begin with `x-` as annotations.
    let header = nested_field("x-nested", levels, b"t\x01");
    delivers(ctx, RawMessage::new("malformed").with_headers(header)).await;
}

async fn delivers(ctx: TestContext, message: RawMessage) {
    let mut sender = ctx.raw_amqp091().await;
    let send = async |queue: &str| sender.publish(queue, &message).await;
    does_not_affect_others(&ctx, send, |delivery| delivery.info().malformed.is_some()).await;
}

/// The section `amqp-value`: part 3, section 3.2.8 of AMQP 1.0.
const VALUE: [u8; 3] = [0x00, 0x53, 0x77];

/// Encodes the beginning of a list of `items` values with a total size of `bytes`.
fn list(items: u32, bytes: usize) -> Vec<u8> {
    [&[0xd0][..], &(bytes as u32 + 4).to_be_bytes(), &items.to_be_bytes()].concat()
}

/// Each list declares an end before its only item, which is the next list.
async fn delivers_value_body_that_nests_in_its_first_frame(ctx: TestContext) {
    let nested = [&[0xc0, 0x01, 0x01].repeat(40_000)[..], &[0x45]].concat();
    delivers_payload(ctx, [&VALUE[..], &list(1, nested.len()), &nested].concat()).await;
}

/// A list of a binary that fills the first frame, and of nested lists.
async fn delivers_value_body_that_nests_after_its_first_frame(ctx: TestContext) {
    const LEVELS: usize = 20_000;
    // Each level takes 9 bytes, the innermost value one.
    let nested: Vec<u8> = (0..LEVELS).rev().flat_map(|below| list(1, below * 9 + 1)).collect();
    let binary = [&[0xb0][..], &long_string(vec![0; 1 << 20])].concat();
    let items = [binary, nested, vec![0x45]].concat();
    delivers_payload(ctx, [&VALUE[..], &list(2, items.len()), &items].concat()).await;
}

/// The body may also be the encoded value or section.
async fn delivers_payload(ctx: TestContext, payload: Vec<u8>) {
    let send = async |queue: &str| ctx.raw_amqp10(queue).await.send(&payload).await;
    let is_expected = |delivery: &Delivery| {
        let body = &delivery.message().body;
        delivery.info().malformed.is_some() || *body == payload || *body == payload[VALUE.len()..]
    };
    does_not_affect_others(&ctx, send, is_expected).await;
}

async fn does_not_affect_others(
    ctx: &TestContext,
    mut send: impl AsyncFnMut(&str) -> io::Result<()>,
    is_expected: impl Fn(&Delivery) -> bool,
) {
    for queue in ctx.quorum_and_classic().await {
        let victim = ctx.connect().await;
        let events = victim.transport.events();
        let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
        ctx.publish(&queue, ["before"]).await;
        send(&queue).await.expect("stored");
        ctx.publish(&queue, ["after"]).await;
        // Acked at the end, so that a lost connection would redeliver all.
        let [before, malformed, after] = <[_; 3]>::try_from(reader.take(3).await).expect("three");
        for (delivery, body) in [(&before, "before"), (&after, "after")] {
            let info = delivery.info();
            assert_eq!((text(delivery), info.attempt), (body.to_owned(), 1), "'{queue}'");
            assert_eq!(info.malformed, None);
        }
        assert!(is_expected(&malformed), "not marked as malformed: {:?}", malformed.info());
        for delivery in [before, malformed, after] {
            delivery.ack();
        }
        ctx.publish(&queue, ["later"]).await;
        assert_eq!(reader.bodies(1).await, ["later"]);
        assert_never_lost(events);
        drop(reader);
        ctx.wait_for_ready(&queue, 0).await;
    }
}
