//! The ready messages of a queue, in delivery order.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use chrono::{DateTime, Utc};
use postrider_core::{Envelope, QueueKind, deaths::DeathHistory};
use tokio::time::Instant;

/// The rank and the position of a ready message. Keys rise in the order of delivery.
pub(crate) type Key = (i64, i64);

/// The ranks of the requeued messages of a quorum queue begin here. Other messages have minus their priority.
const REQUEUED: i64 = i64::MIN / 2;

#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) envelope: Arc<Envelope>,
    /// Memory in bytes, including overhead.
    pub(crate) weight: usize,
    /// Assigned when the message first becomes ready.
    pub(crate) position: u64,
    pub(crate) priority: u8,
    pub(crate) expires: Option<Instant>,
    pub(crate) attempts: u32,
    /// Deliveries that count as failures.
    pub(crate) failures: u32,
    pub(crate) first_failed: Option<DateTime<Utc>>,
    pub(crate) deaths: Option<Box<DeathHistory>>,
}

impl Entry {
    pub(crate) fn bytes(&self) -> usize {
        self.envelope.message.body.len()
    }

    const fn key(&self, rank: i64) -> Key {
        (rank, self.position.cast_signed())
    }
}

/// The messages of one priority. Classic queues deliver requeued messages first, in their original
/// order.
#[derive(Debug, Default)]
struct PriorityLevel {
    requeued: BTreeMap<u64, Entry>,
    fresh: VecDeque<Entry>,
}

impl PriorityLevel {
    fn front(&self) -> Option<&Entry> {
        self.requeued.first_key_value().map(|(_, entry)| entry).or_else(|| self.fresh.front())
    }

    fn pop(&mut self) -> Option<Entry> {
        if self.requeued.is_empty() {
            self.fresh.pop_front()
        } else {
            self.requeued.pop_first().map(|(_, entry)| entry)
        }
    }

    fn behind(&self, rank: i64, after: Key) -> impl Iterator<Item = (Key, &Entry)> {
        let start = self.fresh.partition_point(|entry| entry.key(rank) <= after);
        let entries = self.requeued.values().chain(self.fresh.range(start..));
        entries.map(move |entry| (entry.key(rank), entry)).skip_while(move |(key, _)| *key <= after)
    }

