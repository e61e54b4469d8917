//! The common layer of Postrider's AMQP transports: recovery, consumers, publishers, delay queues, and the
//! differences between versions of RabbitMQ.
//!
//! Applications use `postrider-transport-amqp091` or `postrider-transport-amqp10`. These crates
//! implement the traits in [`protocol`] and open an [`AmqpTransport`].
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//! use postrider_amqp::{AmqpTransport, Connector, Options};
//! use postrider_core::Result;
//!
//! async fn connect(connector: Arc<dyn Connector>) -> Result<AmqpTransport> {
//!     AmqpTransport::open("amqp://localhost".to_owned(), connector, Options::default()).await
//! }
//! ```
//!
//! # Choice of a host
//!
//! | a host | the transport |
//! |---|---|
//! | is down, or the attempt fails with an error | tries the next one at once |
//! | does not answer, for example because it is frozen | also tries the next one after 2 seconds, and takes the first that answers |
//! | is a name with several addresses | tries each address in the same way. Both connections go to one address |
//! | uses TLS | checks the certificate against that host's name |
//!
//! The transport pauses only after all hosts have failed. The error then names the cause for each host. It is `Unauthorized` if
//! any host refused the credentials. Even then, `wait_for_broker` keeps retrying while another host is unavailable.
//!
//! # Prefetch
//!
//! On RabbitMQ 4.3, the prefetch of workers and unordered durable subscriptions follows the speed of their handlers:
//!
//! - It **starts** at three times the concurrency.
//! - It **doubles** whenever the handlers finish twice the current prefetch in 100 ms. The maximum is 1,000 messages or 4 MiB,
//!   estimated from the size of recent messages.
//! - It **resets** when a message has waited half a second for a handler, or after a minute with little work. It also resets if
//!   messages become so large that a full prefetch would exceed 8 MiB.
//!
//! At a reset, surplus messages return to the queue. Stored tasks that were redriven stay with their worker.
//!
//! The prefetch adapts on default queues. It stays fixed in each of these cases:
//!
//! - You set `prefetch` or `consumer_timeout`, or the concurrency is 1.
//! - The queue is not a quorum queue with a delivery limit of 3 or more.
//! - The queue has a length limit or a single active consumer.
//! - The user may not read the arguments of the queue.
//!
//! # OAuth 2 tokens
//!
//! The transport reads the file or callback again after a third of the token's lifetime, or after an hour at most. Close to the
//! expiry, it reads up to once a second. When it finds a token that expires later, it sends that token to the broker.
//!
//! # A blocked runtime
//!
//! The transport logs the warning "the tokio runtime was blocked" after a block of half the heartbeat, or of 15 seconds if that
//! is less. With `heartbeat=0`, there is no warning.
//!
//! # The limit on channels
//!
//! RabbitMQ enforces a limit on channels by closing the connection. The transport reconnects and repeats the operation, because
//! other clients may free their channels. After the operation timeout, the error names the limit. While the transport reconnects,
//! its health names it too.
//!
//! # Checks of an idle instance
//!
//! An idle instance makes about three lookups a second. It changes no metadata, but RabbitMQ replicates two of its checks like a
//! change:
//!
//! - With several hosts in the URL, it checks that its node has a majority.
//! - AMQP 0.9.1 cannot look up bindings. Every 30 seconds, an instance therefore binds its subscriptions, dead-letter queues and
//!   waiting delays again.
//!
//! # Replaceable queues
//!
//! Each replaceable queue has two exchanges, and each connection has an empty quorum queue, its *lease*. No messages pass through
//! the lease. The broker deletes the exchanges and the lease within seconds after the process ends.
//!
//! The names of the exchanges and the lease differ from the queue's name only in the last digits of its ID. The same permissions
//! therefore apply. If the broker refuses these names, the transport logs a warning and uses the queue alone.
//!
//! A transport keeps its lease if it reconnects to the same host within about a second. Otherwise it takes a lease with another
//! name, because a cut-off node may still have the old one. RabbitMQ keeps the name of each quorum queue in memory until the node
//! restarts. To limit the number of names, the transport reuses a name after ten minutes.
//!
//! # Unavailable queues
//!
//! A classic queue is unavailable while its node is down:
//!
//! - `queue_info`, `plan`, `declare`, `purge` and a new consumer fail with `Unavailable`, never `NotFound`: at once if the node was
//!   shut down, otherwise after the operation timeout. They succeed if the queue returns earlier.
//! - An existing consumer waits, and continues when the queue is back or was declared again. `Health::missing` lists the queue 3
//!   seconds after the broker has ended the consumer, at the latest.
//! - Publishing has the verdict `Rejected`. Over AMQP 1.0, the reason is `queue '…' is unavailable`.
//! - `remove` deletes the queue with its messages if the node was killed or does not respond. It fails with `Unavailable` if the node
//!   was shut down, because RabbitMQ 4.3 cannot delete the queue then.
//!
//! To check a queue quickly, put your own timeout around `queue_info`.
//! Repeated checks do not pile up. RabbitMQ holds such a request for a minute or longer, and the transport sends the next request
//! only after the answer.
//!
//! The transport opens further connections in two cases.
//!
//! - Over AMQP 0.9.1, it opens two connections to remove an unavailable queue, because RabbitMQ may end the connection that
//!   tries.
//! - Over AMQP 1.0, each lookup of an unavailable queue occupies one of a connection's 64 sessions. The transport opens another
//!   connection for each 18 such lookups at once, up to 8 connections. It closes them after a few idle minutes.
//!
//! # Network partitions
//!
//! With several hosts in the URL, the transport checks its node twice per `heartbeat`, by deleting the nonexistent exchange
//! `postrider.nowhere`. If the node has no majority, the transport moves to a node that has one. If the majority is still
//! electing a leader, the move follows within 5 seconds of the election. New connections also prefer a node with a majority.
//!
//! While a node is frozen or cut off, RabbitMQ needs up to 7 seconds to create a quorum queue.
//!
//! # Details of the URL
//!
//! - A host is a name, an IPv4 address, or an IPv6 address such as `[::1]`.
//! - For the virtual host with the empty name, add `?empty_vhost=true`.
//! - Whitespace around the URL is ignored.
//!
//! # Limits
//!
//! - If you lower `frame_max`, keep it 16 KiB above the size of your largest headers.
//! - If you publish to an internal or forbidden exchange, other unconfirmed messages can have the verdict `Unknown`.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod arguments;
mod blocked_runtime;
mod client;
mod connection_url;
mod consumer;
pub mod delay;
#[cfg_attr(not(feature = "tls"), path = "no_encryption.rs")]
mod encryption;
mod endpoint;
mod error;
mod existing;
mod isolation;
mod lent_link;
mod lock;
mod lost_exchange;
mod majority;
mod outgoing;
mod permission;
mod prefetch;
pub mod protocol;
mod provisioned;
mod publisher;
mod received;
mod record;
mod recovery;
mod replaceable;
mod rotation;
mod secrets;
mod socket;
mod status;
mod subscription;
mod supervisor;
#[cfg(test)]
mod tests;
mod token;
mod transport;
mod turns;
mod unacked;
mod url;
mod version;
mod wait;
mod writer;

