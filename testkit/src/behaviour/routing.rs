use futures_util::{StreamExt, stream};
use postrider_core::{
    Address, Binding,
    Capability::{HeadersExchanges, QueueCounts, TemporaryQueues},
    Envelope, Exchange, HeaderValue, Message, PublisherExt, Queue, Topology, Verdict,
};

use super::{Behaviour, need::TOPOLOGY, support::message_to};
use crate::TestContext;

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(default_exchange_routes_by_queue_name, TOPOLOGY),
        Behaviour::new(direct_exchange_routes_by_exact_key, TOPOLOGY),
        Behaviour::new(topic_exchange_matches_patterns, TOPOLOGY).needing(&[QueueCounts]),
        Behaviour::new(fanout_exchange_copies_to_every_queue, TOPOLOGY).needing(&[QueueCounts]),
        Behaviour::new(headers_exchange_matches_all_or_any, TOPOLOGY).needing(&[HeadersExchanges]),
        Behaviour::new(headers_exchange_compares_types_and_x_headers, TOPOLOGY)
            .needing(&[HeadersExchanges]),
        Behaviour::new(delivers_one_copy_for_several_matching_bindings, TOPOLOGY),
        Behaviour::new(alternate_exchange_receives_unroutable_messages, TOPOLOGY),
        Behaviour::new(routes_through_bound_exchanges, TOPOLOGY),
        Behaviour::new(routes_once_in_exchange_cycle, TOPOLOGY),
        Behaviour::new(deletes_auto_delete_exchange_with_its_last_binding, TOPOLOGY)
            .needing(&[TemporaryQueues]),
        Behaviour::new(delivery_has_exchange_and_routing_key, TOPOLOGY),
    ]
}

