//! The open groups of an aggregator, without I/O.
//!
//! If a message exceeds the limits, the oldest group ends. Waiting instead could block the message that completes
//! another group.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use uuid::Uuid;

use super::inbound::Inbound;
use crate::{error::HandlerError, io::RecentIds, message::derived_id};

/// Parts of completed groups that are remembered, to recognize duplicates.
const MAX_COMPLETED_PARTS: usize = 10_000;

#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub(super) groups: usize,
    pub(super) parts: usize,
    pub(super) bytes: usize,
}

#[derive(Debug, Clone)]
pub(super) enum Outcome {
    Done,
    /// They are requeued.
    Released,
    DeadLettered(HandlerError),
}

pub(super) type Waiting = oneshot::Receiver<Outcome>;

#[derive(Debug)]
pub(super) struct Ending {
    groups: Arc<Groups>,
    pub(super) key: String,
    pub(super) parts: Vec<Arc<Inbound>>,
}

impl Ending {
    pub(super) fn end(self, outcome: &Outcome) {
        let waiting = self.groups.forget(&self.key, matches!(outcome, Outcome::Done));
        for part in waiting {
            // The receiver is gone if the message was released.
            let _gone = part.send(outcome.clone());
        }
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        drop(self.groups.forget(&self.key, false));
    }
}

#[derive(Debug)]
pub(super) enum Insertion {
    /// The message started a group. Its task must end the group.
    First(Waiting, GroupDeadline),
    /// The message joined a group.
    Next(Waiting),
    /// With a deadline, the replaced message had started the group, and the task of this one must end it.
    Duplicate(Waiting, Option<GroupDeadline>),
    AlreadyCompleted,
    Closed,
    /// The limits are reached, or the previous group with the same key is still ending. Try again after
    /// [`Groups::freed`].
    Full,
}

/// When an incomplete group ends: at `end`, or when `full` is notified.
#[derive(Debug, Clone)]
pub(super) struct GroupDeadline {
    pub(super) end: Instant,
    pub(super) full: Arc<Notify>,
}

#[derive(Debug)]
pub(super) struct Groups {
    bounds: Bounds,
    state: Mutex<State>,
    freed: Notify,
}

#[derive(Debug)]
struct State {
    held: BTreeMap<String, OpenGroup>,
    by_age: BTreeMap<u64, String>,
    next: u64,
    parts: usize,
    bytes: usize,
    completed_parts: RecentIds,
    is_closed: bool,
}

#[derive(Debug)]
struct OpenGroup {
    number: u64,
    parts: Vec<Arc<Inbound>>,
    /// Index in `parts` by identity.
    known: BTreeMap<String, usize>,
    /// In the order of `parts`.
    waiting: Vec<oneshot::Sender<Outcome>>,
    deadline: GroupDeadline,
    bytes: usize,
    is_ending: bool,
}

impl OpenGroup {
    /// After a lost connection, only the later delivery is valid.
    fn replace(&mut self, place: usize, part: &Arc<Inbound>) -> Insertion {
        let (sender, waiting) = oneshot::channel();
        self.parts[place] = Arc::clone(part);
        // The receiver is gone if the message was released.
        let _gone = std::mem::replace(&mut self.waiting[place], sender).send(Outcome::Done);
        Insertion::Duplicate(waiting, (place == 0).then(|| self.deadline.clone()))
    }
}

