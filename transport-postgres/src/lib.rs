//! PostgreSQL as a broker for Postrider.
//!
//! [`Postgres`] keeps queues, exchanges and messages in the tables of one schema, on PostgreSQL 15 or later, without
//! extensions. It supports all that the patterns need. Stream queues are not supported.
//!
//! # Example
//!
//! ```no_run
//! # async fn example() -> postrider_core::Result<()> {
//! use postrider_core::{Queue, Topology, Transport};
//! use postrider_transport_postgres::Postgres;
//!
//! let transport = Postgres::connect("postgres://shop@localhost/shop").await?;
//! transport.declare(&Topology::new().queue(Queue::durable("send_email"))).await?;
//! # Ok(()) }
//! ```
//!
//! A trigger, or a program in any language, can then submit a task in its own transaction:
//!
//! ```sql
//! select postrider_broker.publish(queue => 'send_email', body => '{"to": "ann@example.org"}');
//! ```

#![cfg_attr(docsrs, feature(doc_cfg))]

mod batch;
mod claim_limit;
mod claimed;
mod client;
mod consumer;
mod copies;
mod definition;
mod format;
mod holdings;
mod migrations;
mod obstruction;
mod options;
mod outbox;
mod publisher;
mod record;
mod recovery;
mod session;
mod signals;
mod single;
mod subscription;
mod supervisor;
mod topology;
mod transport;
mod upkeep;
mod vacuum;

pub use self::{
    migrations::{MIGRATIONS, migration_scripts},
    options::Options,
    transport::Postgres,
};