async fn unroutable(ctx: &TestContext, exchange: &str, keys: &[&'static str]) -> Vec<&'static str> {
    let publisher = ctx.publisher().await;
    let exchange = exchange.to_owned();
    let envelopes = stream::iter(keys.to_vec())
        .map(|key| Envelope::new(Address::exchange(exchange.clone(), key), Message::new(key)));
    let verdicts: Vec<_> = publisher.publish_all(envelopes, 100).collect().await;
    let mut unroutable = Vec::new();
    for (key, verdict) in keys.iter().zip(verdicts) {
        match verdict.expect("a valid key") {
            Verdict::Accepted => {}
            Verdict::Unroutable => unroutable.push(*key),
            verdict => panic!("key '{key}': {verdict:?}"),
        }
    }
    unroutable
}

async fn routes_all(ctx: &TestContext, exchange: &str, keys: &[&'static str]) {
    assert!(unroutable(ctx, exchange, keys).await.is_empty());
}

async fn default_exchange_routes_by_queue_name(ctx: TestContext) {
    let queue = ctx.queue("named").await;
    let by_exchange = Envelope::new(Address::exchange("", queue.clone()), Message::new("1"));
    ctx.publish_envelopes([by_exchange, message_to(&queue, "2")]).await;
    ctx.assert_messages(&queue, &["1", "2"]).await;
    let publisher = ctx.publisher().await;
    let missing = message_to(&ctx.name("missing"), "3");
    assert_eq!(ctx.verdict_of(&*publisher, missing).await, Verdict::Unroutable);
}

async fn direct_exchange_routes_by_exact_key(ctx: TestContext) {
    let exchange = ctx.name("direct");
    let (red, blue) = (ctx.classic("red").await, ctx.classic("blue").await);
    let mut topology = Topology::new().exchange(Exchange::direct(exchange.clone()));
    for (queue, key) in
        [(&red, "red"), (&red, "both"), (&blue, "blue"), (&blue, "both"), (&blue, "")]
    {
        topology = topology.bind(Binding::queue(exchange.clone(), queue.clone(), key));
    }
    ctx.declare(topology).await;
    let keys = ["red", "blue", "both", "", "Red", "red.", "#", "*"];
    assert_eq!(unroutable(&ctx, &exchange, &keys).await, ["Red", "red.", "#", "*"]);
    ctx.assert_messages(&red, &["red", "both"]).await;
    ctx.assert_messages(&blue, &["blue", "both", ""]).await;
}

/// Patterns, and the elements of `KEYS` that they match.
const PATTERNS: &[(&str, &[&str])] = &[
    ("order.created", &["order.created"]),
    ("order.*", &["order.created", "order.", "order.paid"]),
    ("order.#", &["order", "order.created", "order.", "order.paid", "order.eu.created"]),
    ("*.created", &["order.created", "user.created"]),
    ("#.created", &["order.created", "user.created", "order.eu.created", "created"]),
    ("*.*.created", &["order.eu.created"]),
    ("order.#.created", &["order.created", "order.eu.created"]),
    ("*", &["order", "created"]),
    ("#", KEYS),
    ("#.*", KEYS),
    ("order.*.#", &["order.created", "order.", "order.paid", "order.eu.created"]),
    ("ord*", &[]),
];

/// Without the empty key: brokers disagree whether it has a word.
const KEYS: &[&str] = &[
    "order",
    "order.created",
    "order.",
    "order.paid",
    "order.eu.created",
    "user.created",
    "created",
];

async fn topic_exchange_matches_patterns(ctx: TestContext) {
    let exchange = ctx.name("topic");
    let mut topology = Topology::new().exchange(Exchange::topic(exchange.clone()));
    let queue = |n: usize| ctx.name(&format!("pattern-{n}"));
    for (n, (pattern, _)) in PATTERNS.iter().enumerate() {
        topology = topology.queue(Queue::classic(queue(n))).bind(Binding::queue(
            exchange.clone(),
            queue(n),
            *pattern,
        ));
    }
    ctx.declare(topology).await;
    routes_all(&ctx, &exchange, KEYS).await;
    for (n, (pattern, matches)) in PATTERNS.iter().enumerate() {
        let queue = queue(n);
        assert_eq!(ctx.queue_info(&queue).await.ready, matches.len() as u64, "'{pattern}'");
        let mut bodies = ctx.consume(&queue, 100).await.bodies(matches.len()).await;
        bodies.sort();
        let mut expected = matches.to_vec();
        expected.sort_unstable();
        assert_eq!(bodies, expected, "'{pattern}'");
    }
}

async fn fanout_exchange_copies_to_every_queue(ctx: TestContext) {
    let exchange = ctx.name("fanout");
    let mut topology = Topology::new().exchange(Exchange::fanout(exchange.clone()));
    let queues: Vec<_> = (0..50).map(|n| ctx.name(&format!("copy-{n}"))).collect();
    for queue in &queues {
        topology = topology.queue(Queue::classic(queue.clone())).bind(Binding::queue(
            exchange.clone(),
            queue.clone(),
            "ignored",
        ));
    }
    ctx.declare(topology).await;
    routes_all(&ctx, &exchange, &["a", "", "b"]).await;
    for queue in &queues {
        assert_eq!(ctx.queue_info(queue).await.ready, 3, "'{queue}'");
        assert_eq!(ctx.consume(queue, 10).await.bodies(3).await, ["a", "", "b"], "'{queue}'");
    }
}

fn with_headers(
    exchange: &str,
    body: &'static str,
    headers: &[(&'static str, HeaderValue)],
) -> Envelope {
    let mut message = Message::new(body);
    for (name, value) in headers {
        message = message.with_header(*name, value.clone());
    }
    Envelope::new(Address::exchange(exchange.to_owned(), ""), message)
}

async fn headers_exchange_matches_all_or_any(ctx: TestContext) {
    let exchange = ctx.name("headers");
    let mut topology = Topology::new().exchange(Exchange::headers(exchange.clone()));
    for name in ["all", "any", "default", "empty"] {
        let queue = ctx.name(name);
        let mut binding = Binding::queue(exchange.clone(), queue.clone(), "");
        if name != "empty" {
            binding = binding.with_argument("region", "eu").with_argument("size", 3);
        }
        if name != "default" {
            let mode = if name == "any" { "any" } else { "all" };
            binding = binding.with_argument("x-match", mode);
        }
        topology = topology.queue(Queue::classic(queue)).bind(binding);
    }
    ctx.declare(topology).await;
    let region = |region: &'static str| ("region", HeaderValue::from(region));
    let size = |size: i64| ("size", HeaderValue::from(size));
    let other = || ("other", HeaderValue::from("x"));
    let envelopes = [
        with_headers(&exchange, "both", &[region("eu"), size(3)]),
        with_headers(&exchange, "more", &[region("eu"), size(3), other()]),
        with_headers(&exchange, "one", &[region("eu")]),
        with_headers(&exchange, "wrong", &[region("us"), size(4)]),
        with_headers(&exchange, "none", &[other()]),
    ];
    ctx.publish_envelopes(envelopes).await;
    ctx.assert_messages(&ctx.name("all"), &["both", "more"]).await;
    ctx.assert_messages(&ctx.name("default"), &["both", "more"]).await;
    ctx.assert_messages(&ctx.name("any"), &["both", "more", "one"]).await;
    ctx.assert_messages(&ctx.name("empty"), &["both", "more", "one", "wrong", "none"]).await;
}

/// Headers that begin with `x-` are compared only by the modes that end with `-with-x`.
async fn headers_exchange_compares_types_and_x_headers(ctx: TestContext) {
    let exchange = ctx.name("headers");
    let mut topology = Topology::new().exchange(Exchange::headers(exchange.clone()));
    for (base, mode, name, value) in [
        ("typed", "all", "flag", HeaderValue::from(true)),
        ("plain", "all", "x-kind", "a".into()),
        ("with-x", "all-with-x", "x-kind", "a".into()),
        ("any-with-x", "any-with-x", "x-kind", "a".into()),
    ] {
        let binding = Binding::queue(exchange.clone(), ctx.name(base), "")
            .with_argument("x-match", mode)
            .with_argument(name, value)
            .with_argument("tenant", "north");
        topology = topology.queue(Queue::classic(ctx.name(base))).bind(binding);
    }
    ctx.declare(topology).await;
    let north = ("tenant", HeaderValue::from("north"));
    let south = ("tenant", HeaderValue::from("south"));
    let envelopes = [
        with_headers(&exchange, "bool", &[("flag", true.into()), north.clone()]),
        with_headers(&exchange, "text", &[("flag", "true".into()), north.clone()]),
        with_headers(&exchange, "x-a", &[("x-kind", "a".into()), north]),
        with_headers(&exchange, "x-south", &[("x-kind", "a".into()), south]),
    ];
    ctx.publish_envelopes(envelopes).await;
    ctx.assert_messages(&ctx.name("typed"), &["bool"]).await;
    ctx.assert_messages(&ctx.name("plain"), &["bool", "text", "x-a"]).await;
    ctx.assert_messages(&ctx.name("with-x"), &["x-a"]).await;
    ctx.assert_messages(&ctx.name("any-with-x"), &["bool", "text", "x-a", "x-south"]).await;
}

async fn delivers_one_copy_for_several_matching_bindings(ctx: TestContext) {
    let (exchange, queue) = (ctx.name("topic"), ctx.queue("bound").await);
    let mut topology = Topology::new().exchange(Exchange::topic(exchange.clone()));
    for pattern in ["order.*", "*.created", "#"] {
        topology = topology.bind(Binding::queue(exchange.clone(), queue.clone(), pattern));
    }
    ctx.declare(topology).await;
    routes_all(&ctx, &exchange, &["order.created", "order.paid"]).await;
    ctx.assert_messages(&queue, &["order.created", "order.paid"]).await;
}

async fn alternate_exchange_receives_unroutable_messages(ctx: TestContext) {
    let (exchange, alternate) = (ctx.name("main"), ctx.name("alternate"));
    let (known, unknown) = (ctx.queue("known").await, ctx.queue("unknown").await);
    let binding = Binding::queue(alternate.clone(), unknown.clone(), "");
    ctx.declare(
        Topology::new()
            .exchange(Exchange::fanout(alternate.clone()))
            .exchange(Exchange::direct(exchange.clone()).with_alternate(alternate))
            .bind(Binding::queue(exchange.clone(), known.clone(), "known"))
            .bind(binding.clone()),
    )
    .await;
    routes_all(&ctx, &exchange, &["known", "unknown"]).await;
    ctx.assert_messages(&known, &["known"]).await;
    ctx.assert_messages(&unknown, &["unknown"]).await;
    ctx.transport().remove(&Topology::new().bind(binding)).await.expect("removed");
    assert_eq!(unroutable(&ctx, &exchange, &["known", "unknown"]).await, ["unknown"]);
    ctx.assert_messages(&known, &["known"]).await;
}

async fn routes_through_bound_exchanges(ctx: TestContext) {
    let (first, second) = (ctx.name("first"), ctx.name("second"));
    let (all, paid) = (ctx.queue("all").await, ctx.queue("paid").await);
    ctx.declare(
        Topology::new()
            .exchange(Exchange::topic(first.clone()))
            .exchange(Exchange::direct(second.clone()))
            .bind(Binding::exchange(first.clone(), second.clone(), "order.#"))
            .bind(Binding::queue(first.clone(), all.clone(), "#"))
            .bind(Binding::queue(second.clone(), paid.clone(), "order.paid"))
            // A second path to the same queue.
            .bind(Binding::queue(second.clone(), all.clone(), "order.paid")),
    )
    .await;
    routes_all(&ctx, &first, &["order.paid", "order.created", "user.created"]).await;
    ctx.assert_messages(&paid, &["order.paid"]).await;
    ctx.assert_messages(&all, &["order.paid", "order.created", "user.created"]).await;
}

async fn routes_once_in_exchange_cycle(ctx: TestContext) {
    let (one, two, queue) = (ctx.name("one"), ctx.name("two"), ctx.queue("cycle").await);
    ctx.declare(
        Topology::new()
            .exchange(Exchange::fanout(one.clone()))
            .exchange(Exchange::fanout(two.clone()))
            .bind(Binding::exchange(one.clone(), two.clone(), ""))
            .bind(Binding::exchange(two.clone(), one.clone(), ""))
            .bind(Binding::queue(two, queue.clone(), "")),
    )
    .await;
    routes_all(&ctx, &one, &["once"]).await;
    ctx.assert_messages(&queue, &["once"]).await;
}

async fn deletes_auto_delete_exchange_with_its_last_binding(ctx: TestContext) {
    let (exchange, queue) = (ctx.name("auto"), ctx.queue("bound").await);
    let only = Topology::new().exchange(Exchange::direct(exchange.clone()).auto_delete());
    let [one, two] = ["one", "two"].map(|key| Binding::queue(exchange.clone(), queue.clone(), key));
    ctx.declare(only.clone().bind(one.clone()).bind(two.clone())).await;
    let transport = ctx.transport();
    for (binding, exists) in [(one, true), (two, false)] {
        transport.remove(&Topology::new().bind(binding)).await.expect("removed");
        let plan = transport.plan(&only).await.expect("a plan");
        assert_eq!(plan.is_up_to_date(), exists, "{plan}");
    }
}

async fn delivery_has_exchange_and_routing_key(ctx: TestContext) {
    let (exchange, queue) = (ctx.name("events"), ctx.queue("bound").await);
    ctx.declare_bound(Exchange::topic(exchange.clone()), &queue, "#").await;
    routes_all(&ctx, &exchange, &["order.created"]).await;
    ctx.publish(&queue, ["direct"]).await;
    let mut reader = ctx.consume(&queue, 2).await;
    for (exchange, key) in [(&*exchange, "order.created"), ("", &*queue)] {
        let delivery = reader.next().await;
        let address = delivery.address();
        assert_eq!((address.exchange_name(), address.routing_key()), (exchange, key));
        delivery.ack();
    }
}
