//! Queues, exchanges and bindings that together use each field of the catalog.

use std::sync::Arc;

use postrider::{
    Transport,
    core::{Binding, DeadLetter, Exchange, Overflow, Queue, Topology},
};
use postrider_compat_jobs::support::DAY;

fn topology() -> Topology {
    let limited = Queue::durable("limited")
        .with_message_ttl(DAY)
        .with_expires(2 * DAY)
        .with_retry_delay(3 * DAY, 4 * DAY)
        .with_max_length(100)
        .with_max_length_bytes(1 << 20)
        .with_delivery_limit(5)
        .with_dead_letter(DeadLetter::to("unrouted"))
        .with_overflow(Overflow::RejectPublish)
        .single_active_consumer();
    let rejecting = Queue::durable("rejecting")
        .with_dead_letter(DeadLetter::to("direct").with_routing_key("dead"))
        .with_overflow(Overflow::RejectPublish)
        .with_at_least_once_dead_letters();
    Topology::new()
        .exchange(Exchange::fanout("unrouted").transient().auto_delete())
        .exchange(Exchange::direct("direct"))
        .exchange(Exchange::topic("shop.orders").with_alternate("unrouted"))
        .exchange(Exchange::headers("by country").internal())
        .queue(limited)
        .queue(rejecting)
        .queue(Queue::durable("returning"))
        .queue(
            Queue::classic("latest")
                .with_max_length(1)
                .with_overflow(Overflow::DropHead)
                .auto_delete(),
        )
        .queue(Queue::durable("orders.ü"))
        // The name of its stream ends with a hash.
        .queue(Queue::durable("long".repeat(38)))
        .bind(Binding::queue("unrouted", "latest", ""))
        .bind(Binding::exchange("shop.orders", "by country", "order.*"))
        .bind(Binding::queue("by country", "orders.ü", "").with_argument("country", 49))
}

fn deleted() -> Topology {
    Topology::new().exchange(Exchange::direct("deleted"))
}

pub(super) async fn write(transport: &Arc<dyn Transport>) {
    transport.declare(&topology().and(deleted())).await.unwrap();
    transport.remove(&deleted()).await.unwrap();
}

pub(super) async fn check(transport: &Arc<dyn Transport>) {
    let plan = transport.plan(&topology()).await.unwrap();
    assert!(plan.is_up_to_date(), "{plan}");
    assert!(!transport.has_exchange("deleted").await.unwrap());
}
