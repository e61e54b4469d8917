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

#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod arguments;
mod blocked_runtime;
mod client;
mod connection_url;
mod consumer;
mod credentials;
pub mod delay;
#[doc(hidden)]
pub mod deprecated;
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
mod options;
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
mod tls;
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
pub use credentials::Credentials;
pub use delay::retry::{queue_retry_delay, retry_later};
pub use encryption::Encryption;
pub use endpoint::{Endpoint, Node};
pub use error::{
    closed, connection_lost, exchange_in_error, is_about_limit, is_about_unavailable_queue,
    no_answer, undeletable_queue,
};
pub use lock::lock;
pub use options::Options;
pub use outgoing::OutgoingBytes;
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
pub use tls::Tls;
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
