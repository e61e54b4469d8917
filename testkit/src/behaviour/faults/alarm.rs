//! A resource alarm, during which the broker blocks publishers.

use std::time::Duration;

use postrider_core::{
    Address, Capability::TemporaryQueues, ConnectionState, Envelope, ErrorKind, PublisherExt,
    PublisherOptions, Queue, Topology, TransportEvent, Verdict,
};
use tokio::{task::JoinHandle, time};

use super::traffic::{Duplicates, Traffic, WINDOW, numbered};
use crate::{
    TestContext,
    behaviour::{
        Behaviour, Need,
        need::ALARM,
        support::{blocked, lost, message_to, publisher_on},
    },
    context::expect_error,
    harness::Fault,
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(blocks_publishers_but_not_consumers, ALARM),
        Behaviour::new(blocked_send_times_out, ALARM),
        Behaviour::new(close_completes_while_blocked, ALARM),
        Behaviour::new(traffic_continues_after_alarm, ALARM),
        Behaviour::new(new_connection_consumes_during_alarm, ALARM),
        Behaviour::new(
            recovers_from_connection_loss_during_alarm,
            &[Need::Fault(Fault::Alarm), Need::Fault(Fault::ConnectionLoss)],
        ),
        Behaviour::new(
            unblocks_when_alarm_ends_while_disconnected,
            &[Need::Topology, Need::Fault(Fault::Alarm), Need::Fault(Fault::Network)],
        )
        .needing(&[TemporaryQueues]),
    ]
}

/// Publishes in the background, since brokers only then report the alarm.
async fn blocked_publish(ctx: &TestContext, envelope: Envelope) -> JoinHandle<Verdict> {
    let mut events = ctx.transport().events();
    // The send must outlast the alarm. On a busy machine, `rabbitmqctl` can take longer to end it than the default timeout.
    let options = PublisherOptions::default().with_timeout(Duration::from_secs(300));
    let publisher = ctx.publisher_with(options).await;
    ctx.begin(Fault::Alarm).await;
    let publishing =
        tokio::spawn(async move { publisher.send(envelope).await.expect("sent").await });
    ctx.wait_for_event(&mut events, "Blocked", blocked).await;
    publishing
}

async fn blocks_publishers_but_not_consumers(ctx: TestContext) {
    let queue = ctx.queue("alarm").await;
    ctx.publish(&queue, ["1", "2", "3"]).await;
    let mut events = ctx.transport().events();
    let mut reader = ctx.consume(&queue, 1).await;
    let publishing = blocked_publish(&ctx, message_to(&queue, "4")).await;
    let health = ctx.transport().health();
    assert_eq!(health.state, ConnectionState::Blocked);
    assert!(!health.is_ready());

    assert_eq!(reader.bodies(3).await, ["1", "2", "3"]);
    reader.assert_no_delivery().await;
    assert!(!publishing.is_finished());

    ctx.end(Fault::Alarm).await;
    let unblocked = |event: &TransportEvent| (*event == TransportEvent::Unblocked).then_some(());
    ctx.wait_for_event(&mut events, "Unblocked", unblocked).await;
    let verdict = ctx.wait_for("the publish", publishing).await;
    assert_eq!(verdict.expect("no panic"), Verdict::Accepted);
    assert_eq!(reader.bodies(1).await, ["4"]);
    assert_eq!(ctx.transport().health().state, ConnectionState::Connected);
    ctx.publish(&queue, ["5"]).await;
    assert_eq!(reader.bodies(1).await, ["5"]);
}

async fn blocked_send_times_out(ctx: TestContext) {
    let timeout = Duration::from_secs(1);
    let queue = ctx.queue("timeout").await;
    let impatient = ctx.publisher_with(PublisherOptions::default().with_timeout(timeout)).await;
    let publishing = blocked_publish(&ctx, message_to(&queue, "patient")).await;
    let began = ctx.env().now();
    let envelope = message_to(&queue, "impatient");
    let sent = ctx.wait_for("the timeout", impatient.send(envelope.clone())).await;
    expect_error(sent, &[ErrorKind::Unavailable], "a blocked send");
    let took = ctx.env().now() - began;
    assert!(took >= timeout, "took {took:?}");
    let sent = ctx.wait_for("the timeout", impatient.send_batch(vec![envelope])).await;
    expect_error(sent, &[ErrorKind::Unavailable], "a blocked batch");

    ctx.end(Fault::Alarm).await;
    let verdict = ctx.wait_for("the publish", publishing).await;
    assert_eq!(verdict.expect("no panic"), Verdict::Accepted);
    // `Unavailable` guarantees that nothing was sent.
    ctx.assert_messages(&queue, &["patient"]).await;
}

