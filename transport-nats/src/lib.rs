//! NATS JetStream as a broker for Postrider.
//!
//! [`Nats`] keeps each durable queue in a work-queue stream, on NATS 2.15 or later. It supports all that the patterns need,
//! except priorities.
//!
//! # Example
//!
//! ```no_run
//! # async fn example() -> postrider_core::Result<()> {
//! use postrider_core::{Queue, Topology, Transport};
//! use postrider_transport_nats::Nats;
//!
//! let transport = Nats::connect("nats://localhost").await?;
//! transport.declare(&Topology::new().queue(Queue::durable("send_email"))).await?;
//! # Ok(()) }
//! ```
//!
//! Any NATS client can then publish to the subject `postrider.queue.send_email`.

mod buffer;
mod catalog;
mod client;
mod clock;
mod counts;
mod dead_letter;
mod expiry;
mod header_json;
mod inspection;
mod lease;
mod link;
mod lock;
mod names;
mod options;
mod outbox;
mod overdue;
mod publisher;
mod record;
mod recovery;
mod relay;
mod removal;
mod reports;
mod revival;
mod router;
mod session;
mod streams;
mod subscription;
mod supervisor;
mod temporary;
mod topology;
mod transport;
mod upkeep;
mod url;
mod view;
mod wire;

pub use self::{options::Options, transport::Nats};
