use std::{sync::Arc, time::Duration};

use postrider_core::{
    Address,
    Capability::{QueueCounts, TemporaryQueues},
    Delivery, Envelope, ErrorKind, Message, Publisher, PublisherExt, Replies, ReplyMode,
    ReplyOptions, Transport, Verdict,
};
use tokio::time;

use super::{
    Behaviour, Need, all_needing,
    need::{CONNECTION_LOSS, NETWORK, TOPOLOGY},
    support::{numbers, publisher_on},
};
use crate::{
    TestContext,
    context::{expect_error, text},
};

/// From the most widely supported to the lightest mode.
const MODES: &[ReplyMode] =
    &[ReplyMode::ExclusiveQueue, ReplyMode::TemporaryQueue, ReplyMode::Direct];

pub(super) fn behaviours() -> Vec<Behaviour> {
    const DIRECT: &[Need] = &[Need::Topology, Need::DirectReplies];
    let behaviours = vec![
        Behaviour::new(receives_replies_of_any_connection, TOPOLOGY),
        Behaviour::new(rejects_unsupported_reply_modes_and_zero_prefetch, TOPOLOGY),
        Behaviour::new(buffers_replies_up_to_prefetch, TOPOLOGY),
        Behaviour::new(receives_automatically_acknowledged_replies_past_prefetch, TOPOLOGY),
        Behaviour::new(
            receives_replies_at_current_address_after_connection_losses,
            CONNECTION_LOSS,
        ),
        Behaviour::new(returns_reply_address_when_replies_can_be_routed, NETWORK),
        Behaviour::new(detects_closed_requester, TOPOLOGY).needing(&[QueueCounts]),
        Behaviour::new(close_waits_for_unacked_replies, TOPOLOGY),
        Behaviour::new(does_not_redeliver_direct_replies, DIRECT),
    ];
    all_needing(&[TemporaryQueues], behaviours)
}

fn supported_modes(ctx: &TestContext) -> &'static [ReplyMode] {
    let lightest = ctx.capabilities().reply_mode;
    let position = MODES.iter().position(|mode| *mode == lightest);
    &MODES[..=position.expect("a known mode")]
}

async fn replies(ctx: &TestContext, transport: &Arc<dyn Transport>, mode: ReplyMode) -> Replies {
    let options = ReplyOptions::new(ctx.name(&format!("replies-{mode:?}"))).with_mode(mode);
    let replies = transport.replies(options.with_prefetch(100)).await;
    replies.unwrap_or_else(|error| panic!("{mode:?}: {error}"))
}

async fn address(ctx: &TestContext, replies: &Replies) -> Arc<str> {
    ctx.wait_for("an address", replies.address().get()).await.expect("an address")
}

fn reply(to: &str, body: impl Into<String>) -> Envelope {
    let message = Message::new(body.into()).with_correlation_id("7").transient();
    Envelope::new(Address::queue(to.to_owned()), message)
}

async fn next(ctx: &TestContext, replies: &mut Replies) -> Delivery {
    ctx.wait_for("a reply", replies.recv()).await.expect("not ended").expect("a reply")
}

async fn round_trip(
    ctx: &TestContext,
    responder: &dyn Publisher,
    replies: &mut Replies,
    to: &str,
    body: &str,
) -> Delivery {
    responder.publish(reply(to, body)).await.expect("published");
    let delivery = next(ctx, replies).await;
    assert_eq!(text(&delivery), body);
    delivery
}

async fn responder(ctx: &TestContext) -> Arc<dyn Publisher> {
    publisher_on(&ctx.connect().await.transport).await
}

async fn receives_replies_of_any_connection(ctx: TestContext) {
    let publishers = [responder(&ctx).await, ctx.publisher().await];
    for mode in supported_modes(&ctx) {
        let mut replies = replies(&ctx, ctx.transport(), *mode).await;
        let to = address(&ctx, &replies).await;
        assert!(replies.address().is_current(&to));
        for publisher in &publishers {
            let delivery = round_trip(&ctx, &**publisher, &mut replies, &to, "reply").await;
            assert_eq!(delivery.message().correlation_id.as_deref(), Some("7"), "{mode:?}");
            let info = delivery.info();
            assert_eq!((info.attempt, info.redelivered, &*info.queue), (1, false, &*to));
            delivery.ack();
        }
    }
}

