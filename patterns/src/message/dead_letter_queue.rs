//! The size is limited, because a full disk of the broker blocks all publishers.

use postrider_core::{Binding, DeadLetter, Exchange, MAX_NAME_BYTES, Overflow, Queue, Topology};

use super::{Naming, derived_id};

/// Returns the exchange, the queue and the binding for the dead letters of `queue`.
///
/// The queue rejects messages above [`Naming::dead_letter_max_bytes`]. Without a delivery limit,
/// dead letters can be inspected any number of times.
#[must_use]
pub fn dead_letter_topology(naming: &Naming, queue: &str) -> Topology {
    let (exchange, name) = (naming.dead_letter_exchange(), naming.dead_letter_queue(queue));
    Topology::new()
        .exchange(Exchange::direct(exchange.clone()))
        .queue(inspected_queue(naming, name.clone()))
        .bind(Binding::queue(exchange, name.clone(), name))
}

/// Returns the queue that keeps the dead letters of `queue` as they were before an edit. Permissions and policies for a
/// prefix of the dead-letter queue cover it.
pub(crate) fn originals_queue(naming: &Naming, queue: &str) -> Queue {
    inspected_queue(naming, with_suffix(&naming.dead_letter_queue(queue), ".postrider.originals"))
}

fn inspected_queue(naming: &Naming, name: String) -> Queue {
    Queue::durable(name)
        .without_delivery_limit()
        .with_max_length_bytes(naming.dead_letter_max_bytes())
        .with_overflow(Overflow::RejectPublish)
}

/// Returns the option that makes the broker use the same dead-letter queue.
#[must_use]
pub fn dead_letter_route(naming: &Naming, queue: &str) -> DeadLetter {
    DeadLetter::to(naming.dead_letter_exchange()).with_routing_key(naming.dead_letter_queue(queue))
}

/// Returns a quorum queue whose dead letters go to the queue of [`dead_letter_topology`], or wait while that is missing.
pub(crate) fn dead_lettering_queue(naming: &Naming, name: &str) -> Queue {
    Queue::durable(name.to_owned())
        .with_dead_letter(dead_letter_route(naming, name))
        .with_at_least_once_dead_letters()
}

/// Returns the name of the queue, and of its exchange, that receives copies of the stored tasks among the dead letters of
/// `queue`. It is drained, so no queue of a user must have this name. Permissions for a prefix of `queue` cover it.
pub(crate) fn status_queue(queue: &str) -> String {
    with_suffix(queue, ".postrider.status")
}

pub(crate) const UNHANDLED_SUFFIX: &str = ".postrider.unhandled";

/// Returns the name of the queue in which the messages of `queue` wait for an instance with a handler. Permissions for a prefix of
/// `queue` cover it.
pub(crate) fn unhandled_queue(queue: &str) -> String {
    with_suffix(queue, UNHANDLED_SUFFIX)
}

/// Replaces the end of a name that would be too long by its hash.
fn with_suffix(queue: &str, suffix: &str) -> String {
    if queue.len() + suffix.len() <= MAX_NAME_BYTES {
        return format!("{queue}{suffix}");
    }
    let end = format!(".{}{suffix}", derived_id([queue.as_bytes()]).simple());
    format!("{}{end}", &queue[..queue.floor_char_boundary(MAX_NAME_BYTES - end.len())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_status_queues_differ() {
        let [a, b] = ['a', 'b'].map(|last| status_queue(&format!("{}{last}", "x".repeat(238))));
        assert_ne!(a, b);
        assert_eq!(a.len(), MAX_NAME_BYTES);
    }

    #[test]
    fn broker_and_postrider_use_the_same_dead_letter_queue() {
        let naming = Naming::default();
        let topology = dead_letter_topology(&naming, "billing.orders");
        let route = dead_letter_route(&naming, "billing.orders");
        assert_eq!(topology.exchanges[0].name, route.exchange);
        assert_eq!(Some(&topology.bindings[0].key), route.routing_key.as_ref());
        assert_eq!(topology.queues[0].name, "dead_letter_billing.orders");
    }
}