async fn close_completes_while_blocked(ctx: TestContext) {
    let queue = ctx.queue("closing").await;
    ctx.begin(Fault::Alarm).await;
    let other = ctx.connect().await.transport;
    let publisher = publisher_on(&other).await;
    let envelope = message_to(&queue, "blocked");
    let publishing = tokio::spawn(async move { publisher.publish(envelope).await });
    time::sleep(TestContext::QUIET_PERIOD).await;
    let closed = ctx.wait_for("close", other.close(Duration::from_secs(1))).await;
    if let Err(error) = closed {
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    }
    let published = ctx.wait_for("the end of the publish", publishing).await;
    published.expect("no panic").expect_err("not stored");
}

async fn traffic_continues_after_alarm(ctx: TestContext) {
    let (publishing, consuming) = (ctx.connect().await, ctx.connect().await);
    let (from, to) = (&publishing.transport, &consuming.transport);
    let mut traffic = Traffic::start(&ctx, from, to, 10_000).await;
    traffic.wait_for_verdicts(2_000).await;
    ctx.begin(Fault::Alarm).await;
    traffic.wait_for_deliveries(2_000).await;
    ctx.end(Fault::Alarm).await;
    traffic.check(&ctx, 0, Duplicates::None).await;
}

async fn new_connection_consumes_during_alarm(ctx: TestContext) {
    let timeout = Duration::from_secs(1);
    let queue = ctx.queue("alarm").await;
    ctx.publish(&queue, ["before"]).await;
    ctx.begin(Fault::Alarm).await;
    let transport = ctx.connect().await.transport;
    let mut reader = ctx.consume_on(&transport, &queue, 10).await;
    assert_eq!(reader.bodies(1).await, ["before"]);
    let options = PublisherOptions::default().with_timeout(timeout);
    let publisher = transport.publisher(options).await.expect("a publisher");
    let address = Address::queue(queue.clone());
    // The transport may detect the alarm only after sending.
    if let Ok(confirm) = publisher.send(numbered(&address, 0)).await {
        let published = ctx.verdict(confirm).await.into_result();
        expect_error(published, &[ErrorKind::Unknown, ErrorKind::Rejected], "the first publish");
    }
    let sent = ctx.wait_for("the timeout", publisher.send(numbered(&address, 1))).await;
    expect_error(sent, &[ErrorKind::Unavailable], "the second send");
    ctx.end(Fault::Alarm).await;
    let verdict = ctx.verdict_of(&*publisher, numbered(&address, 2)).await;
    assert_eq!(verdict, Verdict::Accepted);
    loop {
        match &*reader.bodies(1).await[0] {
            "2" => break,
            body => assert_ne!(body, "1", "it was not sent"),
        }
    }
}

async fn recovers_from_connection_loss_during_alarm(ctx: TestContext) {
    let victim = ctx.connect().await;
    let (from, to) = (&victim.transport, &victim.transport);
    let mut traffic = Traffic::start(&ctx, from, to, 5_000).await;
    traffic.wait_for_verdicts(1_000).await;
    ctx.begin(Fault::Alarm).await;
    // The alarm may keep a resource missing.
    let mut events = victim.transport.events();
    victim.cut().await;
    ctx.wait_for_restored(&mut events, 2).await;
    ctx.end(Fault::Alarm).await;
    traffic.check(&ctx, 2 * WINDOW, Duplicates::Redelivered).await;
}

/// The broker does not report the end of an alarm to a new connection. If exclusive queues cannot
/// be declared during an alarm, the second connection is lost during its recovery.
async fn unblocks_when_alarm_ends_while_disconnected(ctx: TestContext) {
    let (proxy, victim) = ctx.connect_through_proxy(Duration::from_secs(30)).await;
    let queue = ctx.name("exclusive");
    let topology = Topology::new().queue(Queue::exclusive(queue.clone()));
    ctx.remove_later(topology.clone());
    victim.transport.declare(&topology).await.expect("declared");
    let publisher = publisher_on(&victim.transport).await;
    let background = {
        let (publisher, envelope) = (publisher.clone(), message_to(&queue, "0"));
        tokio::spawn(async move {
            loop {
                let _any = publisher.publish(envelope.clone()).await;
                time::sleep(Duration::from_millis(10)).await;
            }
        })
    };
    let mut events = victim.transport.events();
    ctx.begin(Fault::Alarm).await;
    ctx.wait_for_event(&mut events, "Blocked", blocked).await;
    proxy.cut();
    ctx.wait_for_event(&mut events, "Lost", lost).await;
    ctx.wait_for_event(&mut events, "Blocked after the loss", blocked).await;
    proxy.refuse();
    proxy.cut();
    ctx.end(Fault::Alarm).await;
    proxy.heal();
    ctx.wait_until_ready(&victim.transport).await;
    let verdict = ctx.verdict_of(&*publisher, message_to(&queue, "1")).await;
    assert_eq!(verdict, Verdict::Accepted);
    background.abort();
}
