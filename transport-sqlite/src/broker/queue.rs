//! The messages that wait in a queue: their order, limits and timers. The rules are those of the in-memory broker.

use std::{borrow::Cow, time::Duration};

use postrider_core::{
    Envelope, Overflow, Queue, QueueInfo, QueueKind,
    deaths::{DeathHistory, Reason},
};
use rusqlite::params;

use super::{
    db::{Db, Outcome, blob, micros},
    entry::{Content, DELAYED, Entry, KEPT, READY},
};
use crate::format;

/// The number of entries that one step takes out, so that other work does not wait for a long queue.
pub(super) const BATCH: i64 = 1_000;

pub(super) const ALL_RANKS: (i64, i64) = (i64::MIN, i64::MAX);

/// The ranks of messages that have returned to a quorum queue begin here. They come first, whatever their priority.
pub(super) const RETURNED: i64 = i64::MIN / 2;

const QUORUM_DEFAULT_PRIORITY: u8 = 4;
const QUORUM_MAX_PRIORITY: u8 = 31;

/// The pause until a dead letter is offered again to a queue that is missing or full. It grows with the number of such letters.
const KEPT_PAUSE_EACH: Duration = Duration::from_millis(20);
const MIN_KEPT_PAUSE: Duration = Duration::from_secs(2);
const MAX_KEPT_PAUSE: Duration = Duration::from_secs(180);

/// A row of the table of consumers.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) id: i64,
    pub(super) is_exclusive: bool,
    pub(super) prefetch: i64,
    pub(super) held: i64,
    pub(super) tag: i64,
    pub(super) is_cancelled: bool,
    pub(super) is_changed: bool,
}

impl Consumer {
    fn credit(&self) -> i64 {
        if self.is_cancelled { 0 } else { (self.prefetch - self.held).max(0) }
    }
}

/// A message that has left its queue for the dead-letter exchange.
pub(super) struct Dead {
    pub(super) entry: Entry,
    /// `None` if it was kept, so that it has the headers and the address of a dead letter already.
    pub(super) cause: Option<(Reason, Option<Cow<'static, str>>)>,
}

/// A queue within a transaction. [`save`](Self::save) writes its counters back.
pub(crate) struct OpenQueue<'a> {
    pub(super) db: Db<'a>,
    pub(super) id: i64,
    pub(crate) spec: Queue,
    pub(super) owner: Option<i64>,
    pub(super) used: i64,
    position: i64,
    turn: i64,
    ready: i64,
    delayed: i64,
    kept: i64,
    bytes: i64,
    has_timers: bool,
    /// By their IDs.
    pub(super) consumers: Vec<Consumer>,
    /// For the transaction to forward.
    pub(super) dead: Vec<Dead>,
    /// Whether the transaction must delete it.
    pub(super) has_ended: bool,
    pub(super) is_changed: bool,
}

impl<'a> OpenQueue<'a> {
    pub(super) fn load(db: Db<'a>, id: i64) -> Outcome<Option<Self>> {
        let sql = "select id, exclusive, prefetch, held, tag, cancelled from postrider_broker_consumers where queue = ?1 order by id";
        let consumers = db.rows(sql, [id], |row| {
            let (id, is_exclusive, prefetch, held, tag, is_cancelled) = row.try_into()?;
            Ok(Consumer { id, is_exclusive, prefetch, held, tag, is_cancelled, is_changed: false })
        })?;
        let sql = "select definition, owner, used, position, turn, ready, delayed, kept, bytes, due is not null
            from postrider_broker_queues where id = ?1";
        db.row(sql, [id], |row| {
            Ok(Self {
                db,
                id,
                spec: format::decode_queue(blob(row, 0)?)?,
                owner: row.get(1)?,
                used: row.get(2)?,
                position: row.get(3)?,
                turn: row.get(4)?,
                ready: row.get(5)?,
                delayed: row.get(6)?,
                kept: row.get(7)?,
                bytes: row.get(8)?,
                has_timers: row.get(9)?,
                consumers,
                dead: Vec::new(),
                has_ended: false,
                is_changed: false,
            })
        })
    }

    pub(super) fn save(&self) -> Outcome {
        let Self { db, id, used, position, turn, ready, delayed, kept, bytes, .. } = *self;
        for it in self.consumers.iter().filter(|it| it.is_changed) {
            let sql = "update postrider_broker_consumers set prefetch = ?2, held = ?3, tag = ?4, cancelled = ?5 where id = ?1";
            db.run(sql, [it.id, it.prefetch, it.held, it.tag, it.is_cancelled.into()])?;
        }
        let sql = "update postrider_broker_queues
            set used = ?2, position = ?3, turn = ?4, ready = ?5, delayed = ?6, kept = ?7, bytes = ?8, due = ?9 where id = ?1";
        db.run(
            sql,
            params![id, used, position, turn, ready, delayed, kept, bytes, self.next_due()?],
        )
        .map(drop)
    }

