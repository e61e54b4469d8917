//! Writes [`Changes`], through rusqlite or through the connection of a user.

use chrono::{DateTime, Utc};
use postrider_core::Result;
use postrider_patterns::store::{
    Append, Changes, EventRecord, ItemChange, check_stream, encode_envelope,
};
use rusqlite::types::ValueRef::{self, Blob, Integer, Null};

use crate::{clock, to_integer};

/// Runs statements in an open transaction.
pub(crate) trait Statements {
    async fn write(&mut self, sql: &'static str, values: &[ValueRef<'_>]) -> Result<()>;

    /// Returns the first row, which must be four integers.
    async fn find(
        &mut self,
        sql: &'static str,
        values: &[ValueRef<'_>],
    ) -> Result<Option<[i64; 4]>>;
}

pub(crate) const fn text(text: &str) -> ValueRef<'_> {
    ValueRef::Text(text.as_bytes())
}

/// The changes must have been checked. After an error, some of them may have been written.
pub(crate) async fn write(
    db: &mut impl Statements,
    changes: &Changes,
    now: DateTime<Utc>,
) -> Result<()> {
    for (stream, version) in &changes.expected_streams {
        check_stream(stream, Some(*version), stream_version(db, stream).await?)?;
    }
    for item in &changes.expected_items {
        let sql = "select version, 0, 0, 0 from postrider_store_items where kind = ?1 and key = ?2";
        let found = db.find(sql, &[text(&item.kind), text(&item.key)]).await?;
        item.check_version(found.map(|[version, ..]| version.unsigned_abs()))?;
    }
    for event in &changes.events {
        add_event(db, event).await?;
    }
    for stream in &changes.erased_streams {
        db.write("delete from postrider_store_events where stream = ?1", &[text(stream)]).await?;
    }
    for entry in &changes.appends {
        append(db, entry).await?;
    }
    for journal in &changes.deleted_journals {
        db.write("delete from postrider_store_journal where name = ?1", &[text(journal)]).await?;
    }
    for change in &changes.items {
        clock::before_change(db, change, now.timestamp_micros()).await?;
        change_item(db, change).await?;
    }
    for message in &changes.messages {
        let data = encode_envelope(&message.envelope)?;
        let sql = "insert into postrider_store_outbox (key, data, tenant) values (?1, ?2, ?3)";
        db.write(sql, &[text(&message.key), Blob(&data), text(message.tenant.as_str())]).await?;
    }
    for id in &changes.published {
        db.write("delete from postrider_store_outbox where id = ?1", &[Integer(to_integer(*id))])
            .await?;
    }
    Ok(())
}

async fn stream_version(db: &mut impl Statements, stream: &str) -> Result<u64> {
    let sql = "select version, 0, 0, 0 from postrider_store_events where stream = ?1 order by version desc limit 1";
    Ok(db.find(sql, &[text(stream)]).await?.map_or(0, |[version, ..]| version.unsigned_abs()))
}

async fn add_event(db: &mut impl Statements, event: &EventRecord) -> Result<()> {
    event.check_version(stream_version(db, &event.stream).await?)?;
    let sql =
        "insert into postrider_store_events (stream, version, id, type, type_version, time, data, origin)
        values (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";
    let EventRecord { stream, version, id, event_type, type_version, time, data, origin } = event;
    let (version, type_version) = (Integer(to_integer(*version)), Integer((*type_version).into()));
    let time = Integer(time.timestamp_micros());
    db.write(
        sql,
        &[
            text(stream),
            version,
            Blob(id.as_bytes()),
            text(event_type),
            type_version,
            time,
            Blob(data),
            origin.as_deref().map_or(Null, Blob),
        ],
    )
    .await
}

async fn append(db: &mut impl Statements, entry: &Append) -> Result<()> {
    let last = "select number, 0, 0, 0 from postrider_store_journal where name = ?1 order by number desc limit 1";
    let next = db.find(last, &[text(&entry.journal)]).await?.map_or(0, |[number, ..]| number) + 1;
    entry.check_number(next.unsigned_abs())?;
    let sql = "insert into postrider_store_journal (name, number, data) values (?1, ?2, ?3)";
    db.write(sql, &[text(&entry.journal), Integer(next), Blob(&entry.data)]).await
}

async fn change_item(db: &mut impl Statements, change: &ItemChange) -> Result<()> {
    let ItemChange { kind, key, data, due, owner, lane, .. } = change;
    let (kind, key) = (text(kind), text(key));
    let due = due.map_or(Null, |due| Integer(due.timestamp_micros()));
    let owner = owner.as_ref().map_or(Null, |owner| Blob(owner.as_bytes()));
    let (tenant, lane) =
        lane.as_ref().map_or((Null, Null), |it| (text(it.tenant.as_str()), text(&it.name)));
    let [key1, key2, key3, key4, key5] = change.index_keys.all().map(|key| key.map_or(Null, Blob));
    let sql = "select rowid, version,
        due is ?3 and key1 is ?7 and key2 is ?8 and key3 is ?9 and key4 is ?10 and key5 is ?11,
        owner is ?4 and tenant = coalesce(?5, tenant) and lane = coalesce(?6, lane)
        from postrider_store_items where kind = ?1 and key = ?2";
    let values = [kind, key, due, owner, tenant, lane, key1, key2, key3, key4, key5];
    let found = db.find(sql, &values).await?;
    change.check_version(found.map(|[_, version, ..]| version.unsigned_abs()))?;
    // SQLite rewrites the indexes of all columns that a statement sets, also if their values stay the same.
    match (found, data.as_deref().map(Blob)) {
        (None, None) => Ok(()),
        (None, Some(data)) => {
            let sql = "insert into postrider_store_items
                (kind, key, version, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
                values (?1, ?2, 1, ?3, ?4, ?5, coalesce(?6, ''), coalesce(?7, ''), ?8, ?9, ?10, ?11, ?12)";
            db.write(
                sql,
                &[kind, key, data, due, owner, tenant, lane, key1, key2, key3, key4, key5],
            )
            .await
        }
        (Some([row, ..]), None) => {
            db.write("delete from postrider_store_items where rowid = ?1", &[Integer(row)]).await
        }
        (Some([row, _, 1, 1]), Some(data)) => {
            let sql = "update postrider_store_items set version = version + 1, data = ?2 where rowid = ?1";
            db.write(sql, &[Integer(row), data]).await
        }
        (Some([row, _, _, 1]), Some(data)) => {
            let sql = "update postrider_store_items set version = version + 1, data = ?2, due = ?3,
                key1 = ?4, key2 = ?5, key3 = ?6, key4 = ?7, key5 = ?8 where rowid = ?1";
            db.write(sql, &[Integer(row), data, due, key1, key2, key3, key4, key5]).await
        }
        (Some([row, ..]), Some(data)) => {
            let sql =
                "update postrider_store_items set version = version + 1, data = ?2, due = ?3, owner = ?4,
                tenant = coalesce(?5, tenant), lane = coalesce(?6, lane),
                key1 = ?7, key2 = ?8, key3 = ?9, key4 = ?10, key5 = ?11 where rowid = ?1";
            db.write(
                sql,
                &[Integer(row), data, due, owner, tenant, lane, key1, key2, key3, key4, key5],
            )
            .await
        }
    }
}
