//! An in-process message broker to develop and test services that use Postrider.
//!
//! It supports exchanges, publisher confirms, prefetch, message TTLs, priorities, dead-lettering
//! and delivery limits, with the rules of RabbitMQ 4.3. To run a program on RabbitMQ instead,
//! change its URL.
//!
//! # Example: two services on one broker
//!
//! ```
//! use postrider_core::{Address, ConsumerOptions, Envelope, Message, Queue, Topology};
//! use postrider_core::{PublisherExt, PublisherOptions, Transport};
//! use postrider_transport_inmemory::InMemory;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), postrider_core::Error> {
//! let shop = InMemory::connect("memory://shop")?;
//! let warehouse = InMemory::connect("memory://shop")?;
//!
//! warehouse.declare(&Topology::new().queue(Queue::durable("orders"))).await?;
//! let mut orders = warehouse.consumer("orders", ConsumerOptions::default()).await?;
//!
//! let publisher = shop.publisher(PublisherOptions::default()).await?;
//! publisher.publish(Envelope::new(Address::queue("orders"), Message::new("3 CDs"))).await?;
//!
//! let order = orders.recv().await.expect("the consumer is open")?;
//! assert_eq!(order.message().body, "3 CDs");
//! order.ack();
//! # Ok(()) }
//! ```
//!
//! # Time
//!
//! The broker uses Tokio's clock. With a paused clock, tests run hours of delays and expiry in
//! milliseconds.
//!
//! # Faults
//!
//! [`InMemory::drop_connection`] simulates a connection loss. The [`Broker`] can [raise an
//! alarm](Broker::raise_alarm), [hold confirms](Broker::hold_confirms), and be
//! [stopped](Broker::stop) and [started](Broker::start).
//!
//! # Refuse what RabbitMQ refuses
//!
//! By default the broker accepts a little more than RabbitMQ, such as a delay together with a time to live. With
//! `memory://?strict=amqp`, that fails in a test too. See [`Strictness`].
//!
//! # Limits
//!
//! There are no stream queues, and messages are lost when the process ends.

mod broker;
mod browser;
mod connection;
mod consumer;
mod flow_control;
mod phase;
mod publisher;
mod queue;
mod record;
mod recorder;
mod registry;
mod rules;
mod strictness;
mod timer;
mod topology;
mod transport;
mod url;

pub use broker::Broker;
pub use strictness::Strictness;
pub use transport::InMemory;

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    pub use postrider_core;
    pub use postrider_core::reexports::*;
}
