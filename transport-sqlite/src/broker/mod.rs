//! The rules of the broker, as changes within a transaction.
//!
//! There is no server. Each transaction does all that follows from its changes: it gives messages to the consumers of any
//! process, and forwards dead letters. So a transport only reads the messages that are marked as its own.

mod browsing;
pub(crate) mod consumers;
mod db;
mod entry;
mod queue;
mod routing;
pub(crate) mod sessions;
mod topology;
pub(crate) mod waiting;

use std::collections::{BTreeMap, HashMap, VecDeque, btree_map};

use postrider_core::{Error, ErrorKind, QueueInfo, Topology};

pub(crate) use self::db::{Db, Failure, Outcome};
use self::{
    queue::{Dead, OpenQueue},
    routing::Routes,
};

/// The number of queues whose timers one transaction serves.
const MAX_TENDED: i64 = 16;

/// A transaction of a session. Call [`finish`](Self::finish) before the commit.
pub(crate) struct Tx<'a> {
    pub(crate) db: Db<'a>,
    pub(crate) session: i64,
    ids: HashMap<String, Option<i64>>,
    queues: BTreeMap<i64, OpenQueue<'a>>,
    routes: Routes,
    /// With the IDs of their queues.
    dead: VecDeque<(i64, Dead)>,
    /// All that it has deleted.
    removed: Topology,
}

impl<'a> Tx<'a> {
    pub(crate) fn new(db: Db<'a>, session: i64) -> Self {
        let (ids, queues, routes, dead, removed) = Default::default();
        Self { db, session, ids, queues, routes, dead, removed }
    }

    pub(crate) fn finish(self) -> Outcome {
        self.queues.values().filter(|it| it.is_changed).try_for_each(OpenQueue::save)
    }

    fn queue_id(&mut self, name: &str) -> Outcome<Option<i64>> {
        if let Some(id) = self.ids.get(name) {
            return Ok(*id);
        }
        let id = self.db.value("select id from postrider_broker_queues where name = ?1", [name])?;
        self.ids.insert(name.to_owned(), id);
        Ok(id)
    }

    fn open(&mut self, id: i64) -> Outcome<Option<&mut OpenQueue<'a>>> {
        Ok(match self.queues.entry(id) {
            btree_map::Entry::Occupied(known) => Some(known.into_mut()),
            btree_map::Entry::Vacant(place) => {
                OpenQueue::load(self.db, id)?.map(|it| place.insert(it))
            }
        })
    }

    /// Refuses a queue that is exclusive to another session.
    fn accessible(
        &mut self,
        operation: &'static str,
        name: &str,
    ) -> Outcome<Option<&mut OpenQueue<'a>>> {
        let (session, Some(id)) = (self.session, self.queue_id(name)?) else { return Ok(None) };
        match self.open(id)? {
            Some(queue) if queue.owner.is_some_and(|owner| owner != session) => {
                let why = "the queue is exclusive to another connection";
                Err(Error::new(ErrorKind::Locked, operation, why)
                    .with_context("queue", name)
                    .into())
            }
            queue => Ok(queue),
        }
    }

    /// Returns the ID of a queue that this session can use.
    pub(crate) fn existing(&mut self, operation: &'static str, name: &str) -> Outcome<i64> {
        let why = "there is no such queue; declare it first";
        let missing =
            || Error::new(ErrorKind::NotFound, operation, why).with_context("queue", name);
        Ok(self.accessible(operation, name)?.ok_or_else(missing)?.id)
    }

    /// Changes a queue, but leaves its dead letters to [`forward`](Self::forward). Returns `None` if it does not exist.
    fn change<T>(
        &mut self,
        id: i64,
        change: impl FnOnce(&mut OpenQueue<'a>) -> Outcome<T>,
    ) -> Outcome<Option<T>> {
        let Some(queue) = self.open(id)? else { return Ok(None) };
        queue.is_changed = true;
        let result = change(queue)?;
        let dead = std::mem::take(&mut queue.dead);
        self.dead.extend(dead.into_iter().map(|it| (id, it)));
        Ok(Some(result))
    }

    /// Changes a queue, with all that follows. Returns `None` if it does not exist.
    pub(crate) fn update<T>(
        &mut self,
        id: i64,
        change: impl FnOnce(&mut OpenQueue<'a>) -> Outcome<T>,
    ) -> Outcome<Option<T>> {
        let result = self.change(id, change)?;
        self.forward()?;
        if self.queues.get(&id).is_some_and(|it| it.has_ended) {
            self.delete_queue(id)?;
        }
        Ok(result)
    }

    /// Serves the timers of the queues that have waited longest.
    pub(crate) fn tend(&mut self) -> Outcome {
        let sql = "select id from postrider_broker_queues where due <= ?1 order by due limit ?2";
        for id in self.db.rows(sql, [self.db.now, MAX_TENDED], |row| row.get(0))? {
            self.update(id, OpenQueue::tend)?;
        }
        Ok(())
    }

    pub(crate) fn queue_info(&mut self, name: &str) -> Outcome<Option<QueueInfo>> {
        Ok(self.accessible("queue_info", name)?.map(|queue| queue.info()))
    }

    pub(crate) fn purge(&mut self, name: &str) -> Outcome<u64> {
        let id = self.existing("purge", name)?;
        Ok(self.update(id, OpenQueue::purge)?.unwrap_or(0))
    }
}

/// Returns when the next timer of any queue is due.
pub(crate) fn next_due(db: Db<'_>) -> Outcome<Option<i64>> {
    db.value("select min(due) from postrider_broker_queues where due is not null", [])
}
