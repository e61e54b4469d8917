//! The idempotency key of a message that is being handled.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use async_trait::async_trait;
use postrider_core::Headers;

use crate::{
    codec::Body,
    consumer::{CompleteKey, DurableKey, StoreWait},
    error::HandlerError,
    idempotency::{Claim, ClaimGuard, DurableIdempotencyStore, StoredKey, StoredReply},
};

/// Lets a handler commit its effects together with its key.
pub(crate) struct ClaimedKey {
    keys: DurableIdempotencyStore,
    /// `None` if the message has no idempotency key.
    claim: Option<Claim>,
    /// `None` for requests, whose callers receive the error of the store.
    wait: Option<StoreWait>,
    last_read: Mutex<Option<Arc<StoredKey>>>,
    is_assumed_absent: AtomicBool,
}

impl ClaimedKey {
    pub(crate) fn new(
        keys: DurableIdempotencyStore,
        claim: Option<Claim>,
        wait: Option<StoreWait>,
    ) -> Arc<Self> {
        Arc::new(Self {
            keys,
            claim,
            wait,
            last_read: Mutex::default(),
            is_assumed_absent: false.into(),
        })
    }

    /// Saves the next read. If the key exists, the commit then fails with a conflict.
    pub(crate) fn assume_absent(&self, is_absent: bool) {
        self.is_assumed_absent.store(is_absent, Relaxed);
    }

    /// Whether the commit of the handler has conflicted with another tenant that uses the same key.
    pub(super) async fn is_changed_by_others(&self) -> bool {
        let earlier = self.last_read.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((claim, earlier)) = self.claim.zip(earlier) else { return false };
        self.keys.read(claim.key).await.is_ok_and(|now| now.is_changed_by_others(&earlier))
    }
}

#[async_trait]
impl DurableKey for ClaimedKey {
    async fn read(&self) -> Result<Option<CompleteKey>, HandlerError> {
        let Some(claim) = self.claim else { return Ok(None) };
        let mut wait = self.wait.clone();
        let stored = loop {
            if self.is_assumed_absent.swap(false, Relaxed) {
                break Arc::new(self.keys.unknown(claim.key));
            }
            match (self.keys.read(claim.key).await, &mut wait) {
                (Err(error), Some(wait)) => wait.after(error).await?,
                (read, _) => break Arc::new(read?),
            }
        };
        *self.last_read.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(&stored));
        let to_stored = |(body, headers): (Body, Headers)| {
            StoredReply::new(body.content_type, body.bytes, headers)
        };
        Ok(Some(Box::new(move |reply| stored.complete(&claim, reply.map(to_stored)))))
    }
}

/// Marks a key as done, and waits for its store if necessary. Returns the last error of the store.
pub(crate) async fn complete_key(
    guard: &mut ClaimGuard<'_>,
    reply: Option<StoredReply>,
    wait: StoreWait,
) -> Result<(), HandlerError> {
    let mut wait = wait.limited();
    while let Err(error) = guard.complete(reply.clone()).await {
        if wait.after(error.clone()).await.is_err() {
            return Err(error);
        }
    }
    Ok(())
}