pub use arguments::{Argument, difference, exchange_arguments, queue_arguments};
pub use client::{Client, ClientHandle};
pub use connection_url::ConnectionUrl;
pub use consumer::ConsumerState;
pub use delay::retry::{queue_retry_delay, retry_later};
pub use encryption::Encryption;
pub use endpoint::{Endpoint, Node};
pub use error::{
    closed, connection_lost, exchange_in_error, is_about_limit, is_about_unavailable_queue,
    no_answer, undeletable_queue,
};
pub use lock::lock;
pub use outgoing::OutgoingBytes;
pub use postrider_core::options::{Credentials, Options, Tls};
pub use prefetch::Prefetch;
pub use protocol::{
    Administration, Call, Connection, Connector, FoundQueue, PublisherLink, QueueProperties,
};
pub use publisher::PendingPublish;
pub use received::{set_counters, take_properties};
pub use record::{TopologyRecord, is_temporary_exchange};
pub use recovery::resume;
pub use socket::{Stream, connect, connect_error};
pub use status::ConnectionStatus;
pub use subscription::{Changes, Subscription};
pub use transport::AmqpTransport;
pub use turns::{QueueRequest, Turn, Turns};
pub use unacked::{Ack, Delivered};
pub use url::{BrokerUrl, escaping_error, lowercase_scheme, set_option};
pub use version::Version;
pub use wait::{wait_for_answer, wait_until};

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    pub use postrider_core;
    pub use postrider_core::reexports::*;
    pub use tokio_util;
}

/// The header that identifies returned messages over AMQP 0.9.1 if their message IDs are not
/// unique. Transports remove it from received messages.
pub const PUBLISH_ID_HEADER: &str = "postrider-publish-id";
