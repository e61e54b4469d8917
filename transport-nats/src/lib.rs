//! NATS JetStream as a broker for Postrider.
//!
//! [`Nats`] keeps each durable queue in a work-queue stream, on NATS 2.12 or later. It supports all that the patterns need,
//! except priorities and consumer timeouts.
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
//! Any NATS client can then publish to the subject `postrider.queue.send_email`. [`Import`] and [`Export`] connect the
//! subjects of other programs.

mod bridge;
mod buffer;
mod calls;
mod catalog;
mod client;
mod clock;
mod congestion;
mod counts;
mod credentials;
mod dead_letter;
mod definitions;
mod expiry;
mod export;
mod handover;
mod header_json;
mod identity;
mod import;
mod inspection;
mod lease;
mod letter;
mod link;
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
mod slots;
mod storage_limit;
mod streams;
mod subscription;
mod supervisor;
mod temporary;
mod topology;
mod transport;
mod twins;
mod upkeep;
mod url;
mod view;
mod wire;

#[doc(hidden)]
pub use self::publisher::checked_size;
pub use self::{
    definitions::definitions,
    export::Export,
    import::{Import, SUBJECT},
    options::Options,
    publisher::DEDUPLICATION_ID,
    transport::Nats,
};