async fn rejects_unsupported_reply_modes_and_zero_prefetch(ctx: TestContext) {
    let supported = supported_modes(&ctx);
    for mode in MODES {
        let options = ReplyOptions::new(ctx.name("replies")).with_mode(*mode);
        let (options, kind) = match supported.contains(mode) {
            true => (options.with_prefetch(0), ErrorKind::Invalid),
            false => (options, ErrorKind::Unsupported),
        };
        expect_error(ctx.transport().replies(options).await, &[kind], &format!("{mode:?}"));
    }
}

async fn buffers_replies_up_to_prefetch(ctx: TestContext) {
    let responder = responder(&ctx).await;
    for mode in supported_modes(&ctx) {
        let mut replies = replies(&ctx, ctx.transport(), *mode).await;
        let to = address(&ctx, &replies).await;
        // Half of the prefetch is available at least when all replies are settled.
        for _ in 0..10 {
            for body in numbers(0..50) {
                responder.publish(reply(&to, body)).await.expect("published");
            }
            for body in numbers(0..50) {
                let delivery = next(&ctx, &mut replies).await;
                assert_eq!(text(&delivery), body, "{mode:?}");
                delivery.ack();
            }
        }
    }
}

async fn receives_automatically_acknowledged_replies_past_prefetch(ctx: TestContext) {
    let responder = responder(&ctx).await;
    // Direct replies are lost if the prefetch is used up.
    for mode in supported_modes(&ctx).iter().filter(|mode| **mode != ReplyMode::Direct) {
        for prefetch in [1, 2, 7] {
            let requesting = ctx.connect().await.transport;
            let options = ReplyOptions::new(ctx.name(&format!("replies-{mode:?}-{prefetch}")));
            let options = options.with_mode(*mode).with_prefetch(prefetch).auto_ack();
            let mut replies = requesting.replies(options).await.expect("replies");
            let to = address(&ctx, &replies).await;
            for body in numbers(0..30) {
                responder.publish(reply(&to, body)).await.expect("published");
            }
            for body in numbers(0..25) {
                let delivery = next(&ctx, &mut replies).await;
                assert_eq!(text(&delivery), body, "{mode:?}");
                delivery.ack();
            }
            drop(replies);
            ctx.wait_for("close", requesting.close(TestContext::TIMEOUT)).await.expect("closed");
        }
    }
}

async fn receives_replies_at_current_address_after_connection_losses(ctx: TestContext) {
    let responder = responder(&ctx).await;
    for mode in supported_modes(&ctx) {
        let connection = ctx.connect().await;
        let mut replies = replies(&ctx, &connection.transport, *mode).await;
        let mut to = address(&ctx, &replies).await;
        for epoch in 2..=4 {
            ctx.reconnect(&connection, epoch).await;
            let before = to;
            to = address(&ctx, &replies).await;
            if *mode == ReplyMode::ExclusiveQueue {
                assert_eq!(to, before);
            } else {
                assert_ne!(to, before, "{mode:?}");
                assert!(!replies.address().is_current(&before));
                let verdict = ctx.verdict_of(&*responder, reply(&before, "too late")).await;
                assert_undelivered(&verdict, *mode);
            }
            round_trip(&ctx, &*responder, &mut replies, &to, &epoch.to_string()).await.ack();
        }
    }
}

/// The responder is closer to the broker than the requester.
async fn returns_reply_address_when_replies_can_be_routed(ctx: TestContext) {
    let responder = responder(&ctx).await;
    let (proxy, requester) = ctx.connect_through_proxy(Duration::from_secs(30)).await;
    proxy.delay(Duration::from_millis(100));
    for mode in supported_modes(&ctx) {
        let mut replies = replies(&ctx, &requester.transport, *mode).await;
        let to = address(&ctx, &replies).await;
        round_trip(&ctx, &*responder, &mut replies, &to, "immediate").await.ack();
    }
}

