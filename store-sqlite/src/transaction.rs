use std::{cell::Cell, ops::Deref, time::Duration};

use chrono::DateTime;
use futures_util::FutureExt;
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::store::{
    Changes, EventRecord, Item, LEASE_RECOVERY, Lane, StoredEvent, Tenant, Topics,
};
use postrider_sqlite::{Handle, explain, is_disk_full};
use rusqlite::{
    Connection, ErrorCode, OptionalExtension, Params, Row, params, params_from_iter,
    types::{ToSqlOutput, ValueRef},
};
use uuid::Uuid;

use crate::{
    call::panicked,
    changes::{self, Statements},
    clock, lanes,
};

/// A transaction of [`SqliteStore::transaction`](crate::SqliteStore::transaction). It dereferences to a [`Connection`].
#[derive(Debug)]
pub struct Transaction<'a> {
    connection: &'a Handle,
    env: &'a Env,
    topics: Cell<Topics>,
    erases: Cell<bool>,
    writes: Cell<u64>,
    is_disk_full: Cell<bool>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(connection: &'a Handle, env: &'a Env) -> Self {
        Self {
            connection,
            env,
            topics: Cell::default(),
            erases: Cell::new(false),
            writes: Cell::new(0),
            is_disk_full: Cell::new(false),
        }
    }

    pub(crate) const fn topics(&self) -> Topics {
        self.topics.get()
    }

    pub(crate) const fn erases(&self) -> bool {
        self.erases.get()
    }

    pub(crate) const fn is_disk_full(&self) -> bool {
        self.is_disk_full.get()
    }

    /// Increases before the store changes anything.
    pub(crate) const fn writes(&self) -> u64 {
        self.writes.get()
    }

    fn count_write(&self) {
        self.writes.set(self.writes.get() + 1);
    }

    /// Applies changes as a part of this transaction.
    ///
    /// # Errors
    ///
    /// Those of [`Store::commit`](postrider_patterns::store::Store::commit). After an error, some of the changes may
    /// have been applied, so the transaction must fail too.
    pub fn apply(&self, changes: &Changes) -> Result<()> {
        self.apply_checked(&*changes.prepared()?)
    }

    pub(crate) fn apply_checked(&self, changes: &Changes) -> Result<()> {
        if !changes.erased_streams.is_empty() {
            self.erases.set(true);
        }
        let now = self.env.timestamp();
        at_once(changes::write(&mut &*self, changes, now))?;
        self.topics.set(self.topics() | Topics::of(changes, now));
        Ok(())
    }

    pub(crate) fn claim(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let (now, due) = self.lease_from_now(lease);
        let stalled_for = self.connection.file().stalled_for(LEASE_RECOVERY);
        let leases_end = now - i64::try_from(stalled_for.as_micros()).unwrap_or_default();
        let keys = lanes::due_keys(self, kind, lanes, lanes::Due { now, leases_end }, max);
        let owner = owner.into_bytes();
        let sql = "update postrider_store_items set version = version + 1, due = ?3, owner = ?4
            where kind = ?1 and key = ?2 returning key, version, data, due, owner";
        let keys = keys.map_err(|error| explain("claim", &error))?;
        self.count_write();
        at_once(clock::before_claim(&mut &*self, kind, now, due))?;
        let claim = |key| self.find(sql, params![kind, key, due, owner], read_item).transpose();
        keys.iter().filter_map(claim).collect()
    }

    pub(crate) fn observe_clock(&self) -> Result<()> {
        at_once(clock::observe(&mut &*self, self.env.timestamp().timestamp_micros()))
    }

    pub(crate) fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        let (now, due) = self.lease_from_now(lease);
        at_once(clock::before_renewal(&mut &*self, kind, owner, now, due))?;
        let sql = "update postrider_store_items set due = ?3 where kind = ?1 and owner = ?2";
        self.write(sql, params![kind, owner.into_bytes(), due])
    }

    /// Returns its start and its end in microseconds. It reads the clock once, because that may be set at any moment.
    fn lease_from_now(&self, lease: Duration) -> (i64, i64) {
        let now = self.env.timestamp();
        let end = self.env.with_clock(move || Some(now)).timestamp_after(lease);
        (now.timestamp_micros(), end.timestamp_micros())
    }

    pub(crate) fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        self.topics.set(self.topics() | Topics::WORK);
        self.count_write();
        lanes::reassign(self, from, to).map_err(|error| explain("reassign", &error))
    }

    fn write(&self, sql: &str, values: impl Params) -> Result<()> {
        self.count_write();
        let written = self.prepare_cached(sql).and_then(|mut statement| statement.execute(values));
        written.map(drop).map_err(|error| self.explain(&error))
    }

    /// Returns the first row.
    fn find<T>(
        &self,
        sql: &str,
        values: impl Params,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Option<T>> {
        let found = self
            .prepare_cached(sql)
            .and_then(|mut statement| statement.query_row(values, read).optional());
        found.map_err(|error| self.explain(&error))
    }

    fn explain(&self, error: &rusqlite::Error) -> Error {
        self.is_disk_full.set(self.is_disk_full() || is_disk_full(error));
        let is_refused = error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation);
        if is_refused && self.is_autocommit() {
            let reason = format!("a constraint or trigger rolled back the transaction ({error})");
            return Error::new(ErrorKind::Unavailable, "commit", reason).with_outage_mark(false);
        }
        explain("commit", error)
    }
}

