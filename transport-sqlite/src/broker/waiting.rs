//! Reads the messages of a queue without changing them.

use std::time::Duration;

use postrider_core::{Envelope, Target, Topology};

use super::{
    db::{Db, Outcome, blob},
    entry::{Content, DELAYED, KEPT, READY},
    topology::bindings_of,
};
use crate::format;

/// Returns all but the exclusive, auto-delete and expiring queues, which programs declare for themselves.
pub(crate) fn lasting_topology(db: Db<'_>) -> Outcome<Topology> {
    let mut queues =
        db.rows("select definition from postrider_broker_queues order by id", [], |row| {
            format::decode_queue(blob(row, 0)?)
        })?;
    queues.retain(|it| !it.exclusive && !it.auto_delete && it.expires.is_none());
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
    /// With what remains of its delay and of its time to live.
    pub envelope: Envelope,
    /// Whether it is a dead letter that no queue has taken yet. It then belongs to its address, and not to its queue.
    pub is_dead: bool,
}

/// The place of the last message that was read.
#[derive(Debug)]
pub struct Cursor {
    queue: String,
    /// In reverse order: those of dead consumers come first, as they would after a restart.
    holders: Option<Vec<i64>>,
    after: (i64, i64),
}

const START: (i64, i64) = (i64::MIN, i64::MIN);

impl Cursor {
    /// Begins before the first message of a queue.
    #[must_use]
    pub fn new(queue: &str) -> Self {
        Self { queue: queue.to_owned(), holders: None, after: START }
    }

    pub(crate) fn next(&mut self, db: Db<'_>) -> Outcome<Option<Waiting>> {
        let Some(id) = db.value::<i64>(
            "select id from postrider_broker_queues where name = ?1",
            [&self.queue],
        )?
        else {
            return Ok(None);
        };
        if self.holders.is_none() {
            let consumers = db.rows(
                "select id from postrider_broker_consumers where queue = ?1 order by id desc",
                [id],
                |row| row.get(0),
            )?;
            self.holders = Some([vec![KEPT, DELAYED, READY], consumers].concat());
        }
        let holders = self.holders.get_or_insert_default();
        while let Some(&holder) = holders.last() {
            let sql = "select properties, body, rank, position, expires
                from postrider_broker_messages cross join postrider_broker_contents on id = content
                where queue = ?1 and holder = ?2 and (rank, position) > (?3, ?4) order by rank, position limit 1";
            let found = db.row(sql, [id, holder, self.after.0, self.after.1], |row| {
                Ok((
                    Content::read(row, &self.queue)?.envelope,
                    (row.get(2)?, row.get(3)?),
                    row.get::<_, Option<i64>>(4)?,
                ))
            })?;
            if let Some((mut envelope, place, expires)) = found {
                let until = |time: i64| {
                    Duration::from_millis(
                        time.saturating_sub(db.now).max(0).unsigned_abs().div_ceil(1_000),
                    )
                };
                self.after = place;
                if holder == DELAYED {
                    envelope.delay = until(place.0);
                }
                if holder != KEPT {
                    envelope.message.ttl = expires.map(until).or(envelope.message.ttl);
                }
                return Ok(Some(Waiting { envelope, is_dead: holder == KEPT }));
            }
            holders.pop();
            self.after = START;
        }
        Ok(None)
    }
}
