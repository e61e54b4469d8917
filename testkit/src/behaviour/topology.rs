use std::time::Duration;

use postrider_core::{
    Action, Address, Binding,
    Capability::{
        DeadLettering, LengthLimits, QueueCounts, SingleActiveConsumers, TemporaryQueues,
    },
    DeadLetter, Entity, Envelope, ErrorKind, Exchange, Message, Overflow, Queue, Topology, Verdict,
};

use super::{Behaviour, need::TOPOLOGY};
use crate::{TestContext, context::expect_error};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(repeated_declaration_changes_nothing, TOPOLOGY)
            .needing(&[DeadLettering, LengthLimits]),
        Behaviour::new(reports_conflicting_argument_of_queue, TOPOLOGY).needing(&[
            SingleActiveConsumers,
            DeadLettering,
            LengthLimits,
        ]),
        Behaviour::new(rejects_making_existing_queue_exclusive, TOPOLOGY)
            .needing(&[TemporaryQueues]),
        Behaviour::new(reports_conflicting_argument_of_exchange, TOPOLOGY),
        Behaviour::new(plan_lists_missing_entities_without_creating_them, TOPOLOGY).needing(&[
            QueueCounts,
            DeadLettering,
            LengthLimits,
        ]),
        Behaviour::new(plan_reports_conflicts, TOPOLOGY).needing(&[QueueCounts]),
        Behaviour::new(rejects_reserved_and_invalid_names, TOPOLOGY),
        Behaviour::new(rejects_unsupported_queues, TOPOLOGY)
            .needing(&[TemporaryQueues, QueueCounts]),
        Behaviour::new(rejects_binding_with_missing_end, TOPOLOGY),
        Behaviour::new(rejects_binding_of_default_exchange, TOPOLOGY),
        Behaviour::new(remove_is_idempotent, TOPOLOGY).needing(&[
            QueueCounts,
            DeadLettering,
            LengthLimits,
        ]),
        Behaviour::new(removing_binding_keeps_queue_and_exchange, TOPOLOGY)
            .needing(&[DeadLettering, LengthLimits]),
        Behaviour::new(removing_exchange_removes_its_bindings, TOPOLOGY)
            .needing(&[DeadLettering, LengthLimits]),
    ]
}

fn shop(ctx: &TestContext) -> Topology {
    let (exchange, queue) = (ctx.name("events"), ctx.name("billing"));
    Topology::new()
        .exchange(Exchange::topic(exchange.clone()))
        .queue(
            Queue::durable(queue.clone())
                .with_delivery_limit(5)
                .with_message_ttl(Duration::from_secs(3_600))
                .with_max_length(1_000)
                .with_overflow(Overflow::RejectPublish)
                .with_dead_letter(DeadLetter::to("").with_routing_key("dead")),
        )
        .bind(Binding::queue(exchange, queue, "order.*"))
}

async fn repeated_declaration_changes_nothing(ctx: TestContext) {
    let topology = shop(&ctx);
    ctx.declare(topology.clone()).await;
    let queue = topology.queues[0].name.to_string();
    ctx.publish(&queue, ["kept"]).await;
    let other = ctx.connect().await.transport;
    for transport in [ctx.transport(), &other] {
        for _ in 0..3 {
            transport.declare(&topology).await.expect("declared");
        }
    }
    ctx.assert_messages(&queue, &["kept"]).await;
    // There is still one binding.
    let address = Address::exchange(topology.exchanges[0].name.clone(), "order.new");
    ctx.publish_envelopes([Envelope::new(address, Message::new("once"))]).await;
    ctx.assert_messages(&queue, &["once"]).await;
}

async fn conflicts(ctx: &TestContext, existing: Topology, wanted: &Topology, argument: &str) {
    ctx.declare(existing.clone()).await;
    let declared = ctx.transport().declare(wanted).await;
    let error = expect_error(declared, &[ErrorKind::Mismatch], argument);
    let is_named = error.context().any(|(name, value)| name == "argument" && value == argument);
    assert!(is_named, "{error:?}");
    assert!(error.to_string().contains(argument), "{error}");
    ctx.transport().declare(&existing).await.expect("unchanged");
}

