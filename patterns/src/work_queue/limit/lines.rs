//! The lines that this worker is draining. The others wait in the store until they are due.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool},
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};
use uuid::Uuid;

use super::rules::Bucket;
use crate::message::derived_id;

/// Each line is looked at after this time, because a deploy may have changed its limit.
pub(super) const MAX_ALARM: Duration = Duration::from_secs(300);

/// One line is looked at sooner, because only a missed alarm shows that a queue has lost its workers.
const EARLY_ALARM: Duration = Duration::from_secs(30);

/// Bounds the memory and the polling, however many keys wait.
const MAX_LINES: usize = 128;

/// Receives each line that needs a task, with the signal that it may have a permit.
pub(super) type NewLines = mpsc::UnboundedReceiver<(String, Arc<Notify>)>;

#[derive(Debug)]
pub(super) struct Lines {
    /// The end of the keys of this queue's lines.
    suffix: String,
    active: Mutex<HashMap<String, Active>>,
    /// Set when a line was left to other workers.
    pub(super) has_left: AtomicBool,
    /// The line with the early alarm, and when that is due.
    early: Mutex<Option<(String, Instant)>>,
    new: mpsc::UnboundedSender<(String, Arc<Notify>)>,
}

#[derive(Debug)]
struct Active {
    woken: Arc<Notify>,
    /// Whether something has happened since its task last looked.
    is_touched: bool,
}

/// Returns the bucket for which a line was created.
pub(super) fn bucket_of(line: &str) -> Uuid {
    line.split('.').next().and_then(|bucket| bucket.parse().ok()).unwrap_or_default()
}

pub(super) fn is_branch(line: &str) -> bool {
    line.split('.').count() > 2
}

/// Returns the end of the keys of a queue's lines.
pub(super) fn suffix_of(queue: &str) -> String {
    format!(".{}", derived_id([queue.as_bytes()]).simple())
}

impl Lines {
    pub(super) fn new(queue: &str) -> (Self, NewLines) {
        let (new, received) = mpsc::unbounded_channel();
        let suffix = suffix_of(queue);
        (
            Self {
                suffix,
                active: Mutex::default(),
                has_left: AtomicBool::new(false),
                early: Mutex::default(),
                new,
            },
            received,
        )
    }

    fn active(&self) -> MutexGuard<'_, HashMap<String, Active>> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when to look again at a line that must `wait`.
    pub(super) fn alarm_after(&self, line: &str, wait: Duration, now: Instant) -> Duration {
        let mut early = self.early.lock().unwrap_or_else(PoisonError::into_inner);
        if wait <= EARLY_ALARM
            || early.as_ref().is_some_and(|(other, due)| other != line && *due > now)
        {
            return wait.min(MAX_ALARM);
        }
        *early = Some((line.to_owned(), now + EARLY_ALARM));
        EARLY_ALARM
    }

    pub(super) fn of(&self, bucket: Uuid) -> String {
        format!("{}{}", bucket.simple(), self.suffix)
    }

    /// Returns the line of a task that waits for the key of a further limit, if it has such a key. No other task of its first
    /// key must wait for that.
    pub(super) fn branch(&self, buckets: &[Bucket]) -> Option<String> {
        let (first, further) = buckets.split_first()?;
        let keyed = || further.iter().filter(|it| it.has_key());
        keyed().next()?;
        let keys = derived_id(keyed().map(|it| &it.id.as_bytes()[..]));
        Some(format!("{}.{}{}", first.id.simple(), keys.simple(), self.suffix))
    }

    pub(super) fn is_own(&self, line: &str) -> bool {
        line.ends_with(&self.suffix)
    }

    pub(super) fn is_active(&self, line: &str) -> bool {
        self.active().contains_key(line)
    }

    pub(super) fn room(&self) -> usize {
        MAX_LINES.saturating_sub(self.active().len())
    }

    /// Whether lines that cannot go on should make room.
    pub(super) fn is_crowded(&self) -> bool {
        self.room() < MAX_LINES / 2
    }

    /// Starts to drain a claimed line, even without room.
    pub(super) fn add(&self, line: &str) {
        let mut active = self.active();
        if !active.contains_key(line) {
            self.insert(&mut active, line);
        }
    }

    fn insert(&self, active: &mut HashMap<String, Active>, line: &str) {
        let woken = Arc::<Notify>::default();
        if self.new.send((line.to_owned(), Arc::clone(&woken))).is_ok() {
            active.insert(line.to_owned(), Active { woken, is_touched: false });
        }
    }

    /// Makes sure that a line is drained, if there is room.
    pub(super) fn touch(&self, line: &str) {
        let mut active = self.active();
        if let Some(known) = active.get_mut(line) {
            known.is_touched = true;
        } else if active.len() < MAX_LINES {
            self.insert(&mut active, line);
        }
    }

    /// As [`touch`](Self::touch), and ends its wait for a permit. It has extra room, because its alarm may be far away.
    pub(super) fn wake(&self, line: &str) {
        let mut active = self.active();
        if let Some(known) = active.get_mut(line) {
            known.is_touched = true;
            known.woken.notify_one();
        } else if active.len() < 2 * MAX_LINES {
            self.insert(&mut active, line);
        }
    }

    pub(super) fn take_touched(&self, line: &str) -> bool {
        self.active().get_mut(line).is_some_and(|known| mem::take(&mut known.is_touched))
    }

    /// Forgets a line, unless it was touched. Returns whether it did.
    pub(super) fn retire(&self, line: &str) -> bool {
        let mut active = self.active();
        !active.get(line).is_some_and(|known| known.is_touched) && active.remove(line).is_some()
    }

    pub(super) fn remove(&self, line: &str) {
        self.active().remove(line);
    }
}