/// Runs [`Statements`] of a [`Transaction`], which never wait.
fn at_once(statements: impl Future<Output = Result<()>>) -> Result<()> {
    statements.now_or_never().unwrap_or_else(|| Err(panicked()))
}

impl Statements for &Transaction<'_> {
    async fn write(&mut self, sql: &'static str, values: &[ValueRef<'_>]) -> Result<()> {
        Transaction::write(
            self,
            sql,
            params_from_iter(values.iter().copied().map(ToSqlOutput::Borrowed)),
        )
    }

    async fn find(
        &mut self,
        sql: &'static str,
        values: &[ValueRef<'_>],
    ) -> Result<Option<[i64; 4]>> {
        let read = |row: &Row<'_>| row.try_into().map(<(i64, i64, i64, i64)>::into);
        Transaction::find(
            self,
            sql,
            params_from_iter(values.iter().copied().map(ToSqlOutput::Borrowed)),
            read,
        )
    }
}

impl Deref for Transaction<'_> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection
    }
}

/// Reads all columns of an event.
pub(crate) fn read_event(row: &Row<'_>) -> rusqlite::Result<StoredEvent> {
    let record = EventRecord {
        stream: row.get("stream")?,
        version: row.get::<_, i64>("version")?.unsigned_abs(),
        id: Uuid::from_bytes(row.get("id")?),
        event_type: row.get("type")?,
        type_version: row.get("type_version")?,
        time: DateTime::from_timestamp_micros(row.get("time")?).unwrap_or_default(),
        data: row.get::<_, Vec<u8>>("data")?.into(),
        origin: row.get::<_, Option<Vec<u8>>>("origin")?.map(Into::into),
    };
    Ok(StoredEvent { position: row.get::<_, i64>("position")?.unsigned_abs(), record })
}

/// Reads the columns `key, version, data, due, owner`.
pub(crate) fn read_item(row: &Row<'_>) -> rusqlite::Result<Item> {
    Ok(Item {
        key: row.get(0)?,
        version: row.get::<_, i64>(1)?.unsigned_abs(),
        data: row.get::<_, Vec<u8>>(2)?.into(),
        due: row.get::<_, Option<i64>>(3)?.and_then(DateTime::from_timestamp_micros),
        owner: row.get::<_, Option<[u8; 16]>>(4)?.map(Uuid::from_bytes),
    })
}