async fn reports_conflicting_argument_of_queue(ctx: TestContext) {
    let ttl = Duration::from_secs(60);
    let existing = |argument: &str| Queue::classic(ctx.name(argument));
    let letters = DeadLetter::to(ctx.name("dead-letters"));
    for (argument, wanted) in [
        ("message_ttl", existing("message_ttl").with_message_ttl(ttl)),
        ("expires", existing("expires").with_expires(ttl * 60)),
        (
            "max_length",
            existing("max_length").with_max_length(10).with_overflow(Overflow::DropHead),
        ),
        (
            "max_length_bytes",
            existing("max_length_bytes")
                .with_max_length_bytes(10)
                .with_overflow(Overflow::DropHead),
        ),
        ("dead_letter", existing("dead_letter").with_dead_letter(letters)),
        ("max_priority", existing("max_priority").with_max_priority(5)),
        ("single_active_consumer", existing("single_active_consumer").single_active_consumer()),
        ("kind", Queue::durable(ctx.name("kind")).without_delivery_limit()),
    ] {
        if argument == "max_priority" && ctx.capabilities().priority_levels == 0 {
            continue;
        }
        let existing = Topology::new().queue(existing(argument));
        conflicts(&ctx, existing, &Topology::new().queue(wanted), argument).await;
    }
    let queue = ctx.queue("after").await;
    ctx.publish(&queue, ["after"]).await;
    ctx.assert_messages(&queue, &["after"]).await;
}

async fn rejects_making_existing_queue_exclusive(ctx: TestContext) {
    let existing = Queue::classic(ctx.name("shared"));
    let mut wanted = existing.clone();
    wanted.exclusive = true;
    let (existing, wanted) = (Topology::new().queue(existing), Topology::new().queue(wanted));
    conflicts(&ctx, existing, &wanted, "exclusive").await;
}

async fn reports_conflicting_argument_of_exchange(ctx: TestContext) {
    let existing = |argument: &str| Exchange::direct(ctx.name(argument));
    for (argument, wanted) in [
        ("kind", Exchange::topic(ctx.name("kind"))),
        ("internal", existing("internal").internal()),
        ("alternate", existing("alternate").with_alternate(ctx.name("other"))),
    ] {
        let existing = Topology::new().exchange(existing(argument));
        conflicts(&ctx, existing, &Topology::new().exchange(wanted), argument).await;
    }
}

async fn plan_lists_missing_entities_without_creating_them(ctx: TestContext) {
    let topology = shop(&ctx);
    ctx.remove_later(topology.clone());
    let transport = ctx.transport();
    for _ in 0..2 {
        let plan = transport.plan(&topology).await.expect("a plan");
        assert_eq!(plan.steps.len(), 3, "{plan}");
        assert!(!plan.is_up_to_date(), "{plan}");
        for step in &plan.steps {
            let is_expected = match step.entity {
                Entity::Exchange(_) | Entity::Queue(_) => matches!(step.action, Action::Create),
                // Some brokers do not list bindings.
                Entity::Binding(_) => matches!(step.action, Action::Create | Action::Ensure),
            };
            assert!(is_expected, "{plan}");
        }
        let info = transport.queue_info(&topology.queues[0].name).await.expect("not an error");
        assert_eq!(info, None);
    }
    transport.declare(&topology).await.expect("declared");
    let plan = transport.plan(&topology).await.expect("a plan");
    assert!(plan.is_up_to_date(), "{plan}");
}

async fn plan_reports_conflicts(ctx: TestContext) {
    let existing = Queue::classic(ctx.name("ttl"));
    let wanted = existing.clone().with_message_ttl(Duration::from_secs(60));
    ctx.declare_queue(existing).await;
    let missing = Queue::durable(ctx.name("missing"));
    let topology = Topology::new().queue(wanted).queue(missing.clone());
    let plan = ctx.transport().plan(&topology).await.expect("a plan");
    let differences: Vec<_> = plan.differences().collect();
    assert_eq!(differences.len(), 1, "{plan}");
    let (entity, difference) = differences[0];
    assert_eq!(difference.argument, "message_ttl", "{plan}");
    assert_ne!(difference.wanted, difference.found, "{plan}");
    assert!(matches!(entity, Entity::Queue(queue) if queue.name == ctx.name("ttl")), "{plan}");
    assert!(!plan.is_up_to_date(), "{plan}");
    let info = ctx.transport().queue_info(&missing.name).await.expect("not an error");
    assert_eq!(info, None);
}

async fn rejects_reserved_and_invalid_names(ctx: TestContext) {
    let reserved = format!("amq.{}", ctx.name("reserved"));
    for (name, kind) in [
        (reserved, ErrorKind::Unauthorized),
        ("x".repeat(256), ErrorKind::Invalid),
        (String::new(), ErrorKind::Invalid),
    ] {
        let queue = Topology::new().queue(Queue::classic(name.clone()));
        let exchange = Topology::new().exchange(Exchange::direct(name.clone()));
        expect_error(ctx.transport().declare(&queue).await, &[kind], &format!("queue '{name}'"));
        let declared = ctx.transport().declare(&exchange).await;
        expect_error(declared, &[kind], &format!("exchange '{name}'"));
    }
    // 255 bytes are valid.
    let mut longest = ctx.name("longest");
    longest.push_str(&"x".repeat(255 - longest.len()));
    ctx.classic_named(&longest).await;
}

