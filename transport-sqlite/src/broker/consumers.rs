//! Adds and removes the consumers of a queue, and settles their messages.

use std::{sync::Arc, time::Duration};

use chrono::DateTime;
use postrider_core::{
    ConsumerOptions, DeliveryInfo, Envelope, Error, ErrorKind, Settlement, deaths::Reason,
    window::MAX_BYTES,
};
use rusqlite::params;

use super::{
    db::{Db, Outcome},
    entry::{Content, Entry},
    queue::{ALL_RANKS, BATCH, Consumer, Dead, OpenQueue, RETURNED},
};

impl OpenQueue<'_> {
    /// Returns its ID. A refusal changes nothing.
    pub(crate) fn add_consumer(&mut self, session: i64, options: &ConsumerOptions) -> Outcome<i64> {
        let locked = |why| Err(Error::new(ErrorKind::Locked, "consume", why).into());
        let live = || self.consumers.iter().filter(|it| !it.is_cancelled);
        if options.exclusive && self.spec.single_active_consumer {
            return locked("a queue with a single active consumer cannot have an exclusive one");
        } else if options.exclusive && live().next().is_some() {
            return locked("an exclusive consumer was requested, but the queue has a consumer");
        } else if live().any(|it| it.is_exclusive) {
            return locked("the queue has an exclusive consumer");
        }
        let (is_exclusive, prefetch) = (options.exclusive, options.prefetch.into());
        let sql = "insert into postrider_broker_consumers (session, queue, exclusive, prefetch) values (?1, ?2, ?3, ?4)";
        self.db.run(sql, params![session, self.id, is_exclusive, prefetch])?;
        let id = self.db.connection.last_insert_rowid();
        self.consumers.push(Consumer {
            id,
            is_exclusive,
            prefetch,
            held: 0,
            tag: 0,
            is_cancelled: false,
            is_changed: false,
        });
        self.dispatch().map(|()| id)
    }

    fn consumer(&mut self, id: i64) -> Option<&mut Consumer> {
        let consumer = self.consumers.iter_mut().find(|it| it.id == id)?;
        consumer.is_changed = true;
        Some(consumer)
    }

    fn count_settled(&mut self, consumer: i64, count: i64) {
        if let Some(consumer) = self.consumer(consumer) {
            consumer.held -= count;
        }
    }

    fn take_held(&mut self, consumer: i64, tags: (i64, i64)) -> Outcome<Vec<Entry>> {
        let entries = Entry::take(self.db, self.id, consumer, tags, i64::MAX)?;
        self.count_settled(consumer, entries.len() as i64);
        Ok(entries)
    }

    /// Applies settlements by their tags. With `unread_from`, it also cancels the consumer, and returns its messages from this
    /// tag on. A repetition has no effect.
    pub(crate) fn settle(
        &mut self,
        consumer: i64,
        settled: &[(i64, Settlement)],
        unread_from: Option<i64>,
    ) -> Outcome {
        let Some(it) = self.consumer(consumer) else { return Ok(()) };
        let was_cancelled = it.is_cancelled;
        it.is_cancelled |= unread_from.is_some();
        let is_cancelled = it.is_cancelled;
        let mut acknowledged: Vec<_> =
            settled.iter().filter(|(_, it)| *it == Settlement::Ack).map(|(tag, _)| *tag).collect();
        acknowledged.sort_unstable();
        for run in acknowledged.chunk_by(|one, next| one + 1 == *next) {
            let count = Entry::discard(self.db, self.id, consumer, (run[0], run[run.len() - 1]))?;
            self.count_settled(consumer, count);
        }
        let mut has_returned = false;
        for (tag, settlement) in settled.iter().filter(|(_, it)| *it != Settlement::Ack) {
            let Some(mut entry) = self.take_held(consumer, (*tag, *tag))?.pop() else { continue };
            match settlement {
                Settlement::Retry { after } => {
                    entry.first_failed.get_or_insert(self.db.now);
                    self.fail(entry, *after)?;
                }
                Settlement::Reject { reason } => {
                    self.dead.push(Dead {
                        entry,
                        cause: Some((Reason::Rejected, Some(reason.clone()))),
                    });
                }
                _ => {
                    self.requeue(&entry)?;
                    has_returned = true;
                }
            }
        }
        if let Some(first) = unread_from.filter(|_| !was_cancelled) {
            self.take_held(consumer, (first, i64::MAX))?
                .iter()
                .try_for_each(|entry| self.requeue(entry))?;
        }
        if has_returned && is_cancelled && self.spec.single_active_consumer {
            // The next consumer must receive them in the order of their arrival.
            let sql = "update postrider_broker_messages set rank = ?2 + position where queue = ?1 and holder = 0 and rank < ?2 / 2";
            self.db.run(sql, [self.id, RETURNED])?;
        }
        self.drop_if_done(consumer)
    }

    /// Lets a consumer hold up to `messages`, if the others have no credit for them.
    ///
    /// Its stored prefetch stays, so publishers assign no more than that, however fast it once was.
    pub(crate) fn top_up(&mut self, consumer: i64, messages: usize) -> Outcome {
        let Some(index) = self.consumers.iter().position(|it| it.id == consumer) else {
            return Ok(());
        };
        let Consumer { prefetch, held, .. } = self.consumers[index];
        let wanted = (messages as i64 - held).clamp(0, BATCH);
        let fitting = Entry::count_ready_within(self.db, self.id, wanted, MAX_BYTES as i64)?;
        self.consumers[index].prefetch = prefetch.max(held + fitting);
        let dispatched = self.dispatch();
        self.consumers[index].prefetch = prefetch;
        dispatched
    }

    /// Undoes the assignment of messages that the application has not seen, and counts no attempt.
    ///
    /// They get their places back. One that had returned before follows the other returned ones.
    pub(crate) fn put_back(&mut self, consumer: i64, tags: (i64, i64)) -> Outcome {
        for mut entry in self.take_held(consumer, tags)? {
            entry.attempts = entry.attempts.saturating_sub(1);
            match entry.attempts {
                0 => self.put_ready(&entry, -i64::from(entry.priority))?,
                _ => self.requeue(&entry)?,
            }
        }
        Ok(())
    }

    /// Requeues a failed message, or dead-letters it at the delivery limit.
    fn fail(&mut self, mut entry: Entry, after: Duration) -> Outcome {
        entry.failures = entry.failures.saturating_add(1);
        if self.spec.delivery_limit.is_some_and(|limit| entry.failures > limit) {
            self.bury(entry, Reason::DeliveryLimit);
            return Ok(());
        }
        match self
            .spec
            .retry_delay
            .filter(|_| after.is_zero())
            .map_or(after, |it| it.after(entry.failures))
        {
            Duration::ZERO => self.requeue(&entry),
            after => self.delay(&entry, after),
        }
    }

    /// Keeps messages from a consumer that is about to be removed.
    pub(crate) fn stop_assigning(&mut self, consumer: i64) {
        if let Some(consumer) = self.consumer(consumer) {
            consumer.is_cancelled = true;
        }
    }

    /// With `has_failed`, each of its messages counts a failure.
    pub(crate) fn remove_consumer(&mut self, consumer: i64, has_failed: bool) -> Outcome {
        self.stop_assigning(consumer);
        for entry in self.take_held(consumer, ALL_RANKS)? {
            if has_failed { self.fail(entry, Duration::ZERO) } else { self.requeue(&entry) }?;
        }
        if let Some(consumer) = self.consumer(consumer) {
            consumer.held = 0;
        }
        self.drop_if_done(consumer)
    }

    fn drop_if_done(&mut self, consumer: i64) -> Outcome {
        if let Some(index) = self
            .consumers
            .iter()
            .position(|it| it.id == consumer && it.is_cancelled && it.held <= 0)
        {
            self.consumers.remove(index);
            self.used = self.db.now;
            self.db.run("delete from postrider_broker_consumers where id = ?1", [consumer])?;
        }
        self.has_ended |= self.spec.auto_delete && self.consumers.iter().all(|it| it.is_cancelled);
        self.dispatch()
    }
}

