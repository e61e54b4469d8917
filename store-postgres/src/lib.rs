//! Keeps the durable state of Postrider, such as sagas, schedules and the outbox, in PostgreSQL.
//!
//! This [`Store`] needs PostgreSQL 15 or later, and any number of processes can share it.
//!
//! # Example: write your own tables and publish an event, or do neither
//!
//! The SQL function `postrider.commit` applies [`Changes`](postrider_patterns::Changes) as a part of your transaction. It works
//! with any driver. This example
//! uses sqlx, for which the crate `postrider` has the shortcut `Postrider::in_transaction`:
//!
#![cfg_attr(feature = "live-broker", doc = " ```")]
#![cfg_attr(not(feature = "live-broker"), doc = " ```no_run")]
//! use postrider::{Event, EventBus, HandlerError, Store};
//! use postrider::postgres::{PostgresStore, to_json};
//! use serde::{Deserialize, Serialize};
//! use sqlx::PgPool;
//!
//! #[derive(Serialize, Deserialize)]
//! struct OrderCreated { order: i32 }
//!
//! impl Event for OrderCreated {
//!     const TYPE: &'static str = "order.created";
//! }
//!
//! async fn create(pool: &PgPool, bus: &EventBus, order: i32) -> Result<(), HandlerError> {
//!     let created = to_json(&bus.outbox(&OrderCreated { order })?)?;
//!     let mut tx = pool.begin().await?;
//!     # let sql = "create temp table orders (id int) on commit drop";
//!     # sqlx::query(sql).execute(&mut *tx).await?;
//!     sqlx::query("insert into orders (id) values ($1)").bind(order).execute(&mut *tx).await?;
//!     sqlx::query("select postrider.commit($1)").bind(created).execute(&mut *tx).await?;
//!     Ok(tx.commit().await?)
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), HandlerError> {
//! # let url = std::env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL");
//! # let url = url.as_str();
//! # let transport = postrider_transport_inmemory::InMemory::connect("memory://")?;
//! # let transport: std::sync::Arc<dyn postrider_core::Transport> = std::sync::Arc::new(transport);
//! # let bus = EventBus::new(&transport).await?;
//! let store = PostgresStore::connect(url).await?;
//! let pool = PgPool::connect(url).await?;
//! create(&pool, &bus, 7).await?;
//! // Without it, the relay publishes the event after its next poll.
//! store.notify();
//! # let messages = store.outbox(&postrider::store::OutboxQuery::all(1_000)).await?;
//! # let envelopes = messages.iter().filter_map(|queued| queued.message.envelope().ok());
//! # assert!(envelopes.into_iter().any(|envelope| envelope.address.routing_key() == "order.created"));
//! # Ok(())
//! # }
//! ```
//!
//! An [`OutboxRelay`](postrider_patterns::OutboxRelay) publishes the event. The function fails with the code `PR409` if
//! the changes conflict with others. It holds locks until the end of the transaction, so call it last.
//!
//! # Example: handle an RPC request once
//!
//! The handler commits its effects together with its reply. A repeated request receives the same reply, even after a
//! crash.
//!
#![cfg_attr(feature = "live-broker", doc = " ```")]
#![cfg_attr(not(feature = "live-broker"), doc = " ```no_run")]
//! use std::sync::Arc;
//!
//! use postrider::{Context, HandlerError, RpcServer, Store};
//! use postrider::postgres::{PostgresStore, to_json};
//! use sqlx::PgPool;
//! # use postrider_core::Transport;
//! # use postrider_patterns::RpcClient;
//! # use postrider_transport_inmemory::InMemory;
//!
//! /// Creates an order, and returns its number.
//! async fn create(pool: PgPool, cents: i32, context: Context) -> Result<i32, HandlerError> {
//!     let mut tx = pool.begin().await?;
//!     # let sql = "create temp table orders (number serial, cents int) on commit drop";
//!     # sqlx::query(sql).execute(&mut *tx).await?;
//!     let insert = "insert into orders (cents) values ($1) returning number";
//!     let number = sqlx::query_scalar(insert).bind(cents).fetch_one(&mut *tx).await?;
//!     let changes = context.completion().await?.reply(&number)?;
//!     let commit = sqlx::query("select postrider.commit($1)").bind(to_json(&changes)?);
//!     commit.execute(&mut *tx).await.map_err(|error| {
//!         let database = error.as_database_error();
//!         if database.is_some_and(|error| error.code().as_deref() == Some("PR409")) {
//!             // The handler runs again.
//!             return HandlerError::conflict(error.to_string());
//!         }
//!         error.into()
//!     })?;
//!     tx.commit().await?;
//!     Ok(number)
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let url = std::env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL");
//! # let url = url.as_str();
//! # let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://")?);
//! let store: Arc<dyn Store> = Arc::new(PostgresStore::connect(url).await?);
//! let pool = PgPool::connect(url).await?;
//! let server = RpcServer::new("orders")
//!     .method_named("create", move |cents: i32, context| create(pool.clone(), cents, context))
//!     .idempotent_with(&store);
//! # let _running = server.start(&transport).await?;
//! # let client = RpcClient::new(&transport).await?;
//! # let key = transport.env().new_id().to_string();
//! # let options = postrider_patterns::CallOptions::default().with_idempotency_key(key);
//! # for _ in 0..2 {
//! #     let number: i32 = client.call_named("orders", "create", &1_177, options.clone()).await?;
//! #     assert_eq!(number, 1);
//! # }
//! # Ok(())
//! # }
//! ```
//!
//! # URL and tables
//!
//! The URL is that of libpq, such as `postgres://user:password@host/database?sslmode=verify-full`. Encryption needs the
//! feature `tls`. The tables and functions are in the schema `postrider`, or in that of the parameter `schema`.
//! [`PostgresStore::connect`] creates and updates them with the [`MIGRATIONS`], and needs the permission for it only if
//! they are outdated.
//!
//! The guide `docs/stores.md` describes the parameters, permissions, backups, poolers and failover.
//!
//! # Connections
//!
//! A process that waits for commits uses one connection of its pool to listen for wake-ups, on a channel with the name of the
//! schema. Behind a pooler it cannot listen, and polls every 100 ms instead of 400.
//!
//! When a statement takes more than 2 seconds, the store opens one more connection, outside of the pool, to check for a failover.
//!
//! Behind `PgBouncer`, the store leaves no settings, prepared statements or locks in a session. PostgreSQL must then plan each
//! read again.
//!
//! A commit with more than 500 different message keys is slower. A store runs only one such commit at a time.
//!
//! # Further parameters of libpq
//!
//! - `load_balance_hosts` has no effect, because all connections need the primary.
//! - `ssl=true` and `requiressl=1` are the same as `sslmode=require`.
//!
//! These values are accepted, because the store behaves so anyway. Other values of their parameters fail:
//!
//! - `client_encoding=utf8` or `auto`, and `replication=false`
//! - `gssencmode=disable` or `prefer`, and `gssdelegation=0`
//! - `sslcertmode=allow`, `sslcompression=0` and `sslsni=1`
//! - `ssl_min_protocol_version` up to `TLSv1.2`, and `ssl_max_protocol_version=TLSv1.3`

#![cfg_attr(docsrs, feature(doc_cfg))]

mod changes;
mod clock;
mod database;
#[cfg(any(feature = "sqlx09", feature = "diesel-async010"))]
mod joining;
mod lookups;
mod migrations;
mod outlook;
#[cfg(test)]
mod plans;
mod queries;
mod search;
mod upkeep;
mod wake_ups;
mod writer;

use std::{any::Any, sync::Arc};

use postrider_core::{Error, ErrorKind, Result, connection::SecretSources};
use postrider_patterns::{
    store::{Store, Topics},
    upgrade,
};

pub use self::{
    changes::to_json,
    migrations::{MIGRATIONS, migration_scripts},
};

use self::{
    database::Database, lookups::Lookups, migrations::TABLES, wake_ups::Channel, writer::Writer,
};

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    pub use postrider_patterns;
    pub use postrider_patterns::reexports::*;
}

