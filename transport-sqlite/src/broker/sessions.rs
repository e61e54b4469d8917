//! Begins and ends sessions. Consumers and exclusive queues belong to one.

use std::mem;

use postrider_core::{Escaped, Topology};
use rusqlite::params;

use super::{
    Tx,
    db::{Db, Failure, Outcome},
    topology::bindings_to,
};
use crate::format;

/// Why a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Closed,
    /// Its process has ended.
    Dead,
    /// Its process may continue, and then needs its temporary topology again.
    Lost,
}

/// For how long the topology of a lost session is kept, in microseconds.
const LOST_TIME: i64 = 7 * 24 * 3_600 * 1_000_000;

/// Returns the IDs of all sessions, each with whether it is still open.
pub(crate) fn all(db: Db<'_>) -> Outcome<Vec<(i64, bool)>> {
    db.rows("select id, ended is null from postrider_broker_sessions", [], |row| row.try_into())
}

pub(crate) fn is_open(db: Db<'_>, session: i64) -> Outcome<bool> {
    Ok(db.value("select ended is null from postrider_broker_sessions where id = ?1", [session])?
        == Some(true))
}

impl Tx<'_> {
    /// Begins the session of this transaction, in place of a lost one.
    pub(crate) fn begin_session(&mut self, lost: Option<i64>) -> Outcome {
        self.db.run(
            "insert or replace into postrider_broker_sessions (id) values (?1)",
            [self.session],
        )?;
        let Some(lost) = lost else { return Ok(()) };
        let saved: Option<Vec<u8>> = self
            .db
            .value("select topology from postrider_broker_sessions where id = ?1", [lost])?;
        self.db.run("delete from postrider_broker_sessions where id = ?1", [lost])?;
        let Topology { exchanges, queues, bindings } =
            saved.map(|blob| format::decode_topology(&blob)).transpose()?.unwrap_or_default();
        let exchanges = exchanges.into_iter().map(|it| Topology::new().exchange(it));
        let queues = queues.into_iter().map(|it| Topology::new().queue(it));
        for part in
            exchanges.chain(queues).chain(bindings.into_iter().map(|it| Topology::new().bind(it)))
        {
            match self.declare(&part) {
                // The consumers of a missing queue end with an error.
                Err(Failure::Refused(error)) => {
                    tracing::warn!(error = %Escaped(&error), "temporary topology not restored");
                }
                declared => declared?,
            }
        }
        Ok(())
    }

    /// Returns the messages of a session to their queues, and deletes its exclusive queues.
    pub(crate) fn end_session(&mut self, session: i64, end: End) -> Outcome {
        let db = self.db;
        if end == End::Lost && !is_open(db, session)? {
            return Ok(());
        }
        self.removed = Topology::new();
        let sql = "select id, queue from postrider_broker_consumers where session = ?1 order by id";
        let consumers: Vec<(i64, i64)> = db.rows(sql, [session], |row| row.try_into())?;
        for &(consumer, queue) in &consumers {
            let expiring = self.change(queue, |queue| {
                queue.stop_assigning(consumer);
                Ok(queue.spec.expires.map(|_| queue.spec.clone()))
            })?;
            if let Some(spec) = expiring.flatten() {
                self.removed.bindings.extend(bindings_to(db, &spec.name, true)?);
                self.removed.queues.push(spec);
            }
        }
        for (consumer, queue) in consumers {
            self.update(queue, |queue| queue.remove_consumer(consumer, end != End::Closed))?;
        }
        for queue in
            db.rows("select id from postrider_broker_queues where owner = ?1", [session], |row| {
                row.get(0)
            })?
        {
            self.delete_queue(queue)?;
        }
        if end == End::Lost {
            let sql =
                "update postrider_broker_sessions set ended = ?2, topology = ?3 where id = ?1";
            db.run(
                sql,
                params![session, db.now, format::encode_topology(&mem::take(&mut self.removed))?],
            )?;
        } else {
            db.run(
                "delete from postrider_broker_sessions where id = ?1 or ended < ?2",
                [session, db.now - LOST_TIME],
            )?;
        }
        Ok(())
    }
}