/// A message that a consumer holds.
#[derive(Debug)]
pub(crate) struct Assigned {
    pub(crate) tag: i64,
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) info: DeliveryInfo,
}

/// Returns the IDs of the consumers of a session in order, each with the tag of its last message.
pub(crate) fn last_tags(db: Db<'_>, session: i64) -> Outcome<Vec<(i64, i64)>> {
    let sql = "select id, tag from postrider_broker_consumers where session = ?1 order by id";
    db.rows(sql, [session], |row| row.try_into())
}

/// Reads the messages of a consumer after a tag. This needs no lock, because they belong to it already.
pub(crate) fn assigned(
    db: Db<'_>,
    queue: (i64, &Arc<str>),
    consumer: i64,
    after: i64,
) -> Outcome<Vec<Assigned>> {
    let sql = "select properties, body, rank, attempts, failures, first_failed
        from postrider_broker_messages cross join postrider_broker_contents on id = content
        where queue = ?1 and holder = ?2 and rank > ?3 order by rank";
    db.rows(sql, [queue.0, consumer, after], |row| {
        let (content, mut info) =
            (Content::read(row, queue.1)?, DeliveryInfo::first(Arc::clone(queue.1)));
        (info.attempt, info.failures) = (row.get(3)?, row.get(4)?);
        info.first_failed = row.get::<_, Option<i64>>(5)?.and_then(DateTime::from_timestamp_micros);
        (info.redelivered, info.malformed) = (info.attempt > 1, content.malformed.map(Arc::from));
        Ok(Assigned { tag: row.get(2)?, envelope: Arc::new(content.envelope), info })
    })
}
