//! Blanks the stored replies of an erased entity. Their keys stay, so that a repeated command has no effect.

use chrono::{DateTime, Utc};
use postrider_core::{HeaderValue, Result};
use uuid::Uuid;

use super::{StoredReply, stored_key};
use crate::{
    message::{derived_id, headers},
    store::{
        Changes, IndexKey, IndexKeys, ItemChange, Range, Store, change_all, kinds::IDEMPOTENCY_KEY,
    },
};

/// In a stored reply: the hash of its entity.
pub(crate) const ENTITY: &str = "postrider-entity-hash";

/// In a stored reply that was blanked.
pub(crate) const ERASED: &str = "postrider-erased";

/// In the stored reply to the step of a saga: its [`step_mark`].
pub(crate) const STEP: &str = "postrider-step-mark";

const BY_ENTITY: usize = 0;

/// The replies of one commit. Other writers wait for it.
const PAGE: usize = 2_000;

impl StoredReply {
    pub(super) fn entity(&self) -> Option<Uuid> {
        self.headers.get(ENTITY).and_then(HeaderValue::as_text)?.parse().ok()
    }

    /// Keeps only what a withdrawal needs.
    pub(super) fn blanked(&self) -> Self {
        let mut blank = Self::default();
        blank.headers.set(ERASED, true);
        for name in [headers::ERROR_CLASS, headers::EARLIER_RUNS] {
            if let Some(value) = self.headers.get(name) {
                blank.headers.set(name, value.clone());
            }
        }
        blank
    }
}

/// With the time, an erasure meets the replies in the order in which they were written, and so changes each page of a database once.
pub(super) fn index_keys(entity: Option<Uuid>, due: Option<DateTime<Utc>>) -> IndexKeys {
    let key = entity.map(|it| IndexKey(it.as_bytes().to_vec()).time(due.unwrap_or_default()));
    key.into_iter().fold(IndexKeys::default(), |keys, key| keys.with(BY_ENTITY, key))
}

/// Identifies the step of a saga in the marks of an erasure. The IDs of a step and its undo both begin with `RUN/STEP`.
pub(crate) fn step_mark(command_id: &str) -> String {
    let mut parts = command_id.split('/').map(str::as_bytes);
    let (run, step) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    derived_id([b"erased step".as_slice(), run, step]).to_string()
}

/// `mark` receives the [`step_mark`] of each reply to a saga. Not cancellation safe, but idempotent.
pub(crate) async fn erase_replies(
    store: &dyn Store,
    entity: Uuid,
    mark: &(dyn Fn(&str) -> ItemChange + Sync),
) -> Result<()> {
    let range = Range::new(IDEMPOTENCY_KEY, BY_ENTITY, IndexKey(entity.as_bytes().to_vec()));
    change_all(store, range.search(PAGE), &mut |item| {
        let (blanking, replies) = stored_key::erasure(item, entity)?;
        let marks = replies.iter().filter_map(|reply| reply.headers.get(STEP)?.as_text());
        Ok(marks.map(mark).fold(Changes::new().item(blanking), Changes::item))
    })
    .await
}