impl Groups {
    pub(super) fn new(bounds: Bounds) -> Arc<Self> {
        Arc::new(Self { bounds, state: Mutex::new(State::new()), freed: Notify::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Parts with the same `identity` are duplicates. `end` is the deadline of a new group. A single message may exceed
    /// the size limit.
    pub(super) fn take(
        &self,
        key: &str,
        part: &Arc<Inbound>,
        identity: Option<&str>,
        end: Instant,
    ) -> Insertion {
        let size = part.size();
        let mut state = self.state();
        let state = &mut *state;
        if state.is_closed {
            return Insertion::Closed;
        }
        if identity.is_some_and(|id| state.completed_parts.contains(|| part_id(key, id))) {
            return Insertion::AlreadyCompleted;
        }
        let known = identity.and_then(|id| state.place(key, id));
        let before = known.map_or(0, |(_, bytes)| bytes);
        let others = state.bytes - before;
        let fits = others == 0 || others.saturating_add(size) <= self.bounds.bytes;
        if let Some((place, before)) = known
            && (fits || size <= before)
            && let Some(group) = state.held.get_mut(key)
        {
            state.bytes = others + size;
            group.bytes = group.bytes - before + size;
            return group.replace(place, part);
        }
        if known.is_none() && state.held.get(key).is_some_and(|group| group.is_ending) {
            return Insertion::Full;
        }
        if known.is_some() || !fits || !state.has_place(key, self.bounds) {
            let oldest = state.by_age.first_key_value().and_then(|(_, key)| state.held.get(key));
            if let Some(oldest) = oldest {
                oldest.deadline.full.notify_one();
            }
            return Insertion::Full;
        }
        let (sender, waiting) = oneshot::channel();
        state.parts += 1;
        state.bytes += size;
        let is_first = !state.held.contains_key(key);
        if is_first {
            state.begin(key, end);
        }
        let Some(group) = state.held.get_mut(key) else { return Insertion::Full };
        group.bytes += size;
        group.parts.push(Arc::clone(part));
        group.known.extend(identity.map(|id| (id.to_owned(), group.waiting.len())));
        group.waiting.push(sender);
        if is_first {
            Insertion::First(waiting, group.deadline.clone())
        } else {
            Insertion::Next(waiting)
        }
    }

    pub(super) fn close_if(
        self: &Arc<Self>,
        key: &str,
        ready: impl FnOnce(&[Arc<Inbound>]) -> bool,
    ) -> Option<Ending> {
        let mut state = self.state();
        let group = state.held.get_mut(key).filter(|group| !group.is_ending)?;
        if !ready(&group.parts) {
            return None;
        }
        group.is_ending = true;
        let (parts, number) = (group.parts.clone(), group.number);
        state.by_age.remove(&number);
        Some(Ending { groups: Arc::clone(self), key: key.to_owned(), parts })
    }

    /// With `remember`, the parts are recognized as duplicates later.
    fn forget(&self, key: &str, remember: bool) -> Vec<oneshot::Sender<Outcome>> {
        let mut state = self.state();
        let is_ending = state.held.get(key).is_some_and(|group| group.is_ending);
        let Some(group) = is_ending.then(|| state.held.remove(key)).flatten() else {
            return Vec::new();
        };
        state.parts -= group.parts.len();
        state.bytes -= group.bytes;
        if remember {
            for id in group.known.keys() {
                state.completed_parts.insert(part_id(key, id));
            }
        }
        drop(state);
        self.freed.notify_waiters();
        group.waiting
    }

    pub(super) fn release_open_groups(self: &Arc<Self>) {
        let open: Vec<_> = self.state().by_age.values().cloned().collect();
        for key in open {
            if let Some(ending) = self.close_if(&key, |_parts| true) {
                ending.end(&Outcome::Released);
            }
        }
    }

    pub(super) fn close(self: &Arc<Self>) {
        self.state().is_closed = true;
        self.release_open_groups();
        self.freed.notify_waiters();
    }

    /// Returns a future that completes when memory is freed after this call.
    pub(super) fn freed(&self) -> impl Future<Output = ()> + Send + '_ {
        self.freed.notified()
    }
}

/// Returns a hash, because keys and IDs can be long.
fn part_id(key: &str, id: &str) -> Uuid {
    derived_id([key.as_bytes(), id.as_bytes()])
}

impl State {
    fn new() -> Self {
        Self {
            held: BTreeMap::new(),
            by_age: BTreeMap::new(),
            next: 0,
            parts: 0,
            bytes: 0,
            completed_parts: RecentIds::new(MAX_COMPLETED_PARTS),
            is_closed: false,
        }
    }

    /// Returns the index and size of a stored part.
    fn place(&self, key: &str, id: &str) -> Option<(usize, usize)> {
        let group = self.held.get(key)?;
        let place = *group.known.get(id)?;
        Some((place, group.parts[place].size()))
    }

    fn has_place(&self, key: &str, bounds: Bounds) -> bool {
        self.parts < bounds.parts
            && (self.held.contains_key(key) || self.held.len() < bounds.groups)
    }

    fn begin(&mut self, key: &str, end: Instant) {
        let group = OpenGroup {
            number: self.next,
            parts: Vec::new(),
            known: BTreeMap::new(),
            waiting: Vec::new(),
            deadline: GroupDeadline { end, full: Arc::default() },
            bytes: 0,
            is_ending: false,
        };
        self.by_age.insert(self.next, key.to_owned());
        self.held.insert(key.to_owned(), group);
        self.next += 1;
    }
}

#[cfg(test)]
mod tests;
