use std::{cell::Cell, ops::Deref, time::Duration};

use chrono::DateTime;
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::store::{
    Append, Changes, EventRecord, Item, ItemChange, Lane, StoredEvent, Tenant, check_stream,
    encode_envelope,
};
use rusqlite::{Connection, ErrorCode, OptionalExtension, Params, Row, params};
use uuid::Uuid;

use crate::{
    clock, connection,
    error::{explain, is_disk_full},
    lanes, to_integer,
};

/// A transaction of [`SqliteStore::transaction`](crate::SqliteStore::transaction). It dereferences to a [`Connection`].
#[derive(Debug)]
pub struct Transaction<'a> {
    connection: &'a Connection,
    creates_work: Cell<bool>,
    erases: Cell<bool>,
    writes: Cell<u64>,
    is_disk_full: Cell<bool>,
}

impl<'a> Transaction<'a> {
    pub(crate) const fn new(connection: &'a Connection) -> Self {
        Self {
            connection,
            creates_work: Cell::new(false),
            erases: Cell::new(false),
            writes: Cell::new(0),
            is_disk_full: Cell::new(false),
        }
    }

    pub(crate) const fn creates_work(&self) -> bool {
        self.creates_work.get()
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
        changes.check()?;
        self.apply_checked(changes)
    }

    pub(crate) fn apply_checked(&self, changes: &Changes) -> Result<()> {
        if changes.erased_streams.is_empty() {
            return self.write_changes(changes);
        }
        self.erases.set(true);
        // For all changes, because they also delete the snapshots and views of these streams.
        connection::overwrite_free_pages(self, true).map_err(|error| self.explain(&error))?;
        let written = self.write_changes(changes);
        let restored = connection::overwrite_free_pages(self, false);
        written.and(restored.map_err(|error| self.explain(&error)))
    }

    fn write_changes(&self, changes: &Changes) -> Result<()> {
        for (stream, version) in &changes.expected_streams {
            check_stream(stream, Some(*version), self.stream_version(stream)?)?;
        }
        changes.events.iter().try_for_each(|event| self.add_event(event))?;
        for stream in &changes.erased_streams {
            self.write("delete from postrider_events where stream = ?1", [stream])?;
        }
        changes.appends.iter().try_for_each(|entry| self.append(entry))?;
        for journal in &changes.deleted_journals {
            self.write("delete from postrider_journal where name = ?1", [journal])?;
        }
        changes.items.iter().try_for_each(|change| self.change_item(change))?;
        for message in &changes.messages {
            let data = encode_envelope(&message.envelope)?;
            let sql = "insert into postrider_outbox (key, data, tenant) values (?1, ?2, ?3)";
            self.write(sql, params![message.key, data, message.tenant.as_str()])?;
        }
        for id in &changes.published {
            self.write("delete from postrider_outbox where id = ?1", [to_integer(*id)])?;
        }
        if changes.creates_work(Env::system().timestamp()) {
            self.creates_work.set(true);
        }
        Ok(())
    }

    fn stream_version(&self, stream: &str) -> Result<u64> {
        let sql =
            "select version from postrider_events where stream = ?1 order by version desc limit 1";
        let version = self.find(sql, [stream], |row| row.get(0))?;
        Ok(version.map_or(0, i64::unsigned_abs))
    }

    fn add_event(&self, event: &EventRecord) -> Result<()> {
        event.check_version(self.stream_version(&event.stream)?)?;
        let sql =
            "insert into postrider_events (stream, version, id, type, type_version, time, data)
            values (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
        let EventRecord { stream, version, id, event_type, type_version, time, data } = event;
        let (version, id, time) = (to_integer(*version), id.into_bytes(), time.timestamp_micros());
        self.write(sql, params![stream, version, id, event_type, type_version, time, &data[..]])
    }

    fn append(&self, entry: &Append) -> Result<()> {
        let last =
            "select number from postrider_journal where name = ?1 order by number desc limit 1";
        let next = self.find(last, [&entry.journal], |row| row.get(0))?.unwrap_or(0) + 1;
        entry.check_number(i64::unsigned_abs(next))?;
        let sql = "insert into postrider_journal (name, number, data) values (?1, ?2, ?3)";
        self.write(sql, params![entry.journal, next, &entry.data[..]])
    }

    fn change_item(&self, change: &ItemChange) -> Result<()> {
        let ItemChange { kind, key, data, due, owner, lane, .. } = change;
        let (due, owner) = (due.map(|due| due.timestamp_micros()), owner.map(Uuid::into_bytes));
        let (tenant, lane) = lane.as_ref().map(|lane| (lane.tenant.as_str(), &lane.name)).unzip();
        let sql = "select rowid, version, due is ?3,
                owner is ?4 and tenant = coalesce(?5, tenant) and lane = coalesce(?6, lane)
            from postrider_items where kind = ?1 and key = ?2";
        let found: Option<(i64, i64, bool, bool)> =
            self.find(sql, params![kind, key, due, owner, tenant, lane], |row| row.try_into())?;
        change.check_version(found.map(|(_, version, ..)| version.unsigned_abs()))?;
        // SQLite rewrites the indexes of all columns that a statement sets, also if their values stay the same.
        match (found, data.as_deref()) {
            (None, None) => Ok(()),
            (None, Some(data)) => self.write(
                "insert into postrider_items (kind, key, version, data, due, owner, tenant, lane)
                values (?1, ?2, 1, ?3, ?4, ?5, coalesce(?6, ''), coalesce(?7, ''))",
                params![kind, key, data, due, owner, tenant, lane],
            ),
            (Some((row, ..)), None) => self.write("delete from postrider_items where rowid = ?1", [row]),
            (Some((row, _, true, true)), Some(data)) => self.write(
                "update postrider_items set version = version + 1, data = ?2 where rowid = ?1",
                params![row, data],
            ),
            (Some((row, _, false, true)), Some(data)) => self.write(
                "update postrider_items set version = version + 1, data = ?2, due = ?3 where rowid = ?1",
                params![row, data, due],
            ),
            (Some((row, _, _, false)), Some(data)) => self.write(
                "update postrider_items set version = version + 1, data = ?2, due = ?3, owner = ?4,
                    tenant = coalesce(?5, tenant), lane = coalesce(?6, lane)
                where rowid = ?1",
                params![row, data, due, owner, tenant, lane],
            ),
        }
    }

    pub(crate) fn claim(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let now = Env::system().timestamp().timestamp_micros();
        let keys = lanes::due_keys(self, kind, lanes, now, max);
        let (due, owner) = (due_after(lease), owner.into_bytes());
        let sql = "update postrider_items set version = version + 1, due = ?3, owner = ?4
            where kind = ?1 and key = ?2 returning key, version, data, due, owner";
        let keys = keys.map_err(|error| explain("claim", &error))?;
        self.count_write();
        clock::observe(self, now).map_err(|error| self.explain(&error))?;
        let claim = |key| self.find(sql, params![kind, key, due, owner], read_item).transpose();
        keys.iter().filter_map(claim).collect()
    }

    pub(crate) fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        let sql = "update postrider_items set due = ?3 where kind = ?1 and owner = ?2";
        self.write(sql, params![kind, owner.into_bytes(), due_after(lease)])
    }

    pub(crate) fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        self.creates_work.set(true);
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

fn due_after(lease: Duration) -> i64 {
    Env::system().timestamp_after(lease).timestamp_micros()
}
