use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::Env;
use tokio::time::Instant;

use super::{
    Claim, ClaimStatus, IdempotencyKey, IdempotencyStore, StoredReply, Withdrawal,
    key_state::KeyState,
};
use crate::error::HandlerError;

/// Keeps keys and replies in the memory of this process.
///
/// Claims do not expire: a handler that ends without completing its key releases it, and a crash ends the store too.
///
/// Above a limit, the keys that were completed first are removed, with their replies.
#[derive(Debug)]
pub struct InMemoryIdempotencyStore {
    max_keys: usize,
    max_reply_bytes: usize,
    retention: Duration,
    started: Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    keys: HashMap<IdempotencyKey, KeyState>,
    /// The times of results, oldest first. The key may have changed since.
    ended: VecDeque<(Duration, IdempotencyKey)>,
    reply_bytes: usize,
}

impl Default for InMemoryIdempotencyStore {
    fn default() -> Self {
        Self {
            max_keys: 100_000,
            max_reply_bytes: 64 * 1024 * 1024,
            retention: Duration::from_secs(24 * 60 * 60),
            started: Env::system().now(),
            state: Mutex::default(),
        }
    }
}

impl InMemoryIdempotencyStore {
    /// Sets the maximum number of completed keys. Default: 100,000.
    #[must_use]
    pub const fn with_max_keys(mut self, keys: usize) -> Self {
        self.max_keys = keys;
        self
    }

    /// Sets the maximum total size of replies. Default: 64 MiB.
    #[must_use]
    pub const fn with_max_reply_bytes(mut self, bytes: usize) -> Self {
        self.max_reply_bytes = bytes;
        self
    }

    /// Sets how long completed keys are kept. Default: 24 hours.
    #[must_use]
    pub const fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update<T>(
        &self,
        key: IdempotencyKey,
        change: impl FnOnce(&mut Option<KeyState>, Duration) -> T,
    ) -> T {
        let now = Env::system().now() - self.started;
        let mut state = self.state();
        self.remove_old(&mut state, now);
        let mut key_state = state.remove(key);
        let ended_before = key_state.as_ref().and_then(KeyState::ended_at);
        let output = change(&mut key_state, now);
        if let Some(key_state) = key_state {
            match key_state.ended_at() {
                ended_at if ended_at == ended_before => {}
                Some(at) if at == now => state.ended.push_back((at, key)),
                // An older result that is valid again.
                Some(at) => state.ended.push_front((at, key)),
                None => {}
            }
            state.reply_bytes += key_state.reply_bytes();
            state.keys.insert(key, key_state);
        }
        self.remove_old(&mut state, now);
        output
    }

    fn remove_old(&self, state: &mut State, now: Duration) {
        while let Some(&(ended_at, key)) = state.ended.front()
            && (state.ended.len() > self.max_keys
                || state.reply_bytes > self.max_reply_bytes
                || now.saturating_sub(ended_at) >= self.retention)
        {
            state.ended.pop_front();
            if state.keys.get(&key).and_then(KeyState::ended_at) == Some(ended_at) {
                state.remove(key);
            }
        }
    }
}

impl State {
    fn remove(&mut self, key: IdempotencyKey) -> Option<KeyState> {
        let key_state = self.keys.remove(&key)?;
        self.reply_bytes -= key_state.reply_bytes();
        Some(key_state)
    }
}

#[async_trait]
impl IdempotencyStore for InMemoryIdempotencyStore {
    fn retention(&self) -> Option<Duration> {
        Some(self.retention)
    }

    async fn claim(&self, claim: &Claim, _lease: Duration) -> Result<ClaimStatus, HandlerError> {
        Ok(self.update(claim.key, |key, now| KeyState::claim(key, claim, Duration::MAX, now)))
    }

    async fn complete(
        &self,
        claim: &Claim,
        reply: Option<StoredReply>,
    ) -> Result<(), HandlerError> {
        self.update(claim.key, |key, now| KeyState::complete(key, claim, reply, now));
        Ok(())
    }

    fn release(&self, claim: &Claim, has_run: bool) {
        self.update(claim.key, |key, now| KeyState::release(key, claim, has_run, now));
    }

    fn forget(&self, claim: &Claim) {
        self.update(claim.key, |key, _now| KeyState::forget(key, claim));
    }

