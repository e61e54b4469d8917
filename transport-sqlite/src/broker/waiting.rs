//! Reads the messages of a queue without changing them.

use std::{mem, time::Duration};

use postrider_core::{Envelope, Queue, Target, Topology};
use rusqlite::Row;

use super::{
    db::{Db, Outcome, blob},
    entry::{Content, DELAYED, KEPT, READY},
    topology::bindings_of,
};
use crate::format;

/// Whether a queue stays without its consumers.
const fn is_lasting(queue: &Queue) -> bool {
    !queue.exclusive && !queue.auto_delete && queue.expires.is_none()
}

/// Whether a queue has a message that is no call. A call has a caller, and ends with its timeout.
fn has_work(db: Db<'_>, queue: &str) -> Outcome<bool> {
    let mut cursor = Cursor::new(queue);
    while let Some(Waiting { envelope, .. }) = cursor.next(db)? {
        if envelope.message.reply_to.is_none() || envelope.message.ttl.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Leaves out the exclusive queues, and the other temporary ones without work. Programs declare those for themselves.
pub(crate) fn lasting_topology(db: Db<'_>) -> Outcome<Topology> {
    let sql = "select definition from postrider_broker_queues order by id";
    let mut queues = Vec::new();
    for queue in db.rows(sql, [], |row| format::decode_queue(blob(row, 0)?))? {
        if is_lasting(&queue) || (!queue.exclusive && has_work(db, &queue.name)?) {
            queues.push(queue);
        }
    }
    let sql = "select definition from postrider_broker_exchanges order by name";
    let exchanges = db.rows(sql, [], |row| format::decode_exchange(blob(row, 0)?))?;
    let mut bindings = Vec::new();
    for name in db.rows("select distinct exchange from postrider_broker_bindings", [], |row| {
        row.get::<_, String>(0)
    })? {
        bindings.extend(bindings_of(db, &name)?);
    }
    bindings.retain(|it| !matches!(&it.target, Target::Queue(name) if queues.iter().all(|queue| queue.name != *name)));
    Ok(Topology { exchanges, queues, bindings })
}

/// Returns the number of all messages of a queue.
pub(crate) fn count(db: Db<'_>, queue: &str) -> Outcome<u64> {
    let sql = "select count(*) from postrider_broker_messages where queue = (select id from postrider_broker_queues where name = ?1)";
    Ok(db.value(sql, [queue])?.map_or(0, i64::unsigned_abs))
}

/// A message in a file.
#[derive(Debug)]
#[non_exhaustive]
pub struct Waiting {
    /// With the body, it identifies the message for as long as that is in its queue.
    pub identity: Vec<u8>,
    /// With what remains of its delay and of its time to live.
    pub envelope: Envelope,
    /// Whether it is a dead letter that no queue has taken yet. It then belongs to its address, and not to its queue.
    pub is_dead: bool,
}

/// The place of the last message that was read.
#[derive(Debug)]
pub struct Cursor {
    queue: String,
    /// In reverse order. The holders that are consumers are added at the first read.
    holders: Vec<i64>,
    needs_consumers: bool,
    after: (i64, i64),
}

const START: (i64, i64) = (i64::MIN, i64::MIN);

impl Cursor {
    /// Begins before the first message of a queue.
    #[must_use]
    pub fn new(queue: &str) -> Self {
        Self::over(queue, vec![KEPT, DELAYED, READY])
    }

    /// Reads only the first part of a queue: the messages that a consumer would receive now.
    #[must_use]
    pub fn ready(queue: &str) -> Self {
        Self::over(queue, vec![READY])
    }

    /// Reads only the rest of a queue: its delayed messages, and the dead letters that it keeps.
    #[must_use]
    pub fn later(queue: &str) -> Self {
        Self::over(queue, vec![KEPT, DELAYED])
    }

    fn over(queue: &str, holders: Vec<i64>) -> Self {
        let needs_consumers = holders.contains(&READY);
        Self { queue: queue.to_owned(), holders, needs_consumers, after: START }
    }

    pub(crate) fn next(&mut self, db: Db<'_>) -> Outcome<Option<Waiting>> {
        let sql = "select id from postrider_broker_queues where name = ?1";
        let Some(id) = db.value::<i64>(sql, [&self.queue])? else { return Ok(None) };
        if mem::take(&mut self.needs_consumers) {
            // The messages of dead consumers come first, as they would after a restart.
            let sql = "select id from postrider_broker_consumers where queue = ?1 order by id desc";
            self.holders.extend(db.rows(sql, [id], |row| row.get::<_, i64>(0))?);
        }
        while let Some(&holder) = self.holders.last() {
            let sql = "select properties, body, rank, position, expires, content
                from postrider_broker_messages cross join postrider_broker_contents on id = content
                where queue = ?1 and holder = ?2 and (rank, position) > (?3, ?4) order by rank, position limit 1";
            let found = db.row(sql, [id, holder, self.after.0, self.after.1], |row| {
                let place = (row.get(2)?, row.get(3)?);
                Ok((self.read(row, holder, db.now)?, place))
            })?;
            if let Some((waiting, place)) = found {
                self.after = place;
                return Ok(Some(waiting));
            }
            self.holders.pop();
            self.after = START;
        }
        Ok(None)
    }

    fn read(&self, row: &Row<'_>, holder: i64, now: i64) -> rusqlite::Result<Waiting> {
        let mut envelope = Content::read(row, &self.queue)?.envelope;
        let due = if holder == DELAYED { now.max(row.get(2)?) } else { now };
        envelope.delay = between(now, due);
        if let Some(expires) = row.get::<_, Option<i64>>(4)?.filter(|_| holder != KEPT) {
            // A time to live begins after the delay.
            envelope.message.ttl = Some(between(due, expires));
        }
        // The ID of a content is used again, and two messages can have the same properties.
        let identity = [&row.get::<_, i64>(5)?.to_le_bytes()[..], blob(row, 0)?].concat();
        Ok(Waiting { identity, envelope, is_dead: holder == KEPT })
    }
}

/// Rounds up to milliseconds, so that nothing happens early.
fn between(start: i64, end: i64) -> Duration {
    Duration::from_millis(end.saturating_sub(start).max(0).unsigned_abs().div_ceil(1_000))
}
