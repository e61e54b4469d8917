//! The rows of a message.

use bytes::Bytes;
use postrider_core::{Address, Envelope, Message, deaths::DeathHistory};
use rusqlite::{Row, params};

use super::db::{Db, Outcome, blob};
use crate::format;

/// The holders that are no consumer.
pub(super) const READY: i64 = 0;
pub(super) const DELAYED: i64 = -1;
pub(super) const KEPT: i64 = -2;

/// A row of the table of messages, while it is taken out.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) rank: i64,
    pub(super) position: i64,
    pub(super) content: i64,
    pub(super) bytes: i64,
    pub(super) priority: u8,
    pub(super) attempts: u32,
    pub(super) failures: u32,
    pub(super) first_failed: Option<i64>,
    pub(super) ttl: Option<i64>,
    pub(super) expires: Option<i64>,
}

/// Returns a query for entries.
macro_rules! select_entries {
    ($rest:literal) => {
        concat!(
            "select rank, position, content, bytes, priority, attempts, failures, first_failed, ttl, expires
            from postrider_broker_messages ",
            $rest
        )
    };
}

impl Entry {
    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let (
            rank,
            position,
            content,
            bytes,
            priority,
            attempts,
            failures,
            first_failed,
            ttl,
            expires,
        ) = row.try_into()?;
        Ok(Self {
            rank,
            position,
            content,
            bytes,
            priority,
            attempts,
            failures,
            first_failed,
            ttl,
            expires,
        })
    }

    pub(super) fn insert(&self, db: Db<'_>, queue: i64, holder: i64, rank: i64) -> Outcome {
        let Self {
            position,
            content,
            bytes,
            priority,
            attempts,
            failures,
            first_failed,
            ttl,
            expires,
            ..
        } = self;
        let sql = "insert into postrider_broker_messages
            (queue, holder, rank, position, content, bytes, priority, attempts, failures, first_failed, ttl, expires)
            values (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12)";
        let values = params![
            queue,
            holder,
            rank,
            position,
            content,
            bytes,
            priority,
            attempts,
            failures,
            first_failed,
            ttl,
            expires
        ];
        db.run(sql, values).map(drop)
    }

    /// Takes out the first `max` entries of a holder whose ranks are in this inclusive range.
    pub(super) fn take(
        db: Db<'_>,
        queue: i64,
        holder: i64,
        (from, to): (i64, i64),
        max: i64,
    ) -> Outcome<Vec<Self>> {
        let sql = select_entries!(
            "where queue = ?1 and holder = ?2 and rank between ?3 and ?4 order by rank, position limit ?5"
        );
        let entries = db.rows(sql, [queue, holder, from, to, max], Self::read)?;
        if let Some(last) = entries.last() {
            // Two statements, because SQLite would compare the position with all entries of the last rank.
            if entries[0].rank < last.rank {
                let sql = "delete from postrider_broker_messages where queue = ?1 and holder = ?2 and rank >= ?3 and rank < ?4";
                db.run(sql, [queue, holder, from, last.rank])?;
            }
            let sql = "delete from postrider_broker_messages where queue = ?1 and holder = ?2 and rank = ?3 and position <= ?4";
            db.run(sql, [queue, holder, last.rank, last.position])?;
        }
        Ok(entries)
    }

    /// Returns how many of the first `max` ready entries have at most `max_bytes` together.
    pub(super) fn count_ready_within(
        db: Db<'_>,
        queue: i64,
        max: i64,
        max_bytes: i64,
    ) -> Outcome<i64> {
        let sql = "select bytes from postrider_broker_messages where queue = ?1 and holder = 0 order by rank, position limit ?2";
        let (sizes, mut total) = (db.rows(sql, [queue, max], |row| row.get::<_, i64>(0))?, 0);
        let fits = |bytes: &&i64| {
            total += **bytes;
            total <= max_bytes
        };
        Ok(sizes.iter().take_while(fits).count() as i64)
    }

    /// Takes out one ready entry.
    pub(super) fn take_at(
        db: Db<'_>,
        queue: i64,
        rank: i64,
        position: i64,
    ) -> Outcome<Option<Self>> {
        let sql =
            select_entries!("where queue = ?1 and holder = 0 and rank = ?2 and position = ?3");
        let entry = db.row(sql, [queue, rank, position], Self::read)?;
        entry.iter().try_for_each(|entry| entry.delete_ready(db, queue))?;
        Ok(entry)
    }

    fn delete_ready(&self, db: Db<'_>, queue: i64) -> Outcome {
        let sql = "delete from postrider_broker_messages where queue = ?1 and holder = 0 and rank = ?2 and position = ?3";
        db.run(sql, [queue, self.rank, self.position]).map(drop)
    }

    pub(super) fn take_expired(db: Db<'_>, queue: i64, max: i64) -> Outcome<Vec<Self>> {
        let sql = select_entries!(
            "indexed by postrider_broker_messages_expires where queue = ?1 and holder = 0 and expires <= ?2 limit ?3"
        );
        let entries = db.rows(sql, [queue, db.now, max], Self::read)?;
        entries.iter().try_for_each(|entry| entry.delete_ready(db, queue))?;
        Ok(entries)
    }

    /// Deletes the messages of a holder whose ranks are in this inclusive range, and returns their number.
    pub(super) fn discard(
        db: Db<'_>,
        queue: i64,
        holder: i64,
        (from, to): (i64, i64),
    ) -> Outcome<i64> {
        let sql = "delete from postrider_broker_contents where id in (
            select content from postrider_broker_messages where queue = ?1 and holder = ?2 and rank between ?3 and ?4
        )";
        db.run(sql, [queue, holder, from, to])?;
        let sql = "delete from postrider_broker_messages where queue = ?1 and holder = ?2 and rank between ?3 and ?4";
        db.run(sql, [queue, holder, from, to])
    }

    pub(super) fn read_content(&self, db: Db<'_>, queue: &str) -> Outcome<Option<Content>> {
        let sql = "select properties, body from postrider_broker_contents where id = ?1";
        db.row(sql, [self.content], |row| Content::read(row, queue))
    }

    pub(super) fn delete_content(&self, db: Db<'_>) -> Outcome {
        db.run("delete from postrider_broker_contents where id = ?1", [self.content]).map(drop)
    }
}

/// What a publisher has sent.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) envelope: Envelope,
    pub(super) deaths: Option<DeathHistory>,
    pub(super) malformed: Option<String>,
}

impl Content {
    /// Reads the first two columns. Damaged properties must not block the messages behind them.
    pub(super) fn read(row: &Row<'_>, queue: &str) -> rusqlite::Result<Self> {
        let body = Bytes::copy_from_slice(blob(row, 1)?);
        Ok(match format::decode_content(blob(row, 0)?, body.clone()) {
            Ok((envelope, deaths)) => Self { envelope, deaths, malformed: None },
            Err(error) => Self {
                envelope: Envelope::new(Address::queue(queue.to_owned()), Message::new(body)),
                deaths: None,
                malformed: Some(format!("the column `properties` is malformed: {error}")),
            },
        })
    }

    /// Returns the ID of the new row.
    pub(super) fn insert(
        db: Db<'_>,
        envelope: &Envelope,
        deaths: Option<&DeathHistory>,
    ) -> Outcome<i64> {
        let sql = "insert into postrider_broker_contents (properties, body) values (?1, ?2)";
        db.run(
            sql,
            params![format::encode_properties(envelope, deaths)?, &*envelope.message.body],
        )?;
        Ok(db.connection.last_insert_rowid())
    }
}
