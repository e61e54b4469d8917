//! Dead letters and their queues, as 276e62b has left them in brokers.

use postrider_core::{Action, Entity, Overflow, Queue, Result, Topology, Transport};

use crate::codes;

pub(crate) const PARKED_KEY: &str = "postrider-parked-key";
pub(crate) const PARKED_NUMBER: &str = "postrider-parked-number";

/// Returns today's name of the error code of a dead letter.
pub(crate) fn current_code(code: &str) -> &str {
    if code == "KEY_PARKED" { codes::KEY_BLOCKED } else { code }
}

/// Returns `wanted` without the size limits of the dead-letter queues that exist without one, or
/// nothing if there are none. The arguments of a queue cannot be changed.
pub(crate) async fn adopt_unlimited_queues(
    transport: &dyn Transport,
    wanted: &Topology,
) -> Result<Option<Topology>> {
    let mut adopted = wanted.clone();
    for step in transport.plan(wanted).await?.steps {
        let (Entity::Queue(queue), Action::Conflict(_)) = (step.entity, step.action) else {
            continue;
        };
        let Some(old) = without_limit(&queue) else { continue };
        if transport.plan(&Topology::new().queue(old.clone())).await?.is_up_to_date() {
            tracing::warn!(queue = %old.name, "dead-letter queue has no size limit");
            adopted.queues.retain(|queue| queue.name != old.name);
            adopted.queues.push(old);
        }
    }
    Ok((adopted != *wanted).then_some(adopted))
}

/// Returns the old form of `queue`, if it has the arguments of a dead-letter queue.
fn without_limit(queue: &Queue) -> Option<Queue> {
    let old = Queue::durable(queue.name.clone()).without_delivery_limit();
    let limited = old.clone().with_max_length_bytes(queue.max_length_bytes?);
    (limited.with_overflow(Overflow::RejectPublish) == *queue).then_some(old)
}
