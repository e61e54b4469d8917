//! Durable state: everything that must survive a crash is committed to a [`Store`].
//!
//! A store keeps four kinds of data. [`Changes`] to all of them are committed together, or not at all.
//!
//! - **Events** belong to a stream, in which each has a version. All events together are a log that
//!   [projections](crate::event_sourcing::Projection) follow.
//! - **Journals** are append-only lists of entries. Each entry has a number, so that only one of two concurrent writers
//!   succeeds.
//! - **Items** have a kind, a key and a version. An item with a due time is work for
//!   [`Store::claim_in`]: it returns items that are due, and each of them to one caller only. An item can also have
//!   [index keys](IndexKeys), by which [`Store::search`] finds it.
//! - **Messages** wait in the outbox until an [`OutboxRelay`](crate::OutboxRelay) has published them.
//!
//! # Example
//!
//! ```
//! use postrider::{
//!     ErrorKind, Result,
//!     core::{Address, Envelope, Message},
//!     store::{Changes, Expected, InMemoryStore, ItemChange, OutboxQuery, Store},
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<()> {
//! let store = InMemoryStore::default();
//! let shipped = Envelope::new(Address::exchange("event_bus", "order.shipped"), Message::new("7"));
//! let ship = Changes::new()
//!     .item(ItemChange::put("order", "7", "shipped").expect(Expected::Absent))
//!     .publish("7", shipped);
//! store.commit(ship.clone()).await?;
//!
//! let error = store.commit(ship).await.unwrap_err();
//! assert_eq!(error.kind(), ErrorKind::Conflict);
//! assert_eq!(store.outbox(&OutboxQuery::all(10)).await?.len(), 1);
//! # Ok(())
//! # }
//! ```

mod admission;
mod changes;
mod clock;
mod deferred;
mod duty;
mod envelope;
mod event;
mod finder;
mod in_memory;
mod index;
mod index_key;
mod item;
pub(crate) mod kinds;
mod lease;

mod message;
mod outbox_backlog;
mod outlook;
mod pages;
mod reservation;
mod restore;
mod stall;
pub(crate) mod step_saves;
mod stranded;

mod tally;
mod tenant;
mod tenants;
mod unattended;
mod wake_ups;

use std::{any::Any, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Result, recording::DatabaseId};
use uuid::Uuid;

// For the test that breaks each kind.
#[doc(hidden)]
pub use self::duty::claimed_kinds;
pub(crate) use self::duty::{TaskPlace, task_places};
// For the command `backlog`.
#[doc(hidden)]
pub use self::kinds::{LINED_COMMAND, PARKED_TASK, RESUMED_TASK, TASK_DISPATCH};
// For the console.
#[doc(hidden)]
pub use self::{finder::is_cursor, tally::MANY};
// For the stores of this project.
#[doc(hidden)]
pub use self::wake_ups::Pace;
// For the claims of the SQLite store.
#[doc(hidden)]
pub use self::stall::LEASE_RECOVERY;
#[doc(hidden)]
pub use self::{admission::GuardedStore, event::check_entity_id, step_saves::Reach};
pub use self::{
    admission::TenantScope,
    changes::{Append, Changes, Expected, ExpectedItem, ItemChange, MAX_KEY_BYTES, NewMessage},
    envelope::encode_envelope,
    event::{EventQuery, EventRecord, StoredEvent, category_of, check_stream},
    in_memory::InMemoryStore,
    index::{INDEXES, IndexKeys, Indexed, ItemSearch, MAX_INDEX_KEY_BYTES, Position},
    item::{Item, ItemQuery},
    message::{OutboxMessage, OutboxQuery, QueuedMessage},
    outlook::{Mark, Outlook, OutlookQuery},
    pages::within_bytes,
    restore::{Restore, Restored},
    tenant::{Backlog, Lane, Tenant},
    tenants::{TenantInfo, Tenants},
    wake_ups::{Subscribers, Topics, WakeUps},
};
pub(crate) use self::{
    admission::{Use, admit},
    changes::BATCH,
    clock::{is_ahead, with_clock_of},
    deferred::Deferred,
    duty::{Alarms, Board, Duty, Known, Next, Reporter, Trouble, known},
    envelope::{decode, decode_envelope, encode},
    finder::{Entry, Finder, MAX_SORTED, Range},
    index::end_of,
    index_key::{IndexKey, PART},
    lease::Lease,
    outbox_backlog::outbox_backlog,
    pages::{PAGE_BYTES, Pages, Scan, change_all, visit_items},
    reservation::Reservation,
    stall::{lease_holds_until, leases_end},
    step_saves::Aftermath,
    stranded::stranded,
    tally::Counting,
    tenants::{ABSENT_AFTER, PRESENCE_INTERVAL, Presence},
    unattended::{has_run_time_scheduler, with_run_time_schedules, without_worker},
};
#[doc(hidden)]
pub use crate::background::stalls::mark_call;

/// The [poll interval](Store::poll_interval) of the stores for SQLite and PostgreSQL.
pub const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Whether other processes can change the store without a wake-up. Otherwise it is in the memory of this one.
pub(crate) fn needs_polling(store: &dyn Store) -> bool {
    store.poll_interval(kinds::OUTBOX) != Duration::MAX
}

/// Returns a number that is the same for a store and for the guards around it.
pub(crate) fn identity(store: &Arc<dyn Store>) -> usize {
    Arc::as_ptr(store.guard().map_or(store, GuardedStore::inner)).addr()
}

pub(crate) fn is_same(one: &Arc<dyn Store>, other: &Arc<dyn Store>) -> bool {
    identity(one) == identity(other)
}

/// Durable state of patterns.
///
/// Errors have the kind [`Conflict`](postrider_core::ErrorKind::Conflict) if other changes came first,
/// [`Unavailable`](postrider_core::ErrorKind::Unavailable) if nothing was changed because the database cannot be
/// reached, and [`Unknown`](postrider_core::ErrorKind::Unknown) if the database did not report whether a commit
/// succeeded. A commit with an unknown result can be repeated: if it had succeeded, it fails with a conflict.
///
/// Handlers [wait](crate::HandlerError::is_outage) after `Unavailable`, `Unknown`, `TimedOut`, `Closed` and `Unauthorized`. Use
/// [`Invalid`](postrider_core::ErrorKind::Invalid) for changes that can never be stored.
///
/// All methods are cancellation safe. A commit may still succeed after its future was dropped.
///
/// No method has a default, so a store that wraps another one cannot forget to forward it.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Applies all changes in one transaction. When it returns, they survive a crash.
    ///
    /// # Errors
    ///
    /// `Conflict` if a stream does not have the expected version, if a journal entry exists or its predecessor is missing, or if an item does not have the
    /// [expected](Expected) version, and the errors of [`Changes::check`]. Nothing is changed then.
    ///
    /// `Closed` if the store cannot work again without a restart. That ends the liveness of a [`Service`](crate::Service).
    async fn commit(&self, changes: Changes) -> Result<()>;

    /// Returns events of one stream or of all, in order. If a query without a stream returns an event, later queries
    /// return no new events before it.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>>;

    /// Returns the entries of a journal from number `from` on, at most `max`. The first entry has the number 1.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>>;

    /// Returns items in the order of their keys, or of their [due times](ItemQuery::due_from).
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>>;

    /// Returns the item with this key, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn item(&self, kind: &str, key: &str) -> Result<Option<Item>>;

    /// Returns the number of items of a kind.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn count_items(&self, kind: &str) -> Result<u64>;

    /// Returns items that are due, the longest due first, at most `max`. They are in one of the `lanes`, or in any lane with
    /// `None`. Their new owner is `owner`, they are due again after `lease`, and their version increases by 1.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn claim_in(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>>;

    /// Makes all items of this kind that belong to `owner` due after `lease`, counted from now. Their version does not
    /// change.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()>;

    /// Returns the selected messages of the outbox, in the order of their IDs.
    ///
    /// Messages with the same key have increasing IDs in the order of their commits. Messages with different keys may
    /// be committed in another order, so that lower IDs appear late.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>>;

    /// Returns the lane of an item: the default one if it has none or does not exist.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn lane(&self, kind: &str, key: &str) -> Result<Lane>;

    /// Counts the items of a kind in each lane, or the messages of each tenant if the kind is `outbox`. Returns them in
    /// any order.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>>;

    /// As [`backlog`](Self::backlog), but the count of a lane may end at `max`, so that it takes a limited time.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn backlog_up_to(&self, kind: &str, max: u64) -> Result<Vec<Backlog>>;

    /// Returns the items in a range of an index, in the order of their [positions](Position). Its time must not depend on the
    /// number of other items.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn search(&self, search: &ItemSearch) -> Result<Vec<Indexed>>;

    /// Counts the items that a [`search`](Self::search) without a limit of bytes would return, in each lane. Returns the counts
    /// in any order.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn count_range(&self, search: &ItemSearch) -> Result<Vec<Backlog>>;

    /// Gives the messages and items of `from` to `to` in one transaction, and returns their number. Versions of items do not
    /// change. If `from` is no tenant, only items of the kind `saga` are moved with the messages, because most others
    /// never have a tenant. Use [`Tenants::reassign`], which also covers idempotency keys.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64>;

    /// Returns for each query whether there is work, or its [mark](Mark), without changing any item. A process that is idle makes only this call
    /// in each [poll interval](Self::poll_interval), so it should not become slower with the number of items.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn outlook(&self, queries: &[OutlookQuery]) -> Result<Vec<Outlook>>;

    /// Returns a receiver that is woken after each commit with one of these [topics](Topics::of).
    ///
    /// A store must report its own commits. It should report those of other processes, but may miss some, because callers also poll.
    fn subscribe(&self, topics: Topics) -> WakeUps;

    /// Returns when to look for due items of this kind, or for messages if it is `outbox`, or for events if it is `events`, unless
    /// a wake-up comes earlier. [`POLL_INTERVAL`] suits a store that other processes can change.
    fn poll_interval(&self, kind: &str) -> Duration;

    /// Returns the current time of the database server without I/O, or `None` if there is no server.
    ///
    /// Patterns then use it in place of the clock of their instance, for all times that they share in the store.
    fn clock(&self) -> Option<DateTime<Utc>>;

    /// Returns the source of times and IDs for patterns that have no transport, such as repositories and projections. That is
    /// [`Env::system`], except in tests.
    fn env(&self) -> Env;

    /// Returns the current time for clients that have no transport: that of [`clock`](Self::clock), or else of [`env`](Self::env).
    fn timestamp(&self) -> DateTime<Utc>;

    /// Returns when a change has last failed because the disk was full, without I/O.
    ///
    /// A [`Service`](crate::Service) is not ready for the next 15 seconds. Its own check might not notice, because a
    /// database on a full disk can still overwrite a small item.
    fn last_disk_full(&self) -> Option<DateTime<Utc>>;

    /// Returns why some calls have failed in the last seconds although others may succeed, such as the locks of another
    /// session. A service reports it as a problem.
    fn obstacle(&self) -> Option<String>;

    /// Returns how long the store may fail with errors that are not [retryable](postrider_core::Error::is_retryable), such as a
    /// wrong password, before a [`Service`](crate::Service) is no longer live. `None` sets no limit.
    fn refusal_timeout(&self) -> Option<Duration>;

    /// Returns how long ago a stall began, or zero if writes have been possible for `recovery` in total since its end. A stall
    /// is a time in which no process can write, such as a long transaction in SQLite.
    ///
    /// Leases that were valid at its start do not end during it. All processes must therefore get the same answer.
    fn stalled_for(&self, recovery: Duration) -> Duration;

    /// Returns the store that owns the database, for `SqliteStore::of` and `PostgresStore::of`.
    ///
    /// A wrapper returns `None` if users' own transactions must not bypass it.
    fn backend(&self) -> Option<&dyn Any>;

    /// Lets a broker in the same database create items. A wrapper must not forward it, because they would bypass it.
    #[doc(hidden)]
    fn database_id(&self) -> Option<DatabaseId> {
        None
    }

    #[doc(hidden)]
    fn guard(&self) -> Option<&GuardedStore> {
        None
    }
}

/// Short forms of two calls. They are outside the trait, so that no store can answer them in another way.
impl dyn Store {
    /// Calls [`claim_in`](Store::claim_in) for all lanes.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.claim_in(kind, None, owner, lease, max).await
    }

    /// Returns the messages of all tenants in the [`outbox`](Store::outbox) with an ID above `after`, at most `max`.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        let queued = self.outbox(&OutboxQuery::all(max).with_after(after)).await?;
        Ok(queued.into_iter().map(|queued| queued.message).collect())
    }
}