/// Durable state in PostgreSQL.
///
/// A task commits changes that arrive at the same time together. A commit that meets a lock of another transaction
/// waits apart, and fails with `Unavailable` after 5 seconds. Lost connections are replaced at the next call.
#[derive(Debug)]
pub struct PostgresStore {
    database: Arc<Database>,
    commit_statement: String,
    writer: Writer,
    lookups: Lookups,
    channel: Channel,
    #[cfg(any(feature = "sqlx09", feature = "diesel-async010"))]
    identity: joining::Identity,
    #[cfg(any(feature = "sqlx09", feature = "diesel-async010"))]
    ends: joining::Ends,
}

impl PostgresStore {
    /// Connects to a database, and updates its tables.
    ///
    /// Before it updates the tables of Postrider 0.1, it watches them for 6 seconds to see whether an instance still writes. It then
    /// rewrites each stored task and saga, or waits while another process does that. After a crash, the next call goes on.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the URL is invalid, or has a parameter that is not supported.
    /// - `Unavailable` if no host can be reached, or none of several accepts writes.
    /// - `Unauthorized` if the server rejects the login, or the user lacks a permission.
    /// - `Locked` if an instance of 0.1 still uses the store. Nothing is migrated then.
    /// - `Unsupported` if the encoding of the database is not UTF8, or a newer version of this crate has applied
    ///   a migration that is not [additive](MIGRATIONS), or if the schema was renamed or restored in part.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::connect_with_secrets(url, SecretSources::default()).await
    }

    /// For `postrider::store_with`.
    #[doc(hidden)]
    pub async fn connect_with_secrets(url: &str, secrets: SecretSources) -> Result<Self> {
        let database = Arc::new(Database::new(url, secrets).await?);
        let mut connection =
            database.connect().await.map_err(|failure| failure.explain("connect"))?;
        let applied = TABLES.verify(&connection.client, &database.schema, &[]).await?;
        if applied < MIGRATIONS.len() {
            TABLES.apply(&mut connection.client, &database.schema).await?;
        }
        database.read_clock(&connection).await.map_err(|failure| failure.explain("connect"))?;
        database.keep(connection);
        tokio::spawn(upkeep::run(Arc::downgrade(&database)));
        let channel = Channel::open(Arc::clone(&database));
        let writer = Writer::start(Arc::clone(&database), Arc::clone(&channel.announcer));
        let commit_statement = database.schema.rewrite("select postrider.commit($1)");
        let store = Self {
            lookups: Lookups::start(Arc::clone(&database)),
            #[cfg(any(feature = "sqlx09", feature = "diesel-async010"))]
            identity: joining::Identity::default(),
            #[cfg(any(feature = "sqlx09", feature = "diesel-async010"))]
            ends: joining::Ends::start(Arc::clone(&database), Arc::clone(&channel.announcer)),
            database,
            commit_statement,
            writer,
            channel,
        };
        Box::pin(upgrade::run(&store)).await?;
        Ok(store)
    }

    /// Returns the `PostgresStore` behind `store`, such as the result of `postrider::store`, for transactions of your own.
    ///
    /// # Errors
    ///
    /// `Unsupported` if it is another store, or a wrapper that does not forward [`Store::backend`].
    pub fn of(store: &Arc<dyn Store>) -> Result<&Self> {
        store.backend().and_then(<dyn Any>::downcast_ref).ok_or_else(|| {
            let reason = "the store is not in PostgreSQL. Check that its URL begins with postgres:// and that its \
                          wrappers forward `Store::backend`";
            Error::new(ErrorKind::Unsupported, "transaction", reason)
        })
    }

    /// Returns the number of [`MIGRATIONS`] that a database lacks, without applying them.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    pub async fn missing_migrations(url: &str) -> Result<usize> {
        let database = Database::new(url, SecretSources::default()).await?;
        let connection = database.connect().await.map_err(|failure| failure.explain("connect"))?;
        TABLES.missing(&connection.client, &database.schema).await
    }

    /// Returns the SQL that applies changes in a transaction of your own: `select postrider.commit($1)`, with the schema of
    /// this store. Bind the result of [`to_json`] to its parameter.
    #[must_use]
    pub fn commit_statement(&self) -> &str {
        &self.commit_statement
    }

    /// Wakes the [subscribers](Store::subscribe) in all processes, after a transaction of your own has called `postrider.commit`.
    /// Otherwise they find its changes at their next poll.
    pub fn notify(&self) {
        self.channel.announcer.announce(Topics::ALL);
    }
}