async fn rejects_unsupported_queues(ctx: TestContext) {
    let name = ctx.name("unsupported");
    let mut exclusive_quorum = Queue::durable(name.clone());
    exclusive_quorum.exclusive = true;
    for (queue, what) in [
        (Queue::classic(name.clone()).transient(), "a transient queue that is not exclusive"),
        (exclusive_quorum, "an exclusive quorum queue"),
        (Queue::durable(name.clone()).transient(), "a transient quorum queue"),
        (Queue::classic(name.clone()).with_expires(Duration::ZERO), "an expiry of zero"),
    ] {
        let declared = ctx.transport().declare(&Topology::new().queue(queue)).await;
        expect_error(declared, &[ErrorKind::Invalid], what);
        let info = ctx.transport().queue_info(&name).await.expect("not an error");
        assert_eq!(info, None, "{what}");
    }
}

async fn rejects_binding_with_missing_end(ctx: TestContext) {
    let (exchange, queue) = (ctx.name("exchange"), ctx.classic("queue").await);
    ctx.declare(Topology::new().exchange(Exchange::direct(exchange.clone()))).await;
    let missing = ctx.name("missing");
    for binding in [
        Binding::queue(exchange.clone(), missing.clone(), "k"),
        Binding::queue(missing.clone(), queue.clone(), "k"),
        Binding::exchange(exchange.clone(), missing.clone(), "k"),
        Binding::exchange(missing.clone(), exchange.clone(), "k"),
    ] {
        let what = binding.to_string();
        let declared = ctx.transport().declare(&Topology::new().bind(binding)).await;
        expect_error(declared, &[ErrorKind::NotFound], &what);
    }
}

async fn rejects_binding_of_default_exchange(ctx: TestContext) {
    let queue = ctx.classic("queue").await;
    let binding = Binding::queue("", queue, "another-name");
    let declared = ctx.transport().declare(&Topology::new().bind(binding)).await;
    let kinds = [ErrorKind::Invalid, ErrorKind::Unauthorized];
    expect_error(declared, &kinds, "binding the default exchange");
}

async fn remove_is_idempotent(ctx: TestContext) {
    let topology = shop(&ctx);
    let transport = ctx.transport();
    transport.remove(&topology).await.expect("nothing to remove");
    ctx.declare(topology.clone()).await;
    let queue = topology.queues[0].name.to_string();
    ctx.publish(&queue, ["lost"]).await;
    for _ in 0..2 {
        transport.remove(&topology).await.expect("removed");
        assert_eq!(transport.queue_info(&queue).await.expect("not an error"), None);
    }
    // A new queue, so other arguments do not conflict.
    ctx.declare_queue(Queue::classic(queue.clone())).await;
    assert_eq!(ctx.queue_info(&queue).await.ready, 0);
}

async fn removing_binding_keeps_queue_and_exchange(ctx: TestContext) {
    let topology = shop(&ctx);
    ctx.declare(topology.clone()).await;
    let mut binding = Topology::new();
    binding.bindings.clone_from(&topology.bindings);
    ctx.transport().remove(&binding).await.expect("removed");
    let queue = topology.queues[0].name.to_string();
    ctx.publish(&queue, ["direct"]).await;
    ctx.assert_messages(&queue, &["direct"]).await;
    assert_unbound(&ctx, &topology).await;
}

/// The exchange must exist.
async fn assert_unbound(ctx: &TestContext, topology: &Topology) {
    let publisher = ctx.publisher().await;
    let address = Address::exchange(topology.exchanges[0].name.clone(), "order.new");
    let envelope = Envelope::new(address, Message::new("x"));
    assert_eq!(ctx.verdict_of(&*publisher, envelope).await, Verdict::Unroutable);
}

async fn removing_exchange_removes_its_bindings(ctx: TestContext) {
    let topology = shop(&ctx);
    ctx.declare(topology.clone()).await;
    let mut exchange = Topology::new();
    exchange.exchanges.clone_from(&topology.exchanges);
    ctx.transport().remove(&exchange).await.expect("removed");
    ctx.transport().declare(&exchange).await.expect("declared");
    assert_unbound(&ctx, &topology).await;
}
