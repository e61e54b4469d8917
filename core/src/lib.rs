//! The interface between Postrider's messaging patterns and its transports.
//!
//! A [`Transport`] is a connection to one broker. It declares a [`Topology`], opens publishers and
//! consumers, and reports in its [`Capabilities`] what the broker supports.
//!
//! The module [`adapter`] has parts for your own transport.
//!
//! # Example
//!
//! ```
//! use postrider_core::{Address, ConsumerOptions, Envelope, Error, Message, Queue, Topology};
//! use postrider_core::{PublisherExt, PublisherOptions, Transport};
//!
//! async fn greet(transport: &dyn Transport) -> Result<(), Error> {
//!     transport.declare(&Topology::new().queue(Queue::durable("greetings"))).await?;
//!
//!     let publisher = transport.publisher(PublisherOptions::default()).await?;
//!     let hello = Message::new("hello").with_content_type("text/plain");
//!     publisher.publish(Envelope::new(Address::queue("greetings"), hello)).await?;
//!
//!     let mut consumer = transport.consumer("greetings", ConsumerOptions::default()).await?;
//!     while let Some(delivery) = consumer.recv().await {
//!         let delivery = delivery?;
//!         println!("{:?}", delivery.message().body);
//!         delivery.ack();
//!     }
//!     Ok(())
//! }
//! ```
//!
//! # Delivery guarantee
//!
//! Messages are delivered at least once. A message is stored when its [`Confirm`] resolves to [`Verdict::Accepted`],
//! and leaves its queue when it is acknowledged. After a lost connection, unsettled messages are delivered again.

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod adapter;
mod address;
#[doc(hidden)]
pub mod amqp_rules;
pub mod browse;
mod capabilities;
mod confirm;
#[doc(hidden)]
pub mod connection;
mod consumer;
#[doc(hidden)]
pub mod deaths;
mod delivery;
mod env;
mod error;
mod escaped;
mod event;
#[doc(hidden)]
pub mod flush;
mod headers;
#[doc(hidden)]
pub mod matching;
mod message;
mod name;
pub mod options;
mod original_address;
mod publisher;
#[doc(hidden)]
pub mod recording;
mod replies;
mod republish;
mod revocation;
mod setting;
#[doc(hidden)]
pub mod sync;
mod topology;
mod transport;
#[doc(hidden)]
pub mod watch;
#[doc(hidden)]
pub mod window;

pub use address::{Address, Envelope, MAX_DELAY};
pub use capabilities::{Capabilities, Capability, Delay, ReplyMode};
pub use confirm::{Confirm, ConfirmSender, Verdict};
pub use consumer::{Consumer, ConsumerOptions, StreamStart};
pub use delivery::{Delivery, DeliveryInfo, HeldDelivery, Settlement, SettlementSink};
pub use env::Env;
pub use error::{Error, ErrorKind, Result};
pub use escaped::Escaped;
pub use event::{
    ConnectionState, ConsumerHealth, EventSender, Health, MissingResource, TransportEvent,
};
pub use headers::{CAUSATION_ID_HEADER, DEADLINE_HEADER, HeaderValue, Headers, KEY_HEADER};
pub use message::{MAX_HEADER_BYTES, MAX_HEADER_LEVELS, Message};
#[doc(hidden)]
pub use name::shared_name;
pub use name::{MAX_NAME_BYTES, check_declared_name, check_name, is_reserved_name};
pub use original_address::COPY_HEADERS;
pub use publisher::{Publisher, PublisherExt, PublisherOptions};
pub use replies::{Replies, ReplyAddress, ReplyAddressSender, ReplyOptions};
pub use revocation::Revocation;
#[doc(hidden)]
pub use setting::clamp_setting;
pub use topology::{
    Action, Binding, DeadLetter, Difference, Entity, Exchange, ExchangeKind, Existing, Overflow,
    Plan, Queue, QueueInfo, QueueKind, RetryDelay, Step, Target, Topology,
};
pub use transport::Transport;

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    pub use async_trait;
    pub use bytes;
    pub use chrono;
    pub use futures_util;
    #[cfg(feature = "serde")]
    pub use serde;
    pub use tokio;
    pub use uuid;
}
