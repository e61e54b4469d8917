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
//!
//! # Batches and prefetch
//!
//! Workers and durable subscriptions claim and acknowledge messages in batches. A new message wakes the consumer that holds the
//! fewest. Each consumer prefetches about 100 ms of work: at least 48 messages with the default concurrency, and at most 3,000
//! messages or 4 MiB. If handlers slow down, the surplus returns to the queue within half a second, in order and without counting
//! an attempt.
//!
//! The prefetch stays fixed in each of these cases:
//!
//! - You set `prefetch`, or the concurrency is 1.
//! - The queue has a length limit, a time to live or a single active consumer.
//! - The queue's delivery limit is below 3.
//!
//! While the prefetch is above its minimum, an acknowledgement waits up to 10 ms for its batch. If the process crashes in that
//! time, the finished task runs again.
//!
//! # Length limits
//!
//! Length limits have three rare effects:
//!
//! - Messages from SQL and dead letters can exceed the limit if they arrive at the same moment.
//! - Publishing from SQL does not itself drop the oldest messages of a full queue. A connected program drops them, normally
//!   within 250 ms of the commit.
//! - Concurrent `serializable` transactions can fail to serialise when they publish to the same limited queue. This affects only
//!   queues that reject new messages when full.
//!
//! If you delete or change rows of `postrider_broker.messages` by hand, its triggers keep the counts and length limits right, so
//! leave them enabled. `Transport::purge` empties a long queue faster.
//!
//! # Locks
//!
//! The transport waits 100 ms for a lock, and then tries again. `Health::obstacle` lists up to four transactions that have held
//! locks in the schema for seconds, each with its `application_name`.
//!
//! # Copies and partial dumps
//!
//! The messages that consumers held during a dump return to their queues in the copy:
//!
//! - In another database, they return when the first program connects. That includes a copy by `create database … template`.
//!   Messages that were held through a pooler return after their lease.
//! - In the same database, they return after their lease. Replace the name of the schema everywhere in the dump.
//!
//! After `alter schema … rename`, or if only the qualified names were replaced, connecting fails with `Unsupported`, because the
//! functions still refer to the original.
//!
//! A partial dump may omit the rows of `messages`, `usage`, `consumers` or `bindings`. The first program to connect returns held
//! messages, and recounts each queue of up to 5 million messages. Messages without a queue are deleted. If you omit `bindings`,
//! start subscribers before publishers, so that they declare their bindings again.
//!
//! Do not omit rows that other rows refer to, such as those of `sessions` or `queues`. PostgreSQL then cannot restore the foreign
//! keys, and Postrider refuses the schema.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod batch;
mod browsing;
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
