//! A batch that is larger than the window of its publisher, and meets a fault in the middle.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use postrider_core::{Confirm, Envelope, Publisher, PublisherOptions, Transport, Verdict};

use crate::{
    TestContext,
    behaviour::{
        Behaviour,
        need::{HELD_CONFIRMS, NETWORK},
        support::{lost, message_to, numbers},
    },
    harness::Fault,
    proxy::Direction,
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(batch_ends_when_confirms_time_out, HELD_CONFIRMS),
        Behaviour::new(batch_ends_when_connection_stays_lost, NETWORK),
        Behaviour::new(batch_does_not_continue_on_next_connection, NETWORK),
    ]
}

const WINDOW: usize = 2;

/// With a timeout for each window, a batch would exceed [`TestContext::TIMEOUT`].
const MESSAGES: usize = 100;

const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Longer than the tests.
const HEARTBEAT: Duration = Duration::from_secs(30);

/// Returns a publisher that has sent "ready", and needs no further answer of the broker to send to `queue`.
async fn ready_publisher(
    ctx: &TestContext,
    transport: &Arc<dyn Transport>,
    queue: &str,
    timeout: Duration,
) -> Arc<dyn Publisher> {
    let options = PublisherOptions::default().with_window(WINDOW).with_timeout(timeout);
    // A busy machine can exceed the short timeout.
    ctx.eventually("a publisher is ready", async || {
        let publisher = transport.publisher(options.clone()).await.map_err(|it| it.to_string())?;
        let sent = publisher.send(message_to(queue, "ready")).await;
        match sent.map_err(|it| it.to_string())?.await {
            Verdict::Accepted => Ok(publisher),
            verdict => Err(format!("{verdict:?}")),
        }
    })
    .await
}

fn batch(queue: &str) -> Vec<Envelope> {
    numbers(0..MESSAGES).into_iter().map(|body| message_to(queue, body)).collect()
}

/// Checks that only the first messages were sent, and that none of the others reaches the queue.
async fn assert_ended(ctx: &TestContext, queue: &str, confirms: Vec<Confirm>) {
    let verdicts = ctx.wait_for("the verdicts", join_all(confirms)).await;
    assert_eq!(verdicts.len(), MESSAGES);
    let sent = verdicts.iter().rposition(|it| !matches!(it, Verdict::Rejected(_)));
    let sent = sent.map_or(0, |last| last + 1);
    // One more message can get its place in the window just as the first one times out.
    assert!(sent <= WINDOW + 1, "{verdicts:?}");
    ctx.publish(queue, ["end"]).await;
    let mut reader = ctx.consume(queue, 10).await;
    loop {
        let body = reader.bodies(1).await.remove(0);
        assert!(!body.parse().is_ok_and(|number: usize| number >= sent), "{body} was rejected");
        if body == "end" {
            break;
        }
    }
}

async fn batch_ends_when_confirms_time_out(ctx: TestContext) {
    let queue = ctx.queue("batch").await;
    let publisher = ready_publisher(&ctx, ctx.transport(), &queue, SHORT_TIMEOUT).await;
    ctx.begin(Fault::HeldConfirms).await;
    let confirms = ctx.wait_for("the batch", publisher.send_batch(batch(&queue))).await;
    ctx.end(Fault::HeldConfirms).await;
    assert_ended(&ctx, &queue, confirms.expect("the first messages are sent")).await;
}

async fn batch_ends_when_connection_stays_lost(ctx: TestContext) {
    lose_connection(ctx, SHORT_TIMEOUT, false).await;
}

async fn batch_does_not_continue_on_next_connection(ctx: TestContext) {
    lose_connection(ctx, PublisherOptions::default().timeout, true).await;
}

async fn lose_connection(ctx: TestContext, timeout: Duration, is_restored: bool) {
    let queue = ctx.queue("batch").await;
    let (proxy, victim) = ctx.connect_through_proxy(HEARTBEAT).await;
    let publisher = ready_publisher(&ctx, &victim.transport, &queue, timeout).await;
    let mut events = victim.transport.events();
    proxy.discard(Direction::ToServer);
    let mut sending = publisher.send_batch(batch(&queue));
    assert!((&mut sending).now_or_never().is_none(), "the window is full");
    proxy.refuse();
    proxy.cut();
    ctx.wait_for_event(&mut events, "Lost", lost).await;
    if is_restored {
        proxy.heal();
        ctx.wait_for_restored(&mut events, 2).await;
    }
    let confirms = ctx.wait_for("the batch", sending).await;
    proxy.heal();
    ctx.wait_until_ready(&victim.transport).await;
    assert_ended(&ctx, &queue, confirms.expect("the first messages are sent")).await;
}
