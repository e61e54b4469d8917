//! Fits the queues and messages of the file to the new broker.

use postrider::{
    Transport,
    core::{COPY_HEADERS, Capabilities, Envelope, Headers, Topology, amqp_rules},
    nats,
    operations::{explain, relocation::protect_delay},
};

use super::reader::Found;

/// A broker has acted on these when the message was published, and no copy has them.
const ROUTING_HEADERS: [&str; 5] = ["CC", "BCC", "x-cc", "x-delay", "x-opt-delivery-time"];

fn is_nats(transport: &dyn Transport) -> bool {
    transport.messaging_system() == "nats"
}

/// Leaves out the queues that exist, because an operator may have created them with other arguments.
pub(super) async fn missing_topology(
    topology: &Topology,
    transport: &dyn Transport,
) -> postrider::Result<Topology> {
    let mut missing = Topology { queues: Vec::new(), ..topology.clone() };
    for queue in &topology.queues {
        if transport.queue_info(&queue.name).await?.is_none() {
            let mut queue = queue.clone();
            queue.max_priority = queue.max_priority.filter(|_| !is_nats(transport));
            missing.queues.push(queue);
        }
    }
    Ok(missing)
}

/// Returns the message to publish. It reaches only its queue, and keeps its address.
pub(super) fn copy_of(
    Found { queue, envelope, .. }: &Found<'_>,
    broker: &Capabilities,
) -> Envelope {
    let Envelope { address, message, delay, .. } = envelope;
    let original = message.original_address(address).unwrap_or_else(|| address.clone());
    let mut copy = message.republished_to_queue(&queue.name, &original, Headers::new(), broker);
    if broker.priority_levels == 0 {
        copy.message.priority = None;
    }
    // The file has accepted both of two messages with the same value, and NATS would drop one.
    copy.message.headers.remove(nats::DEDUPLICATION_ID);
    protect_delay(copy.after(*delay), broker)
}

/// Returns the name of a header that the copy of a message lacks.
pub(super) fn lost_header<'a>(original: &'a Envelope, copy: &Envelope) -> Option<&'a str> {
    let is_needless = |name: &str| {
        ROUTING_HEADERS.contains(&name)
            || COPY_HEADERS.contains(&name)
            || name == nats::DEDUPLICATION_ID
    };
    let mut names = original.message.headers.iter().map(|(name, _)| name);
    names.find(|name| !is_needless(name) && copy.message.headers.get(name).is_none())
}

/// Returns the bytes that count toward the limit of a queue, or why the broker would refuse the message.
pub(super) fn size(envelope: &Envelope, transport: &dyn Transport) -> Result<u64, String> {
    let broker = transport.capabilities();
    let checked = || {
        if is_nats(transport) {
            return nats::checked_size(envelope, broker);
        }
        envelope.check("publish", broker)?;
        if let Some(max) = broker.max_message_size.filter(|_| transport.url().starts_with("amqp10"))
        {
            amqp_rules::check_amqp10_size("publish", envelope, max)?;
        }
        Ok(envelope.message.body.len() as u64)
    };
    checked().map_err(|error| explain(&error))
}
