//! Blanks the stored replies of an erased entity. Their keys stay, so that a repeated command has no effect.

use postrider_core::{HeaderValue, Result};
use uuid::Uuid;

use super::{StoredReply, stored_key};
use crate::{
    message::headers,
    store::{Changes, IndexKey, IndexKeys, Range, Store, change_all, kinds::IDEMPOTENCY_KEY},
};

/// In a stored reply: the hash of its entity.
pub(crate) const ENTITY: &str = "postrider-entity-hash";

/// In a stored reply that was blanked.
pub(crate) const ERASED: &str = "postrider-erased";

const BY_ENTITY: usize = 0;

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

pub(super) fn index_keys(entity: Option<Uuid>) -> IndexKeys {
    entity.into_iter().fold(IndexKeys::default(), |keys, entity| keys.with(BY_ENTITY, entity))
}

/// Not cancellation safe, but idempotent.
pub(crate) async fn erase_replies(store: &dyn Store, entity: Uuid) -> Result<()> {
    let range = Range::new(IDEMPOTENCY_KEY, BY_ENTITY, IndexKey(entity.as_bytes().to_vec()));
    change_all(store, &range, &mut |item| {
        Ok(Changes::new().item(stored_key::erasure(item, entity)?))
    })
    .await
}