    fn next_due(&self) -> Outcome<Option<i64>> {
        let is_behind = self.ready > 0 && self.credit() > 0;
        let mut times = vec![self.expiry(), is_behind.then_some(self.db.now)];
        if self.has_timers {
            let sql =
                "select min(rank) from postrider_broker_messages where queue = ?1 and holder = ?2";
            times.extend([
                self.db.value(sql, [self.id, DELAYED])?,
                self.db.value(sql, [self.id, KEPT])?,
            ]);
            let sql = "select expires from postrider_broker_messages indexed by postrider_broker_messages_expires
                where queue = ?1 and holder = 0 and expires is not null order by expires limit 1";
            times.push(self.db.value(sql, [self.id])?);
        }
        Ok(times.into_iter().flatten().min())
    }

    fn expiry(&self) -> Option<i64> {
        Some(self.used + micros(self.spec.expires.filter(|_| self.consumers.is_empty())?))
    }

    pub(super) fn info(&self) -> QueueInfo {
        let live = self.consumers.iter().filter(|it| !it.is_cancelled).count();
        let mut info = QueueInfo::new(self.ready as u64, live as u32);
        info.unsettled = Some(self.consumers.iter().map(|it| it.held as u64).sum());
        info.delayed = Some(self.delayed as u64);
        info
    }

    pub(super) fn refuses(&self, envelope: &Envelope) -> bool {
        let bytes = self.bytes + envelope.message.body.len() as i64;
        self.spec.overflow == Overflow::RejectPublish
            && self.exceeds(self.ready + self.kept + 1, bytes)
    }

    fn exceeds(&self, messages: i64, bytes: i64) -> bool {
        self.spec.max_length.is_some_and(|max| messages as u64 > max)
            || self.spec.max_length_bytes.is_some_and(|max| bytes as u64 > max)
    }

    pub(super) fn admit(&mut self, envelope: &Envelope, deaths: Option<&DeathHistory>) -> Outcome {
        let message = &envelope.message;
        let priority = match self.spec.kind {
            QueueKind::Quorum => {
                message.priority.unwrap_or(QUORUM_DEFAULT_PRIORITY).min(QUORUM_MAX_PRIORITY)
            }
            _ => message.priority.unwrap_or(0).min(self.spec.max_priority.unwrap_or(0)),
        };
        let mut entry = Entry {
            content: Content::insert(self.db, envelope, deaths)?,
            bytes: message.body.len() as i64,
            priority,
            failures: deaths.map_or(0, |it| it.failures),
            ttl: message.ttl.into_iter().chain(self.spec.message_ttl).min().map(micros),
            ..Entry::default()
        };
        if envelope.delay.is_zero() {
            return self.enqueue(entry);
        }
        entry.position = self.next_position();
        self.delay(&entry, envelope.delay)
    }

    const fn next_position(&mut self) -> i64 {
        self.position += 1;
        self.position
    }

    fn enqueue(&mut self, mut entry: Entry) -> Outcome {
        entry.position = self.next_position();
        entry.expires = entry.ttl.map(|ttl| self.db.now.saturating_add(ttl));
        if self.ready == 0 && self.credit() > 0 {
            return self.assign(entry);
        }
        self.put_ready(&entry, -i64::from(entry.priority))?;
        self.enforce_length()?;
        if entry.ttl == Some(0) { self.expire() } else { Ok(()) }
    }

    pub(super) fn put_ready(&mut self, entry: &Entry, rank: i64) -> Outcome {
        (self.ready, self.bytes) = (self.ready + 1, self.bytes + entry.bytes);
        self.has_timers |= entry.expires.is_some();
        entry.insert(self.db, self.id, READY, rank)
    }

    /// Puts a message back: to its old position in a classic queue, behind other returned ones in a quorum queue.
    pub(super) fn requeue(&mut self, entry: &Entry) -> Outcome {
        let rank = match self.spec.kind {
            QueueKind::Quorum => RETURNED + self.next_position(),
            _ => -i64::from(entry.priority),
        };
        self.put_ready(entry, rank)
    }

    pub(super) fn delay(&mut self, entry: &Entry, delay: Duration) -> Outcome {
        (self.delayed, self.has_timers) = (self.delayed + 1, true);
        entry.insert(self.db, self.id, DELAYED, self.db.after(delay))
    }