    fn remove(&mut self, position: u64) -> Option<Entry> {
        match self.fresh.binary_search_by_key(&position, |entry| entry.position) {
            Ok(index) => self.fresh.remove(index),
            Err(_) => self.requeued.remove(&position),
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReadyMessages {
    kind: QueueKind,
    /// Requeued messages of a quorum queue, with their ranks. They are delivered first, whatever their priority.
    requeued: VecDeque<(i64, Entry)>,
    /// Highest priority first.
    levels: Vec<(u8, PriorityLevel)>,
    len: usize,
    bytes: usize,
}

impl ReadyMessages {
    pub(crate) const fn new(kind: QueueKind) -> Self {
        Self { kind, requeued: VecDeque::new(), levels: Vec::new(), len: 0, bytes: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    fn level(&mut self, priority: u8) -> &mut PriorityLevel {
        let index = match self.levels.binary_search_by(|(existing, _)| priority.cmp(existing)) {
            Ok(index) => index,
            Err(index) => {
                self.levels.insert(index, (priority, PriorityLevel::default()));
                index
            }
        };
        &mut self.levels[index].1
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.len += 1;
        self.bytes += entry.bytes();
        self.level(entry.priority).fresh.push_back(entry);
    }

    /// Puts a message back: to its old position in a classic queue, behind other requeued messages
    /// in a quorum queue.
    pub(crate) fn requeue(&mut self, entry: Entry) {
        self.len += 1;
        self.bytes += entry.bytes();
        if self.kind == QueueKind::Quorum {
            let rank = self.requeued.back().map_or(REQUEUED, |(last, _)| last + 1);
            self.requeued.push_back((rank, entry));
        } else {
            self.level(entry.priority).requeued.insert(entry.position, entry);
        }
    }

    /// Restores the order of arrival among the requeued messages of a quorum queue.
    pub(crate) fn sort_requeued(&mut self) {
        self.requeued.make_contiguous().sort_by_key(|(_, entry)| entry.position);
        self.requeued.iter_mut().for_each(|(rank, _)| *rank = REQUEUED);
    }

    /// Returns the messages with a higher key, in the order of delivery.
    pub(crate) fn behind(&self, after: Key) -> impl Iterator<Item = (Key, &Entry)> {
        let start = self.requeued.partition_point(|(rank, entry)| entry.key(*rank) <= after);
        let requeued = self.requeued.range(start..).map(|(rank, entry)| (entry.key(*rank), entry));
        let levels = self.levels.iter();
        requeued
            .chain(levels.flat_map(move |(priority, it)| it.behind(-i64::from(*priority), after)))
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<Entry> {
        let entry = match self.requeued.binary_search_by_key(&key, |(rank, it)| it.key(*rank)) {
            Ok(index) => self.requeued.remove(index)?.1,
            Err(_) => {
                let level =
                    self.levels.iter_mut().find(|(priority, _)| -i64::from(*priority) == key.0)?;
                level.1.remove(key.1.cast_unsigned())?
            }
        };
        self.len -= 1;
        self.bytes -= entry.bytes();
        Some(entry)
    }

    pub(crate) fn pop(&mut self) -> Option<Entry> {
        let entry = match self.requeued.pop_front() {
            Some((_, entry)) => entry,
            None => self.levels.iter_mut().find_map(|(_, level)| level.pop())?,
        };
        self.len -= 1;
        self.bytes -= entry.bytes();
        Some(entry)
    }

    /// The messages that can expire. As in RabbitMQ, these are the first message of a classic
    /// queue, and in a quorum queue the first of each priority and of the requeued messages.
    fn fronts(&self) -> impl Iterator<Item = &Entry> {
        let levels = if self.kind == QueueKind::Quorum { usize::MAX } else { 1 };
        let fresh = self.levels.iter().filter_map(|(_, level)| level.front()).take(levels);
        self.requeued.front().map(|(_, entry)| entry).into_iter().chain(fresh)
    }

    pub(crate) fn pop_expired(&mut self, now: Instant) -> Option<Entry> {
        let has_expired = |entry: &Entry| entry.expires.is_some_and(|expires| expires <= now);
        let position = self.fronts().find(|entry| has_expired(entry))?.position;
        let is_expired = |front: &Entry| front.position == position;
        let entry = if self.requeued.front().is_some_and(|(_, entry)| is_expired(entry)) {
            self.requeued.pop_front()?.1
        } else {
            let level =
                self.levels.iter_mut().find(|(_, level)| level.front().is_some_and(is_expired))?;
            level.1.pop()?
        };
        self.len -= 1;
        self.bytes -= entry.bytes();
        Some(entry)
    }

    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.fronts().filter_map(|entry| entry.expires).min()
    }

    /// Returns the number and the memory of the dropped messages.
    pub(crate) fn retain(&mut self, keep: impl Fn(&Entry) -> bool) -> (usize, usize) {
        let entries = |levels: &Self| -> (usize, usize, usize) {
            let all = levels.levels.iter();
            let all = all.flat_map(|(_, level)| level.requeued.values().chain(&level.fresh));
            all.chain(levels.requeued.iter().map(|(_, entry)| entry)).fold(
                (0, 0, 0),
                |(count, bytes, weight), entry| {
                    (count + 1, bytes + entry.bytes(), weight + entry.weight)
                },
            )
        };
        let (before, _, weight_before) = entries(self);
        self.requeued.retain(|(_, entry)| keep(entry));
        for (_, level) in &mut self.levels {
            level.requeued.retain(|_, entry| keep(entry));
            level.fresh.retain(&keep);
        }
        let (len, bytes, weight) = entries(self);
        (self.len, self.bytes) = (len, bytes);
        (before - len, weight_before - weight)
    }
}
