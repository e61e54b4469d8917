//! An SQLite file as a broker for Postrider.
//!
//! [`Sqlite`] keeps queues, exchanges and messages in the tables of a file, which the processes of one machine can share. It
//! supports all that the patterns need. Stream queues are not supported.
//!
//! # Example
//!
//! ```
//! # #[tokio::main] async fn main() -> postrider_core::Result<()> {
//! use postrider_core::{Address, Envelope, Message, PublisherExt, Queue, Topology, Transport};
//! use postrider_transport_sqlite::Sqlite;
//!
//! # let folder = tempfile::tempdir().unwrap();
//! # std::env::set_current_dir(&folder).unwrap();
//! let transport = Sqlite::connect("sqlite:shop.db").await?;
//! transport.declare(&Topology::new().queue(Queue::durable("orders"))).await?;
//!
//! let publisher = transport.publisher(Default::default()).await?;
//! // When this returns, the message is on the disk.
//! publisher.publish(Envelope::new(Address::queue("orders"), Message::new("3 CDs"))).await?;
//! # Ok(()) }
//! ```
//!
//! # The files
//!
//! The tables begin with `postrider_broker_`. Beside `shop.db`, the folder `shop.db-broker` has a lock for each open transport,
//! and 32 MiB in reserve for a full disk. The folder has no data, so a backup does not need it.
//! The broker frees the reserve when the disk is full, also at a start.
//!
//! # Other writers
//!
//! If the file has tables of your own, Postrider writes for at most four fifths of the time, so that your connections get their
//! turn.

mod broker;
mod engine;
mod folder;
mod format;
mod mailbox;
mod migrations;
mod options;
mod publisher;
mod recording;
#[doc(hidden)]
pub mod snapshot;
mod subscription;
mod transport;

use postrider_core::sync::lock;

pub use self::{migrations::MIGRATIONS, options::Options, transport::Sqlite};
