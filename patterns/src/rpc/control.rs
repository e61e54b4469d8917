//! Control messages from clients to servers: cancellations, credit for streamed replies, and
//! probes.

use std::{hash::Hash, sync::Arc, time::Duration};

use postrider_core::{
    Address, Binding, Envelope, Exchange, HeaderValue, Message, Overflow, Queue, Topology,
};
use uuid::Uuid;

use crate::message::{Naming, derived_id, headers};

const CANCEL: &str = "postrider.cancel";
const CREDIT: &str = "postrider.credit";
const PROBE: &str = "postrider.probe";

const MESSAGE_TTL: Duration = Duration::from_secs(60);

/// When a control queue is full, its oldest messages are dropped.
const MAX_QUEUED: u64 = 10_000;

pub(super) const BROADCAST_KEY: &str = "all";
const CONTROL_KEY: &str = "cancel";

/// Returns the exchange that routes to all servers of `service`.
pub(super) fn exchange(naming: &Naming, service: &str) -> Topology {
    Topology::new().exchange(Exchange::direct(naming.rpc_exchange(service)))
}

pub(super) struct Instance {
    pub(super) id: String,
    pub(super) broadcast_queue: String,
    pub(super) control_queue: String,
}

impl Instance {
    pub(super) fn new(naming: &Naming, service: &str, id: String) -> Self {
        let queue = |purpose| naming.rpc_instance_queue(service, purpose, &id);
        Self { broadcast_queue: queue("all"), control_queue: queue("control"), id }
    }

    pub(super) fn topology(&self, naming: &Naming, service: &str, max_waiting: u64) -> Topology {
        let mut control = self.control(naming, service);
        control.exchanges.clear();
        self.broadcast(naming, service, max_waiting).and(control)
    }

    pub(super) fn broadcast(&self, naming: &Naming, service: &str, max_waiting: u64) -> Topology {
        let queue = Queue::exclusive(self.broadcast_queue.clone()).with_max_length(max_waiting);
        bound(naming, service, queue.with_overflow(Overflow::RejectPublish), BROADCAST_KEY)
    }

    pub(super) fn control(&self, naming: &Naming, service: &str) -> Topology {
        let queue = Queue::exclusive(self.control_queue.clone()).with_max_length(MAX_QUEUED);
        bound(naming, service, queue, CONTROL_KEY)
    }
}

fn bound(naming: &Naming, service: &str, queue: Queue, key: &'static str) -> Topology {
    let binding = Binding::queue(naming.rpc_exchange(service), queue.name.clone(), key);
    exchange(naming, service).queue(queue.replaceable().auto_delete()).bind(binding)
}

/// Identifies a call by the correlation ID and reply address of a message.
///
/// It shares the message, so that creating a key copies nothing.
#[derive(Debug, Clone)]
pub(super) struct CallKey(Arc<Envelope>);

impl CallKey {
    /// Returns `None` for a message without correlation ID or reply address.
    pub(super) fn of(envelope: &Arc<Envelope>) -> Option<Self> {
        let message = &envelope.message;
        (message.correlation_id.is_some() && message.reply_to.is_some())
            .then(|| Self(Arc::clone(envelope)))
    }

    /// Returns a hash that can be stored without the message.
    pub(super) fn id(&self) -> Uuid {
        let (correlation_id, reply_to) = self.parts();
        derived_id([correlation_id, reply_to].map(|part| part.unwrap_or_default().as_bytes()))
    }

    fn parts(&self) -> (Option<&str>, Option<&str>) {
        let message = &self.0.message;
        (message.correlation_id.as_deref(), message.reply_to.as_deref())
    }
}

impl PartialEq for CallKey {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for CallKey {}

impl Hash for CallKey {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.parts().hash(state);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ControlMessage {
    Cancel,
    /// The number of frames that may be sent, counted from the start of the stream.
    Credit(u64),
}

impl ControlMessage {
    pub(super) fn decode(message: &Message) -> Option<Self> {
        match message.message_type.as_deref()? {
            CANCEL => Some(Self::Cancel),
            CREDIT => credit_of(message).map(Self::Credit),
            _ => None,
        }
    }
}

pub(super) fn credit_of(message: &Message) -> Option<u64> {
    let credit = message.headers.get(headers::STREAM_CREDIT).and_then(HeaderValue::as_int)?;
    u64::try_from(credit).ok()
}

pub(super) fn count_header(count: u64) -> HeaderValue {
    HeaderValue::Int(i64::try_from(count).unwrap_or(i64::MAX))
}

pub(super) fn is_keep_alive(message: &Message) -> bool {
    let has = |name| message.headers.get(name).is_some_and(|value| !value.is_null());
    has(headers::STREAM_RUN) && !has(headers::STREAM_SEQ)
}

fn control_message(kind: &'static str) -> Message {
    Message::new("").with_type(kind).with_ttl(MESSAGE_TTL).transient()
}

/// Returns the address of the control queues of all servers, because a client does not know which
/// of them has its request.
pub(super) fn all_servers(exchange: String) -> Address {
    Address::exchange(exchange, CONTROL_KEY)
}

pub(super) fn cancel(to: Address, correlation_id: String, reply_to: &str) -> Envelope {
    let message = control_message(CANCEL).with_correlation_id(correlation_id);
    Envelope::new(to, message.with_reply_to(reply_to.to_owned()))
}

pub(super) fn credit(
    control_queue: String,
    correlation_id: String,
    reply_to: &str,
    credit: u64,
) -> Envelope {
    let message = control_message(CREDIT)
        .with_correlation_id(correlation_id)
        .with_reply_to(reply_to.to_owned())
        .with_header(headers::STREAM_CREDIT, count_header(credit));
    Envelope::new(Address::queue(control_queue), message)
}

/// Returns a message that servers ignore. It is unroutable if there is no server.
pub(super) fn probe(exchange: String) -> Envelope {
    Envelope::new(all_servers(exchange), control_message(PROBE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_messages_identify_their_call() {
        let request = |reply_to| {
            let message = Message::new("").with_correlation_id("7").with_reply_to(reply_to);
            Arc::new(Envelope::new(Address::queue("rpc_math"), message))
        };
        let (ours, theirs) = (request("ours"), request("theirs"));
        assert_ne!(CallKey::of(&ours), CallKey::of(&theirs));
        for (control, expected) in [
            (cancel(all_servers("rpc_math".into()), "7".into(), "ours"), ControlMessage::Cancel),
            (credit("control".into(), "7".into(), "ours", 40), ControlMessage::Credit(40)),
        ] {
            assert_eq!(ControlMessage::decode(&control.message), Some(expected));
            assert_eq!(CallKey::of(&ours), CallKey::of(&Arc::new(control)));
        }
        for other in [&ours.message, &probe("rpc_math".into()).message] {
            assert_eq!(ControlMessage::decode(other), None);
        }
    }
}
