use std::collections::BTreeSet;

use postrider_core::{
    Address, Binding, Capability::LengthLimits, Confirm, ErrorKind, Exchange, Publisher, Queue,
    Topology, Verdict,
};

use super::traffic::{Publishing, numbered};
use crate::{
    TestContext,
    behaviour::{
        Behaviour,
        need::TOPOLOGY,
        support::{cancelled, message_to, numbers},
    },
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(publisher_continues_after_queue_is_recreated, TOPOLOGY),
        Behaviour::new(publisher_continues_after_exchange_is_recreated, TOPOLOGY),
        Behaviour::new(consumes_queue_recreated_with_other_arguments, TOPOLOGY)
            .needing(&[LengthLimits]),
    ]
}

async fn publisher_continues_after_queue_is_recreated(ctx: TestContext) {
    const MESSAGES: usize = 500;
    let send_all = async |publisher: &dyn Publisher, queue: &str| {
        let mut confirms: Vec<Confirm> = Vec::new();
        for body in numbers(0..MESSAGES) {
            confirms.push(ctx.send(publisher, message_to(queue, body)).await);
        }
        confirms
    };
    let operator = ctx.connect().await.transport;
    let publisher = ctx.publisher().await;
    for queue in ctx.both_kinds() {
        let only = Topology::new().queue(queue.clone());
        let queue = ctx.declare_queue(queue).await;
        let racing = send_all(&*publisher, &queue).await;
        operator.remove(&only).await.expect("removed");
        let unroutable = send_all(&*publisher, &queue).await;
        for confirm in racing {
            // May be stored and deleted, or rejected by a quorum queue.
            let _any = ctx.verdict(confirm).await;
        }
        for confirm in unroutable {
            // RabbitMQ 4.0.5 may close the channel when a quorum queue is deleted.
            let verdict = ctx.verdict(confirm).await;
            assert!(matches!(verdict, Verdict::Unroutable | Verdict::Unknown(_)), "{verdict:?}");
        }
        operator.declare(&only).await.expect("declared");
        for confirm in send_all(&*publisher, &queue).await {
            assert_eq!(ctx.verdict(confirm).await, Verdict::Accepted);
        }
        ctx.assert_messages(&queue, &numbers(0..MESSAGES)).await;
    }
}

async fn publisher_continues_after_exchange_is_recreated(ctx: TestContext) {
    let operator = ctx.connect().await.transport;
    let (exchange, queue) = (ctx.name("exchange"), ctx.queue("bound").await);
    let only = Topology::new().exchange(Exchange::direct(exchange.clone()));
    let bound = only.clone().bind(Binding::queue(exchange.clone(), queue.clone(), "k"));
    ctx.declare(bound.clone()).await;
    let address = Address::exchange(exchange, "k");
    let publisher = ctx.publisher().await;
    let mut racing = Publishing::start(publisher.clone(), address.clone(), 0..4_000);
    racing.wait_for_verdicts(500).await;
    operator.remove(&only).await.expect("removed");
    let verdict = ctx.verdict_of(&*publisher, numbered(&address, 4_000)).await;
    assert_ne!(verdict, Verdict::Accepted);
    let outcomes = racing.outcomes().await;
    assert!(outcomes.unsent.is_empty(), "{:?}", outcomes.unsent.first_key_value());
    let verdict = ctx.verdict_of(&*publisher, numbered(&address, 4_001)).await;
    assert!(matches!(verdict, Verdict::Rejected(_)), "{verdict:?}");

    operator.declare(&bound).await.expect("declared");
    // Other connections may see the exchange later.
    ctx.eventually("the exchange accepts messages again", async || {
        match ctx.verdict_of(&*publisher, numbered(&address, 4_002)).await {
            Verdict::Accepted => Ok(()),
            verdict => Err(format!("{verdict:?}")),
        }
    })
    .await;
    let mut reader = ctx.consume(&queue, 100).await;
    let mut received = BTreeSet::new();
    loop {
        let number: usize = reader.bodies(1).await[0].parse().expect("a number");
        if number == 4_002 {
            break;
        }
        assert!(received.insert(number), "duplicate of {number}");
    }
    assert_eq!(outcomes.accepted.difference(&received).next(), None, "lost");
    assert_eq!(outcomes.find_unexpected(&received), None, "not accepted");
}

async fn consumes_queue_recreated_with_other_arguments(ctx: TestContext) {
    let operator = ctx.connect().await.transport;
    let queue = ctx.name("changing");
    let kinds = [
        Topology::new().queue(Queue::durable(queue.clone())),
        Topology::new().queue(Queue::classic(queue.clone()).with_max_length(1_000)),
    ];
    ctx.declare(kinds[0].clone()).await;
    for turn in 0..4 {
        let mut events = ctx.transport().events();
        let mut reader = ctx.consume(&queue, 10).await;
        ctx.publish(&queue, [turn.to_string()]).await;
        assert_eq!(reader.bodies(1).await, [turn.to_string()]);
        operator.remove(&kinds[turn % 2]).await.expect("removed");
        // Before it is declared again. Otherwise the consumer continues, as after a crash of the
        // queue.
        let error = reader.wait_for_end().await.expect("an error");
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        operator.declare(&kinds[(turn + 1) % 2]).await.expect("declared");
        assert_eq!(ctx.wait_for_event(&mut events, "ConsumerCancelled", cancelled).await, queue);
    }
}
