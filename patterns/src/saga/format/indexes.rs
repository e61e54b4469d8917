//! The index keys of sagas. They are a stored format.
//!
//! A saga that an instance owns changes at each step. It has no keys by time or name, and lists read all owned sagas instead.
//!
//! | index | key | sagas |
//! |---|---|---|
//! | [`BY_STATUS`] | status | neither running nor completed |
//! | [`BY_TIME`] | status, [time](SagaInfo::listed_at) | stored without an owner |
//! | [`BY_NAME`] | name, status, time | the same |
//! | [`BY_TAG`] | tag, status, time | with a tag |
//! | [`BY_PARENT`] | the ID of the parent, and a slash | children that are unfinished, or have a chosen ID |

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{
    info::{SagaInfo, SagaStatus},
    storage::{FINISHED, UNFINISHED},
};
use crate::{
    message::normal_tag,
    store::{IndexKey, IndexKeys, ItemChange, Range},
};

pub(crate) const BY_STATUS: usize = 0;
pub(crate) const BY_TIME: usize = 1;
pub(crate) const BY_NAME: usize = 2;
pub(crate) const BY_TAG: usize = 3;
const BY_PARENT: usize = 4;

impl SagaStatus {
    /// In the order in which a saga passes them.
    pub(crate) const ALL: [Self; 5] =
        [Self::Running, Self::Compensating, Self::Stuck, Self::Completed, Self::Compensated];

    const fn letter(self) -> u8 {
        match self {
            Self::Running => b'r',
            Self::Compensating => b'u',
            Self::Stuck => b's',
            Self::Completed => b'd',
            Self::Compensated => b'c',
        }
    }

    pub(crate) const fn kind(self) -> &'static str {
        if self.is_final() { FINISHED } else { UNFINISHED }
    }

    /// Whether its sagas have keys in [`BY_STATUS`].
    pub(crate) const fn is_rare(self) -> bool {
        !matches!(self, Self::Running | Self::Completed)
    }

    /// Returns the range of an index for this status. `group` is the part of the keys before the status.
    pub(crate) fn range(self, index: usize, group: IndexKey) -> Range {
        Range::new(self.kind(), index, group.letter(self.letter()))
    }
}

/// Returns the indexed children of a saga, and those of all sagas with an ID that is derived from its ID.
pub(crate) fn below(kind: &str, saga_id: &str) -> Range {
    Range::new(kind, BY_PARENT, IndexKey(format!("{saga_id}/").into_bytes()))
}

/// Whether [`below`] the saga `ancestor` has the children of the saga `id` too.
pub(crate) fn is_derived(id: &str, ancestor: &str) -> bool {
    id.strip_prefix(ancestor).is_some_and(|rest| rest.starts_with('/'))
}

impl SagaInfo {
    /// Returns when it has ended, or else has become stuck, or else has started.
    pub(crate) fn listed_at(&self) -> DateTime<Utc> {
        self.ended_at.or(self.stuck_since).unwrap_or(self.started_at)
    }

    /// Returns the change that stores the state. Its owner may be added later, but not removed.
    pub(crate) fn put(&self, kind: &str, owner: Option<Uuid>) -> ItemChange {
        let put = ItemChange::put(kind, &*self.id, self.encode());
        ItemChange { owner, ..put.indexed_by(self.index_keys(owner.is_some())) }
    }

    pub(crate) fn index_keys(&self, has_owner: bool) -> IndexKeys {
        let status = self.status.letter();
        let timed = |group: IndexKey| group.letter(status).time(self.listed_at());
        let mut keys = IndexKeys::default();
        if self.status.is_rare() {
            keys = keys.with(BY_STATUS, [status]);
        }
        if !has_owner {
            keys = keys.with(BY_TIME, timed(IndexKey::new()));
            keys = keys.with(BY_NAME, timed(IndexKey::new().name(&self.name)));
        }
        if let Some(tag) = &self.tag {
            keys = keys.with(BY_TAG, timed(IndexKey::new().name(&normal_tag(tag))));
        }
        let leads_to_others =
            |parent: &&str| !self.status.is_final() || !is_derived(&self.id, parent);
        if let Some(parent) = self.parent_id().filter(leads_to_others) {
            keys = keys.with(BY_PARENT, format!("{parent}/"));
        }
        keys
    }
}
