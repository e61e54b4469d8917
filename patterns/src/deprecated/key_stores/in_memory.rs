//! The old traits on an [`InMemoryIdempotencyStore`].

use std::{
    collections::HashSet,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use tokio::sync::Notify;
use uuid::Uuid;

use super::{Claim as InboxClaim, Inbox, InboxKey, Pending, Seen, SeenClaim, SeenKey};
use crate::{
    HandlerError,
    idempotency::{
        Claim, ClaimStatus, IdempotencyKey, IdempotencyStore, InMemoryIdempotencyStore, StoredReply,
    },
};

#[doc(hidden)]
#[deprecated(note = "use `InMemoryIdempotencyStore`")]
#[derive(Debug)]
pub struct InMemoryInbox(Keys);

impl Default for InMemoryInbox {
    fn default() -> Self {
        Self::bounded(10_000, 64 * 1024 * 1024)
    }
}

impl InMemoryInbox {
    pub fn bounded(replies: usize, bytes: usize) -> Self {
        Self(Keys::new(replies, bytes, Duration::MAX))
    }
}

impl Inbox for InMemoryInbox {
    fn claim<'a>(&'a self, key: &'a InboxKey) -> Pending<'a, InboxClaim> {
        Box::pin(async {
            Ok(self.0.claim(request(key)).await?.map_or(InboxClaim::Handle, InboxClaim::Replay))
        })
    }

    fn store<'a>(&'a self, key: &'a InboxKey, reply: StoredReply) -> Pending<'a, ()> {
        Box::pin(self.0.complete(request(key), Some(reply)))
    }

    fn release(&self, key: &InboxKey) {
        self.0.release(request(key));
    }
}

/// Measures its window with the clock of the runtime.
#[doc(hidden)]
#[deprecated(note = "use `InMemoryIdempotencyStore`")]
#[derive(Debug)]
pub struct InMemorySeen(Keys);

impl Default for InMemorySeen {
    fn default() -> Self {
        Self::bounded(100_000, Duration::from_secs(600))
    }
}

impl InMemorySeen {
    pub fn bounded(keys: usize, window: Duration) -> Self {
        Self(Keys::new(keys, usize::MAX, window))
    }
}

impl Seen for InMemorySeen {
    fn claim<'a>(&'a self, key: &'a SeenKey, _: DateTime<Utc>) -> Pending<'a, SeenClaim> {
        Box::pin(async {
            Ok(self
                .0
                .claim(message(key))
                .await?
                .map_or(SeenClaim::Handle, |_| SeenClaim::Duplicate))
        })
    }

    fn complete<'a>(&'a self, key: &'a SeenKey, _: DateTime<Utc>) -> Pending<'a, ()> {
        Box::pin(self.0.complete(message(key), None))
    }

    fn release(&self, key: &SeenKey) {
        self.0.release(message(key));
    }
}

fn request(key: &InboxKey) -> Claim {
    Claim::new(IdempotencyKey::new([&key.service, &key.method, &key.caller, &key.key]), Uuid::nil())
}

fn message(key: &SeenKey) -> Claim {
    Claim::new(IdempotencyKey::new([&key.queue, &key.key]), Uuid::nil())
}

#[derive(Debug)]
struct Keys {
    store: InMemoryIdempotencyStore,
    /// The old traits have no owners, so the store cannot keep two handlers apart.
    claimed: Mutex<HashSet<IdempotencyKey>>,
    released: Notify,
}

impl Keys {
    fn new(max_keys: usize, max_bytes: usize, retention: Duration) -> Self {
        let store = InMemoryIdempotencyStore::default()
            .with_max_keys(max_keys)
            .with_max_reply_bytes(max_bytes)
            .with_retention(retention);
        Self { store, claimed: Mutex::default(), released: Notify::new() }
    }

    fn claimed(&self) -> MutexGuard<'_, HashSet<IdempotencyKey>> {
        self.claimed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cancellation safe, because the store never waits.
    async fn claim(&self, claim: Claim) -> Result<Option<StoredReply>, HandlerError> {
        loop {
            let released = self.released.notified();
            if self.claimed().insert(claim.key) {
                break;
            }
            released.await;
        }
        let ClaimStatus::Completed(reply) = self.store.claim(&claim, Duration::MAX).await? else {
            return Ok(None);
        };
        self.release(claim);
        Ok(Some(reply.unwrap_or_default()))
    }

    async fn complete(&self, claim: Claim, reply: Option<StoredReply>) -> Result<(), HandlerError> {
        self.store.complete(&claim, reply).await?;
        self.release(claim);
        Ok(())
    }

    fn release(&self, claim: Claim) {
        self.store.release(&claim, false);
        self.claimed().remove(&claim.key);
        self.released.notify_waiters();
    }
}