    async fn withdraw(&self, key: IdempotencyKey) -> Result<Withdrawal, HandlerError> {
        Ok(self.update(key, KeyState::withdraw))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use postrider_core::Headers;
    use tokio::time::advance;
    use uuid::Uuid;

    use super::*;

    const LEASE: Duration = Duration::from_secs(30);

    fn claim(key: &str, owner: u128) -> Claim {
        Claim::new(IdempotencyKey::new(["test", key]), Uuid::from_u128(owner))
    }

    fn reply(body: &'static str) -> Option<StoredReply> {
        let body = Bytes::from_static(body.as_bytes());
        Some(StoredReply::new("application/json", body, Headers::new()))
    }

    async fn status(store: &InMemoryIdempotencyStore, claim: Claim) -> ClaimStatus {
        store.claim(&claim, LEASE).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_has_one_owner_until_it_is_released() {
        let store = InMemoryIdempotencyStore::default();
        let (first, second) = (claim("1", 1), claim("1", 2));
        for _ in 0..2 {
            assert_eq!(status(&store, first).await, ClaimStatus::Claimed);
            // A handler that blocks its thread cannot extend the lease.
            advance(2 * LEASE).await;
            assert_eq!(status(&store, second).await, ClaimStatus::InProgress);
        }
        assert_eq!(status(&store, claim("2", 2)).await, ClaimStatus::Claimed);
        store.release(&first, true);
        assert_eq!(status(&store, second).await, ClaimStatus::Claimed);
        // The first owner has lost the key.
        store.complete(&first, reply("1")).await.unwrap();
        store.release(&first, true);
        assert_eq!(status(&store, first).await, ClaimStatus::InProgress);
        store.complete(&second, reply("2")).await.unwrap();
        assert_eq!(status(&store, first).await, ClaimStatus::Completed(reply("2")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_handler_does_not_remove_a_completion() {
        let store = InMemoryIdempotencyStore::default();
        // Two deliveries of one message, of which only the first succeeds.
        let (first, later) = (claim("1", 1), claim("1", 2).with_max_age(LEASE));
        status(&store, first).await;
        store.complete(&first, None).await.unwrap();
        store.release(&first, true);
        assert_eq!(status(&store, claim("1", 3)).await, ClaimStatus::Completed(None));
        // A message that was submitted after the completion fails.
        advance(LEASE).await;
        assert_eq!(status(&store, later).await, ClaimStatus::Claimed);
        store.release(&later, true);
        assert_eq!(status(&store, claim("1", 3)).await, ClaimStatus::Completed(None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_released_key_is_free() {
        let store = InMemoryIdempotencyStore::default();
        let (first, second) = (claim("1", 1), claim("1", 2));
        status(&store, first).await;
        store.release(&first, true);
        assert_eq!(status(&store, second).await, ClaimStatus::Claimed);
        store.complete(&second, reply("3")).await.unwrap();
        store.release(&first, true);
        assert_eq!(status(&store, first).await, ClaimStatus::Completed(reply("3")));
        store.forget(&second);
        assert_eq!(status(&store, first).await, ClaimStatus::Claimed);
        assert_eq!(store.state().reply_bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_can_be_claimed_again_after_its_maximum_age() {
        let store = InMemoryIdempotencyStore::default();
        let (first, second) = (claim("1", 1), claim("1", 2).with_max_age(LEASE));
        store.complete(&first, None).await.unwrap();
        advance(LEASE - Duration::from_millis(1)).await;
        assert_eq!(status(&store, second).await, ClaimStatus::Completed(None));
        advance(Duration::from_millis(1)).await;
        assert_eq!(status(&store, second).await, ClaimStatus::Claimed);
    }

    #[tokio::test(start_paused = true)]
    async fn removes_the_oldest_keys_above_a_limit() {
        let store = InMemoryIdempotencyStore::default()
            .with_max_keys(2)
            .with_max_reply_bytes(10)
            .with_retention(LEASE);
        for (key, body) in [("0", "1"), ("1", "2"), ("2", "3"), ("3", "123456789")] {
            assert_eq!(status(&store, claim(key, 1)).await, ClaimStatus::Claimed);
            store.complete(&claim(key, 1), reply(body)).await.unwrap();
        }
        for key in ["0", "1"] {
            assert_eq!(status(&store, claim(key, 2)).await, ClaimStatus::Claimed);
        }
        for (key, body) in [("2", "3"), ("3", "123456789")] {
            assert_eq!(status(&store, claim(key, 2)).await, ClaimStatus::Completed(reply(body)));
        }
        store.complete(&claim("4", 1), reply("12345678901")).await.unwrap();
        assert_eq!(store.state().reply_bytes, 0);
        store.complete(&claim("5", 1), reply("5")).await.unwrap();
        advance(LEASE).await;
        assert_eq!(status(&store, claim("5", 2)).await, ClaimStatus::Claimed);
        assert!(store.state().ended.is_empty());
    }

    #[tokio::test]
    async fn long_keys_use_no_more_memory_than_short_ones() {
        let store = InMemoryIdempotencyStore::default();
        for number in 0..100 {
            let claim = claim(&format!("{}{number}", "k".repeat(60_000)), 1);
            assert_eq!(status(&store, claim).await, ClaimStatus::Claimed);
            store.complete(&claim, None).await.unwrap();
            assert_eq!(status(&store, claim).await, ClaimStatus::Completed(None));
        }
        // The debug output shows everything that is stored.
        assert!(format!("{store:?}").len() < 60_000);
    }
}
