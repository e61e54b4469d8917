//! What servers and clients share about standby queues, which receive requests while the node of a service's queue is down.
//!
//! The service's queue is not deleted and declared on another node instead. RabbitMQ 4.3 cannot delete the queue of a node that
//! was shut down, and ends the connection that tries. After a partition, the old process of a deleted queue expires, and deletes
//! the new queue of that name.

use std::time::Duration;

use postrider_core::{
    Address, Capabilities, ConnectionState, Envelope, Error, ErrorKind, Message, QueueInfo,
    Transport,
};
use tokio::time::timeout;

/// RabbitMQ holds the lookup of a queue on a dead node for a minute.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long clients may send to a standby queue after they have found it open.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(5);

/// Whether standby queues are used. They are created during an outage, which a provisioned topology does not allow.
pub(crate) fn is_possible(broker: &Capabilities) -> bool {
    broker.cluster && broker.topology && !broker.provisioned && super::Need::STANDBY.is_met(broker)
}

const SUFFIX: &str = ".postrider-standby";

/// Returns the name that stands by for a queue or exchange.
pub(crate) fn name(name: &str) -> String {
    format!("{name}{SUFFIX}")
}

/// Returns the queue for which `name` stands by, if it is a standby queue.
pub(crate) fn original(name: &str) -> Option<&str> {
    name.strip_suffix(SUFFIX)
}

/// Returns where to send requests for `address` while its queue is down.
pub(crate) fn address(address: &Address) -> Address {
    match address {
        Address::Queue(queue) => Address::queue(name(queue)),
        Address::Exchange { exchange, routing_key } => {
            Address::exchange(name(exchange), routing_key.clone())
        }
    }
}

/// Returns the key that a standby exchange routes while a server takes the requests with `key` from a standby queue.
pub(crate) fn probe_key(key: &str) -> String {
    format!("open.{key}")
}

const PONG_TYPE: &str = "postrider.pong";

/// Returns the key with which a standby exchange routes [pings](ping) to the servers of the requests with `key`.
pub(crate) fn ping_key(key: &str) -> String {
    format!("ping.{key}")
}

/// Asks whether the queue of the requests for `address` is up. Only its servers know its name, and over AMQP 0.9.1, a full
/// queue rejects a request as one that is down.
pub(crate) fn ping(address: &Address, reply_to: &str) -> Envelope {
    let key = address.routing_key();
    let ping =
        Message::new("").with_correlation_id(key.to_owned()).with_reply_to(reply_to.to_owned());
    Envelope::new(Address::exchange(name(address.exchange_name()), ping_key(key)), ping.transient())
}

/// Returns the answer that the queue is up.
pub(crate) fn pong(ping: &Message) -> Option<Envelope> {
    let pong =
        Message::new("").with_type(PONG_TYPE).with_correlation_id(ping.correlation_id.clone()?);
    Some(Envelope::new(Address::Queue(ping.reply_to.clone()?), pong.transient()))
}

/// Returns the routing key whose queue is up, if `reply` is a [`pong`].
pub(crate) fn key_of_pong(reply: &Message) -> Option<&str> {
    reply.correlation_id.as_deref().filter(|_| reply.message_type.as_deref() == Some(PONG_TYPE))
}

/// The result of [`look_up`].
#[derive(Debug)]
pub(crate) enum Lookup {
    Answered(Option<QueueInfo>),
    /// The connection is open, but the queue does not answer. Its node is down, or the broker is slow.
    Silent,
    Failed(Error),
}

/// Looks up a queue within [`LOOKUP_TIMEOUT`]. Cancellation safe.
pub(crate) async fn look_up(transport: &dyn Transport, queue: &str) -> Lookup {
    let late = || Error::new(ErrorKind::Unavailable, "queue_info", "the broker did not answer");
    let found = timeout(LOOKUP_TIMEOUT, transport.queue_info(queue)).await;
    match found.unwrap_or_else(|_elapsed| Err(late())) {
        Ok(info) => Lookup::Answered(info),
        Err(error)
            if error.kind() == ErrorKind::Unavailable
                && transport.health().state == ConnectionState::Connected =>
        {
            Lookup::Silent
        }
        Err(error) => Lookup::Failed(error),
    }
}