    /// Keeps a dead letter for another attempt.
    pub(super) fn keep(&mut self, entry: &Entry) -> Outcome {
        (self.kept, self.bytes, self.has_timers) = (self.kept + 1, self.bytes + entry.bytes, true);
        let pause =
            KEPT_PAUSE_EACH.saturating_mul(self.kept as u32).clamp(MIN_KEPT_PAUSE, MAX_KEPT_PAUSE);
        entry.insert(self.db, self.id, KEPT, self.db.after(pause))
    }

    pub(super) fn bury(&mut self, entry: Entry, reason: Reason) {
        self.dead.push(Dead { entry, cause: Some((reason, None)) });
    }

    fn take_ready(&mut self, max: i64) -> Outcome<Vec<Entry>> {
        let entries = Entry::take(self.db, self.id, READY, ALL_RANKS, max)?;
        self.count_out(&entries);
        if (entries.len() as i64) < max {
            // Otherwise rows that were deleted by hand would cause an endless loop.
            (self.ready, self.bytes) = (0, if self.kept == 0 { 0 } else { self.bytes });
        }
        Ok(entries)
    }

    pub(super) fn count_out(&mut self, ready: &[Entry]) {
        self.ready -= ready.len() as i64;
        self.bytes -= ready.iter().map(|it| it.bytes).sum::<i64>();
    }

    fn enforce_length(&mut self) -> Outcome {
        while self.spec.overflow == Overflow::DropHead && self.exceeds(self.ready, self.bytes) {
            self.take_ready(1)?.into_iter().for_each(|entry| self.bury(entry, Reason::MaxLength));
        }
        Ok(())
    }

    fn expire(&mut self) -> Outcome {
        let entries = Entry::take_expired(self.db, self.id, BATCH)?;
        self.count_out(&entries);
        entries.into_iter().for_each(|entry| self.bury(entry, Reason::Expired));
        Ok(())
    }

    /// A cancelled consumer stays the single active one until it has settled its messages, to keep the order.
    fn active(&self) -> &[Consumer] {
        let max = if self.spec.single_active_consumer { 1 } else { usize::MAX };
        &self.consumers[..self.consumers.len().min(max)]
    }

    fn credit(&self) -> i64 {
        self.active().iter().map(Consumer::credit).sum()
    }

    /// Gives a message to the next consumer with credit.
    fn assign(&mut self, mut entry: Entry) -> Outcome {
        let willing = || self.active().iter().enumerate().filter(|(_, it)| it.credit() > 0);
        let next = willing().find(|(_, it)| it.id > self.turn).or_else(|| willing().next());
        let Some((index, _)) = next else { return self.put_ready(&entry, entry.rank) };
        let consumer = &mut self.consumers[index];
        (consumer.held, consumer.tag, consumer.is_changed) =
            (consumer.held + 1, consumer.tag + 1, true);
        (self.turn, entry.attempts) = (consumer.id, entry.attempts.saturating_add(1));
        entry.insert(self.db, self.id, consumer.id, consumer.tag)
    }

    /// Fills the prefetch of the consumers. A classic queue enforces its length before that, a quorum queue after.
    pub(super) fn dispatch(&mut self) -> Outcome {
        if self.has_ended {
            return Ok(());
        }
        if self.spec.kind == QueueKind::Classic {
            self.enforce_length()?;
        }
        // After many expired messages, the timer continues.
        while self.ready > 0 && self.credit() > 0 && (self.dead.len() as i64) < BATCH {
            for entry in self.take_ready(self.credit().min(BATCH))? {
                match entry.expires {
                    Some(expires) if expires < self.db.now => self.bury(entry, Reason::Expired),
                    _ => self.assign(entry)?,
                }
            }
        }

        self.enforce_length()
    }

    /// Runs one batch of the timers that are due.
    pub(super) fn tend(&mut self) -> Outcome {
        let Self { db, id, .. } = *self;
        self.dispatch()?;
        for entry in Entry::take(db, id, DELAYED, (i64::MIN, db.now), BATCH)? {
            self.delayed -= 1;
            if entry.attempts == 0 {
                self.enqueue(entry)?;
            } else {
                self.requeue(&entry)?;
                self.dispatch()?;
            }
        }
        for entry in Entry::take(db, id, KEPT, (i64::MIN, db.now), BATCH)? {
            (self.kept, self.bytes) = (self.kept - 1, self.bytes - entry.bytes);
            self.dead.push(Dead { entry, cause: None });
        }
        self.expire()?;
        self.has_ended |= self.expiry().is_some_and(|expiry| expiry <= db.now);
        Ok(())
    }

    /// Returns the number of dropped messages.
    pub(super) fn purge(&mut self) -> Outcome<u64> {
        (self.ready, self.kept, self.bytes) = (0, 0, 0);
        let discard = |holder| Entry::discard(self.db, self.id, holder, ALL_RANKS);
        Ok((discard(READY)? + discard(KEPT)?) as u64)
    }
}