/// Checks the verdict of a reply to a closed requester. RabbitMQ may accept and drop direct
/// replies.
fn assert_undelivered(verdict: &Verdict, mode: ReplyMode) {
    let is_expected = match verdict {
        Verdict::Unroutable | Verdict::Rejected(_) => true,
        Verdict::Accepted => mode == ReplyMode::Direct,
        Verdict::TooLarge(_) | Verdict::Unknown(_) => false,
    };
    assert!(is_expected, "{mode:?}: {verdict:?}");
}

async fn detects_closed_requester(ctx: TestContext) {
    let responding = ctx.connect().await.transport;
    for mode in supported_modes(&ctx) {
        let requesting = ctx.connect().await.transport;
        let dropped = replies(&ctx, &requesting, *mode).await;
        let to = address(&ctx, &dropped).await;
        let reply_address = dropped.address().clone();
        match responding.queue_info(&to).await {
            Ok(Some(info)) => assert_eq!(info.consumers, 1, "{mode:?}"),
            other => drop(expect_error(other, &[ErrorKind::Locked], "reading queue information")),
        }
        drop(dropped);
        is_closed(&ctx, &responding, &to, *mode).await;
        if *mode != ReplyMode::ExclusiveQueue {
            let address = ctx.wait_for("the end of the address", reply_address.get()).await;
            expect_error(address, &[ErrorKind::Closed], "a dropped address");
        }
        let closed = replies(&ctx, &requesting, *mode).await;
        let to = address(&ctx, &closed).await;
        requesting.close(Duration::from_secs(5)).await.expect("closed");
        is_closed(&ctx, &responding, &to, *mode).await;
    }
}

/// Waits until a responder can detect that the requester is closed.
async fn is_closed(ctx: &TestContext, responding: &Arc<dyn Transport>, to: &str, mode: ReplyMode) {
    ctx.eventually("the reply queue is deleted", async || match responding.queue_info(to).await {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let responder = publisher_on(responding).await;
    assert_undelivered(&ctx.verdict_of(&*responder, reply(to, "too late")).await, mode);
}

async fn close_waits_for_unacked_replies(ctx: TestContext) {
    let responder = responder(&ctx).await;
    for mode in supported_modes(&ctx) {
        let requesting = ctx.connect().await.transport;
        let mut replies = replies(&ctx, &requesting, *mode).await;
        let to = address(&ctx, &replies).await;
        for body in ["held", "unread"] {
            responder.publish(reply(&to, body)).await.expect("published");
        }
        let held = next(&ctx, &mut replies).await;
        drop(replies);
        let mut closing = Box::pin(requesting.close(TestContext::TIMEOUT));
        // In the other modes, the queue and its deliveries are already gone.
        if *mode == ReplyMode::Direct {
            let early = time::timeout(TestContext::QUIET_PERIOD, &mut closing).await;
            assert!(early.is_err(), "{early:?}");
        }
        held.ack();
        ctx.wait_for("close", closing).await.expect("closed");
    }
}

async fn does_not_redeliver_direct_replies(ctx: TestContext) {
    let responder = responder(&ctx).await;
    let mut replies = replies(&ctx, ctx.transport(), ReplyMode::Direct).await;
    let to = address(&ctx, &replies).await;
    let settlements: [fn(Delivery); 5] = [
        Delivery::ack,
        |delivery| delivery.retry(Duration::ZERO),
        |delivery| delivery.retry(Duration::from_millis(1)),
        |delivery| delivery.reject("no"),
        Delivery::release,
    ];
    for (number, settle) in settlements.into_iter().enumerate() {
        let body = number.to_string();
        let delivery = round_trip(&ctx, &*responder, &mut replies, &to, &body).await;
        assert_eq!(delivery.info().attempt, 1);
        settle(delivery);
    }
    let redelivered = time::timeout(TestContext::QUIET_PERIOD, replies.recv()).await;
    assert!(redelivered.is_err(), "{redelivered:?}");
}
