//! The index keys of stored tasks. They follow from a record alone, and are a stored format.
//!
//! Each key slows its writer. So a *brief* task, which runs or is about to, has only two, and a done task has no key by status.
//!
//! | index | key | tasks |
//! |---|---|---|
//! | [`BY_STATE`] | state | neither brief nor done |
//! | [`BY_TIME`] | state, last change | all |
//! | [`BY_TYPE`] | type, queue, state, last change | not brief |
//! | [`BY_TAG`] | tag, state, last change | with a tag |
//! | [`BY_QUEUE`] | queue, tenant, the end of a long wait or 0 | unfinished, while the search for lost tasks watches them |

use super::{StoredStatus, record::Record};
use crate::{
    message::normal_tag,
    store::{IndexKey, IndexKeys, Range, Tenant, kinds::TASK},
};

pub(super) const BY_STATE: usize = 0;
pub(super) const BY_TIME: usize = 1;
pub(super) const BY_TYPE: usize = 2;
pub(super) const BY_TAG: usize = 3;
pub(super) const BY_QUEUE: usize = 4;

/// The status of a task, with the waiting ones in several groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum State {
    /// Queued, and expected in its queue within a minute of its last change.
    Ready = b'q',
    /// Queued, with a next run that [`BY_QUEUE`] does not show: it waits for a limit, or was postponed without its message.
    Shifted = b's',
    /// Any other queued task.
    Waiting = b'w',
    Running = b'r',
    /// As [`Shifted`](Self::Shifted), after a failed attempt.
    ShiftedRetry = b'z',
    Retrying = b'e',
    Done = b'd',
    Failed = b'f',
    Cancelled = b'c',
    Duplicate = b'u',
}

impl State {
    pub(super) const fn of_status(status: StoredStatus) -> &'static [Self] {
        match status {
            StoredStatus::Queued => &[Self::Waiting, Self::Shifted, Self::Ready],
            StoredStatus::Running => &[Self::Running],
            StoredStatus::Retrying => &[Self::Retrying, Self::ShiftedRetry],
            StoredStatus::Done => &[Self::Done],
            StoredStatus::Failed => &[Self::Failed],
            StoredStatus::Cancelled => &[Self::Cancelled],
            StoredStatus::Duplicate => &[Self::Duplicate],
        }
    }

    pub(super) const fn is_brief(self) -> bool {
        matches!(self, Self::Ready | Self::Running)
    }

    /// Returns the range of an index for this state. `group` is the part of the keys before the state.
    pub(super) fn range(self, index: usize, group: IndexKey) -> Range {
        Range::new(TASK, index, group.letter(self as u8))
    }
}

/// Returns the beginning of the keys in [`BY_QUEUE`].
pub(super) fn queue_key(tenant: &Tenant, queue: &str) -> IndexKey {
    IndexKey::new().name(queue).name(tenant.as_str())
}

/// Returns the watched tasks of a queue: first those that do not wait long, and then the others by their time.
pub(super) fn watched(queue: &IndexKey) -> Range {
    Range::new(TASK, BY_QUEUE, queue.clone())
}

impl Record {
    pub(super) fn state(&self) -> State {
        let is_postponed = self.edit.as_ref().is_some_and(|edit| edit.run_at.is_some());
        let is_shifted = is_postponed || self.parked_until.is_some();
        match self.status {
            StoredStatus::Queued if is_shifted => State::Shifted,
            StoredStatus::Retrying if is_shifted => State::ShiftedRetry,
            StoredStatus::Queued if self.is_watched() && self.waits_until().is_none() => {
                State::Ready
            }
            status => State::of_status(status)[0],
        }
    }

    pub(super) fn index_keys(&self) -> IndexKeys {
        let state = self.state();
        let timed = |group: IndexKey| group.letter(state as u8).time(self.updated_at);
        let mut keys = IndexKeys::default().with(BY_TIME, timed(IndexKey::new()));
        if !state.is_brief() {
            let group = IndexKey::new().name(&self.task_type).name(&self.queue);
            keys = keys.with(BY_TYPE, timed(group));
        }
        if !state.is_brief() && state != State::Done {
            keys = keys.with(BY_STATE, [state as u8]);
        }
        if let Some(tag) = &self.tag {
            keys = keys.with(BY_TAG, timed(IndexKey::new().name(&normal_tag(tag))));
        }
        if self.is_watched() {
            let end = self.waits_until().map_or(0, |end| end.timestamp_millis());
            keys = keys.with(BY_QUEUE, queue_key(&self.tenant, &self.queue).millis(end));
        }
        keys
    }
}
