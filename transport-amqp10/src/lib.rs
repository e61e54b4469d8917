//! Connects Postrider to RabbitMQ 4 and other brokers over AMQP 1.0.
//!
//! Applications usually enable the feature `amqp10` of the crate `postrider`, which includes this transport.
//! The crate `postrider-amqp` describes what both AMQP transports have in common.
//!
//! # Example: publish and consume
//!
//! ```no_run
//! use postrider_core::{Address, ConsumerOptions, Envelope, Message, Queue, Topology};
//! use postrider_core::{PublisherExt, PublisherOptions, Transport};
//! use postrider_transport_amqp10::Amqp10;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), postrider_core::Error> {
//! let transport = Amqp10::connect("amqp10://guest:guest@localhost").await?;
//! transport.declare(&Topology::new().queue(Queue::durable("orders"))).await?;
//! let mut orders = transport.consumer("orders", ConsumerOptions::default()).await?;
//!
//! let publisher = transport.publisher(PublisherOptions::default()).await?;
//! publisher.publish(Envelope::new(Address::queue("orders"), Message::new("3 CDs"))).await?;
//!
//! let order = orders.recv().await.expect("the consumer has not ended")?;
//! assert_eq!(order.message().body, "3 CDs");
//! order.ack();
//! # Ok(()) }
//! ```
//!
//! # Sessions
//!
//! The first 32 consumers and busy publishers each get their own session. Further ones share sessions, if possible with others of
//! their kind. A permission error interrupts all consumers and publishers of its session.
//!
//! A consumer that starts or stops at the start of a network partition can block its session. The other consumers of that session
//! then hold their messages for up to `net_ticktime` plus 5 seconds, until the broker requeues them.
//!
//! # Replies
//!
//! On RabbitMQ 4.2 and later, `Transport::replies` supports all three reply modes. On RabbitMQ 4.0 and 4.1, `Direct` fails with
//! `Unsupported`. Other brokers support no reply mode.
//!
//! - With `Direct`, RabbitMQ drops replies above the prefetch of the client. Set `ReplyOptions::prefetch` to twice the number of
//!   requests in flight.
//! - A reply to a `Direct` address has the verdict `Accepted` even if the client has disconnected. To detect this, call
//!   `queue_info` with the address: it returns `None`.
//!
//! # Checks of exchanges
//!
//! The transport checks whether an exchange exists by trying to bind the nonexistent queue `postrider.nowhere`. If the user may
//! not do that, the transport attaches a link to the exchange instead, which needs only `write` on the exchange.
//!
//! # Messages that cross protocols
//!
//! If a message is published over one AMQP protocol and consumed over the other, RabbitMQ changes some headers:
//!
//! - Lists and maps are kept only if the name of their header begins with `x-`.
//! - Headers with bytes arrive as text over AMQP 0.9.1 if they are valid UTF-8. Headers with text arrive as bytes over AMQP 1.0
//!   if they exceed 4,096 bytes or contain a NUL.
//! - The `app_id` of AMQP 0.9.1 is the `group-id` of AMQP 1.0. `Message::app_id` stands for both.
//! - Times are rounded to whole seconds over AMQP 0.9.1.
//! - Before RabbitMQ 4.2, a `reply_to` from AMQP 0.9.1 arrives as a queue name and not as an address. Clients without Postrider
//!   may not be able to reply to it.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod address;
mod admin;
mod codec;
mod connection;
mod consumer;
mod dialect;
mod error;
mod exclusive_queues;
mod management;
mod message;
mod profile;
mod provisioned;
mod publisher;
mod replies;
mod sasl;
mod sessions;
mod uri;
mod wire;

use postrider_amqp::Endpoint;
use postrider_core::{Error, Result};

pub use postrider_amqp::{AmqpTransport, Credentials, Options, Tls};
pub use profile::{Broker, Profile};

use crate::connection::Amqp10Connector;

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    pub use postrider_core;
    pub use postrider_core::reexports::*;
}

/// Connects to a broker over AMQP 1.0.
#[derive(Debug)]
pub enum Amqp10 {}

impl Amqp10 {
    /// Connects to a URL such as `amqp10://user:password@host:5672/vhost`, inside a tokio runtime. Names in the URL are
    /// percent-encoded. `amqp10s` selects TLS, and needs the crate feature `tls`. Several hosts, separated by commas, are
    /// tried in turn. Cancellation safe.
    ///
    /// | option | value | default |
    /// |---|---|---|
    /// | `heartbeat` | seconds, from 2 up to 49 days; 0 is no limit | 30 |
    /// | `auth_mechanism` | `plain`, `anonymous`, `external` (client certificate) | `plain` |
    /// | `profile` | `rabbitmq`, `rabbitmq3`, `generic` | detected |
    /// | `topology` | `provisioned` | |
    /// | `queue_address`, `exchange_address` | see [`Profile`] | |
    ///
    /// The URL also accepts the options of [`Options`]. Others are errors.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`](postrider_core::ErrorKind::Invalid) for an invalid URL, and outside of a tokio runtime.
    /// - [`ErrorKind::Unavailable`](postrider_core::ErrorKind::Unavailable) if the broker cannot be reached in time.
    /// - [`ErrorKind::Unauthorized`](postrider_core::ErrorKind::Unauthorized) if the broker refuses the credentials or the
    ///   virtual host.
    /// - [`ErrorKind::Unsupported`](postrider_core::ErrorKind::Unsupported) for another protocol or kind of server.
    pub async fn connect(url: &str) -> Result<AmqpTransport> {
        Self::connect_with(url, Options::default()).await
    }

    /// Connects with `options`.
    ///
    /// # Errors
    ///
    /// See [`connect`](Self::connect).
    pub async fn connect_with(url: &str, options: Options) -> Result<AmqpTransport> {
        Self::connect_to(url, Profile::default(), options).await
    }

    /// Connects to a broker with a [`Profile`], which the options of the URL override.
    ///
    /// # Errors
    ///
    /// See [`connect`](Self::connect).
    pub async fn connect_to(
        url: &str,
        profile: Profile,
        mut options: Options,
    ) -> Result<AmqpTransport> {
        let uri = uri::parse(url, &mut options)?;
        let url = uri.url.redacted.clone();
        let endpoint = Endpoint::from_url(&uri.url, &options)?;
        let mut profile = profile.overridden_by(&uri.profile);
        profile.provisioned |= options.provisioned;
        profile.check().map_err(|error: Error| error.with_context("url", url.clone()))?;
        AmqpTransport::open(url, Amqp10Connector::new(uri, endpoint, profile), options).await
    }
}
