//! Keeps the durable state of Postrider, such as sagas, schedules and the outbox, in an SQLite file.
//!
//! This [`Store`] needs no server, and several processes can use the same file.
//!
//! # Example: write your own tables and publish an event, or do neither
//!
//! This example uses rusqlite. With sqlx, prefer `Postrider::in_transaction` of the crate `postrider`.
//!
//! ```
//! use postrider::{Event, EventBus, HandlerError, Store};
//! use postrider::sqlite::SqliteStore;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct OrderCreated { order: u32 }
//!
//! impl Event for OrderCreated {
//!     const TYPE: &'static str = "order.created";
//! }
//!
//! async fn create(store: &SqliteStore, bus: &EventBus, order: u32) -> Result<(), HandlerError> {
//!     let created = bus.outbox(&OrderCreated { order })?;
//!     store
//!         .grouped_transaction(move |tx| {
//!             tx.execute("insert into orders (id) values (?1)", [order])?;
//!             Ok(tx.apply(&created)?)
//!         })
//!         .await
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), HandlerError> {
//! # let folder = tempfile::tempdir()?;
//! # std::env::set_current_dir(&folder)?;
//! # let transport = postrider_transport_inmemory::InMemory::connect("memory://")?;
//! # let transport: std::sync::Arc<dyn postrider_core::Transport> = std::sync::Arc::new(transport);
//! # let bus = EventBus::new(&transport).await?;
//! let store = SqliteStore::open("shop.db").await?;
//! # let sql = "create table orders (id integer primary key)";
//! # postrider_store_sqlite::rusqlite::Connection::open("shop.db")?.execute(sql, [])?;
//! create(&store, &bus, 7).await?;
//! assert_eq!(store.backlog("outbox").await?[0].count, 1);
//! # Ok(())
//! # }
//! ```
//!
//! An [`OutboxRelay`](postrider_patterns::OutboxRelay) publishes the event.
//!
//! # Example: handle an RPC request once
//!
//! The handler commits its effects together with its reply. A repeated request receives the same reply, even after a
//! crash.
//!
//! ```
//! use std::sync::Arc;
//!
//! use postrider::{Context, HandlerError, RpcServer, Store};
//! use postrider::sqlite::SqliteStore;
//! # use postrider_core::Transport;
//! # use postrider_patterns::RpcClient;
//! # use postrider_transport_inmemory::InMemory;
//!
//! /// Creates an order, and returns its number.
//! async fn create(store: Arc<SqliteStore>, cents: u32, context: Context) -> Result<i64, HandlerError> {
//!     let completion = context.completion().await?;
//!     store
//!         .grouped_transaction(move |tx| {
//!             tx.execute("insert into orders (cents) values (?1)", [cents])?;
//!             let number = tx.last_insert_rowid();
//!             tx.apply(&completion.reply(&number)?)?;
//!             Ok(number)
//!         })
//!         .await
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let folder = tempfile::tempdir()?;
//! # let path = folder.path().join("shop.db");
//! # let sql = "create table orders (number integer primary key, cents integer)";
//! # postrider_store_sqlite::rusqlite::Connection::open(&path)?.execute(sql, [])?;
//! # let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://")?);
//! let store = Arc::new(SqliteStore::open(path).await?);
//! let keys: Arc<dyn Store> = store.clone();
//! let server = RpcServer::new("orders")
//!     .method_named("create", move |cents: u32, context| create(store.clone(), cents, context))
//!     .idempotent_with(&keys);
//! # let _running = server.start(&transport).await?;
//! # let client = RpcClient::new(&transport).await?;
//! # let options = postrider_patterns::CallOptions::default().with_idempotency_key("1");
//! # for _ in 0..2 {
//! #     let number: i64 = client.call_named("orders", "create", &1_177, options.clone()).await?;
//! #     assert_eq!(number, 1);
//! # }
//! # Ok(())
//! # }
//! ```
//!
//! # The file
//!
//! The tables of the store begin with `postrider_`. [`SqliteStore::open`] creates and updates them with the
//! [`MIGRATIONS`]. The guide `docs/stores.md` describes backups, and the versions of SQLite to avoid.
//!
//! [Erased events](Changes::erased_streams) are overwritten in the file, and the log is emptied. If another connection
//! keeps a transaction open at that time, they stay readable until later writes have replaced the log.
//!
//! # Failed transactions
//!
//! With `transaction` and with `grouped_transaction`, a violated constraint or a rollback by a trigger fails only the call that
//! caused it.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod call;
mod changes;
mod clock;
mod encoding;
mod events;
mod group;
mod items;
mod lanes;
mod lookups;
mod migrations;
mod outbox;
mod outlook;
#[cfg(test)]
mod plans;
mod readers;
mod search;
#[cfg(feature = "sqlx09")]
mod sqlx09;
mod transaction;
mod wake_ups;
mod watchdog;
mod writer;

use std::{any::Any, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::store::{
    Backlog, Changes, EventQuery, Indexed, Item, ItemQuery, ItemSearch, Lane, OutboxQuery, Outlook,
    OutlookQuery, POLL_INTERVAL, QueuedMessage, Store, StoredEvent, Tenant, Topics, WakeUps,
    mark_call, within_bytes,
};
use postrider_sqlite::{Handle, OpenFile, explain};
use rusqlite::{OptionalExtension, params};
use tokio::sync::watch;
use uuid::Uuid;

pub use self::{migrations::MIGRATIONS, transaction::Transaction};
#[doc(hidden)]
pub use postrider_sqlite::file_of;
pub use rusqlite;

use self::{
    call::Origin, encoding::Encoding, group::Committer, lookups::Lookups, migrations::TABLES,
    readers::Readers, transaction::read_item, wake_ups::Channel, watchdog::Watchdog,
    writer::Writer,
};

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    pub use postrider_patterns;
    pub use postrider_patterns::reexports::*;
}

/// Durable state in an SQLite file.
///
/// All writes share one thread, which commits those that arrive at the same time together. If one of them fails, the
/// others are still committed.
///
/// If the file is deleted or replaced while the store is open, all calls fail with `Closed`. Dropping the store blocks until
/// its commits are moved from the log into the file.
#[derive(Debug)]
pub struct SqliteStore {
    /// Declared first, because its thread would create the file of the notes again after the last connection has deleted it.
    channel: Channel,
    writer: Writer,
    readers: Readers,
    lookups: Lookups,
    last_disk_full: watch::Receiver<Option<DateTime<Utc>>>,
    watchdog: Watchdog,
    file: Arc<OpenFile>,
    encoding: Encoding,
    env: Env,
}

impl SqliteStore {
    /// Opens or creates a file, and updates its tables.
    ///
    /// Before it updates the tables of Postrider 0.1, it watches them for 6 seconds to see whether an instance still writes. It then
    /// rewrites each stored task and saga, or waits while another process does that. After a crash, the next call goes on.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the file cannot be opened, or is no SQLite database.
    /// - `Unauthorized` if the process may not write to the file or its folder.
    /// - `Unsupported` if a newer version of this crate has applied a migration that is not [additive](MIGRATIONS).
    /// - `Locked` if an instance of 0.1 still uses the store. Nothing is migrated then.
    /// - `Unavailable` if another process locks the file for more than 5 seconds, or the disk is full.
    pub async fn open(path: impl AsRef<Path> + Send) -> Result<Self> {
        Self::open_in(path, Env::system()).await
    }

    /// For the testkit. The clock of `env` is read on other threads.
    #[doc(hidden)]
    pub async fn open_in(path: impl AsRef<Path> + Send, env: Env) -> Result<Self> {
        let path = path.as_ref().to_owned();
        postrider_sqlite::check_version();
        let opening = readers::run_blocking("open", move || {
            let connection = Handle::open_for_writing(&path)?;
            migrations::migrate(&connection)?;
            let encoding = Encoding::of(&connection).map_err(|error| explain("open", &error))?;
            let file = Arc::clone(connection.file());
            let watchdog = Watchdog::start(Arc::clone(&file))?;
            let channel = Channel::open(&file)?;
            let committer = Committer::new(
                connection,
                Arc::clone(&channel.announcer),
                watchdog.attempts(),
                env.clone(),
            );
            Ok(Self {
                readers: Readers::open(&path)?,
                lookups: Lookups::start(&path)?,
                last_disk_full: committer.last_disk_full(),
                writer: Writer::start(committer)?,
                channel,
                watchdog,
                file,
                encoding,
                env,
            })
        });
        let store = opening.await?;
        Box::pin(postrider_patterns::upgrade::run(&store)).await?;
        Ok(store)
    }

    /// Returns the `SqliteStore` behind `store`, such as the result of `postrider::store`, for transactions of your own.
    ///
    /// # Errors
    ///
    /// `Unsupported` if it is another store, or a wrapper that does not forward [`Store::backend`].
    pub fn of(store: &Arc<dyn Store>) -> Result<&Self> {
        store.backend().and_then(<dyn Any>::downcast_ref).ok_or_else(|| {
            let reason = "the store is not in SQLite. Check that its URL begins with sqlite: and that its \
                          wrappers forward `Store::backend`. In a test, use `with_sqlite` of the testkit";
            Error::new(ErrorKind::Unsupported, "transaction", reason)
        })
    }

    /// Returns the number of [`MIGRATIONS`] that a file lacks, without applying them or creating the file.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub async fn missing_migrations(path: impl AsRef<Path> + Send) -> Result<usize> {
        let path = path.as_ref().to_owned();
        readers::run_blocking("read", move || TABLES.missing(&path)).await
    }

    /// Runs `change` in a transaction, which is committed if it returns `Ok`. It can write its own tables together with
    /// [`Changes`].
    ///
    /// Other writes wait while it runs, so it should only access the database. It must not begin, commit or roll back
    /// transactions itself; savepoints are allowed.
    ///
    /// Each call waits for the disk once. Many concurrent calls are faster with
    /// [`grouped_transaction`](Self::grouped_transaction).
    ///
    /// # Cancellation safety
    ///
    /// `change` may still be committed after the future was dropped.
    ///
    /// # Errors
    ///
    /// The error of `change`, and those of [`Store::commit`]. Nothing is changed then, except if the kind is `Unknown`.
    pub async fn transaction<T, E>(
        &self,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        self.writer.run_alone(change).await
    }

    /// As [`transaction`](Self::transaction), but shares one commit with the writes that arrive at the same time.
    ///
    /// If one of those makes SQLite roll back all of them, for example by a deferred foreign key, `change` runs again. So
    /// it must have no effects outside the database. Only its last run is committed.
    ///
    /// # Errors
    ///
    /// As [`transaction`](Self::transaction).
    pub async fn grouped_transaction<T, E>(
        &self,
        change: impl FnMut(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        self.writer.run_grouped(Origin::User, change).await
    }
}

#[async_trait]
impl Store for SqliteStore {
    async fn commit(&self, changes: Changes) -> Result<()> {
        // All writes wait for one thread, so the caller checks and frees the changes.
        let changes = Arc::new(changes.into_prepared()?);
        let shared = Arc::clone(&changes);
        let _call = mark_call();
        self.writer.run_grouped(Origin::Store, move |tx| tx.apply_checked(&shared)).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        let query = query.clone();
        self.readers.read(move |connection| events::select(connection, &query)).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        let (name, from, max) = (name.to_owned(), to_integer(from), to_integer(max as u64));
        let sql = "select data from postrider_store_journal where name = ?1 and number >= ?2 order by number limit ?3";
        self.readers
            .read(move |connection| {
                let mut statement = connection.prepare_cached(sql)?;
                let entries = statement.query_map(params![name, from, max], |row| row.get(0))?;
                entries.map(|data| data.map(Vec::into)).collect()
            })
            .await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        let (query, encoding) = (query.clone(), self.encoding);
        self.readers.read(move |connection| items::select(connection, encoding, &query)).await
    }

    async fn item(&self, kind: &str, key: &str) -> Result<Option<Item>> {
        let values = [kind.to_owned(), key.to_owned()];
        let sql = "select key, version, data, due, owner from postrider_store_items where kind = ?1 and key = ?2";
        let find = move |connection: &rusqlite::Connection| {
            connection.prepare_cached(sql)?.query_row(values, read_item).optional()
        };
        self.lookups.read(find).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        let kind = kind.to_owned();
        let sql = "select count(*) from postrider_store_items where kind = ?1";
        let count = move |connection: &rusqlite::Connection| {
            connection.prepare_cached(sql)?.query_row([kind], |row| row.get::<_, i64>(0))
        };
        self.readers.read(count).await.map(i64::unsigned_abs)
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        let kind = kind.to_owned();
        self.writer.run_grouped(Origin::Store, move |tx| tx.renew(&kind, owner, lease)).await
    }

    fn subscribe(&self, topics: Topics) -> WakeUps {
        self.channel.announcer.subscribe(topics)
    }

    async fn outlook(&self, queries: &[OutlookQuery]) -> Result<Vec<Outlook>> {
        let (queries, now) = (queries.to_vec(), self.env.timestamp().timestamp_micros());
        let read = move |connection: &rusqlite::Connection| {
            let answers = queries.iter().map(|query| outlook::read(connection, query, now));
            Ok((answers.collect::<Result<_, _>>()?, clock::is_recorded(connection, now)?))
        };
        let (answers, is_time_recorded) = self.lookups.read(read).await?;
        if !is_time_recorded {
            // An idle process claims nothing, and would not notice that the clock was set back.
            self.writer.run_grouped(Origin::Store, |tx| tx.observe_clock()).await?;
        }
        Ok(answers)
    }

    fn env(&self) -> Env {
        self.env.clone()
    }

    fn timestamp(&self) -> DateTime<Utc> {
        self.env.timestamp()
    }

    fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        *self.last_disk_full.borrow()
    }

    fn obstacle(&self) -> Option<String> {
        let holder = self.watchdog.is_long_stall().then(|| self.file.writer())?;
        Some(format!("the file is locked by {}", holder.as_deref().unwrap_or("a transaction")))
    }

    fn stalled_for(&self, recovery: Duration) -> Duration {
        self.file.stalled_for(recovery)
    }

    fn database_id(&self) -> Option<postrider_core::recording::DatabaseId> {
        Some(self.file.database_id())
    }

    fn backend(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn poll_interval(&self, _kind: &str) -> Duration {
        POLL_INTERVAL
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        None
    }

    fn refusal_timeout(&self) -> Option<Duration> {
        None
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        let query = query.clone();
        self.readers.read(move |connection| outbox::select(connection, &query)).await
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let (kind, lanes) = (kind.to_owned(), lanes.map(<[Lane]>::to_vec));
        self.writer
            .run_grouped(Origin::Store, move |tx| {
                tx.claim(&kind, lanes.as_deref(), owner, lease, max)
            })
            .await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        let (kind, key) = (kind.to_owned(), key.to_owned());
        self.lookups.read(move |connection| lanes::lane(connection, &kind, &key)).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        let kind = kind.to_owned();
        self.readers.read(move |connection| lanes::backlog(connection, &kind)).await
    }

    async fn backlog_up_to(&self, kind: &str, max: u64) -> Result<Vec<Backlog>> {
        let (kind, encoding) = (kind.to_owned(), self.encoding);
        self.readers
            .read(move |connection| search::backlog_up_to(connection, encoding, &kind, max))
            .await
    }

    async fn search(&self, search: &ItemSearch) -> Result<Vec<Indexed>> {
        let (search, encoding) = (search.clone(), self.encoding);
        self.readers.read(move |connection| search::run(connection, encoding, &search)).await
    }

    async fn count_range(&self, search: &ItemSearch) -> Result<Vec<Backlog>> {
        let (search, encoding) = (search.clone(), self.encoding);
        self.readers.read(move |connection| search::count(connection, encoding, &search)).await
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        let (from, to) = (from.clone(), to.clone());
        self.writer.run_grouped(Origin::Store, move |tx| tx.reassign(&from, &to)).await
    }
}

/// Collects the rows that are [within](within_bytes) a limit of bytes.
fn page<T>(
    rows: impl Iterator<Item = rusqlite::Result<T>>,
    max_bytes: usize,
    size: impl Fn(&T) -> usize,
) -> rusqlite::Result<Vec<T>> {
    let mut fits = within_bytes(max_bytes);
    rows.take_while(|row| fits(row.as_ref().map_or(0, &size))).collect()
}

/// SQLite has no unsigned integers. No stored number is as large as the maximum.
fn to_integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
