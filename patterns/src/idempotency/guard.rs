use std::time::Duration;

use postrider_core::Env;

use super::{Claim, ClaimStatus, IdempotencyKey, IdempotencyStore, StoredReply, Withdrawal};
use crate::{
    background::Backoff,
    background::renewing,
    error::{HandlerError, codes},
};

/// Time after a crash until another handler can claim the key.
pub(crate) const LEASE: Duration = Duration::from_secs(10);

/// The delays between attempts to claim a key that another handler has claimed.
const MIN_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_millis(100);

/// Releases a claimed key when it is dropped, unless the key was completed.
#[derive(Debug)]
pub(crate) struct ClaimGuard<'a> {
    store: &'a dyn IdempotencyStore,
    claim: Claim,
    releases_on_drop: bool,
    has_run: bool,
}

impl<'a> ClaimGuard<'a> {
    pub(crate) const fn new(store: &'a dyn IdempotencyStore, claim: Claim) -> Self {
        Self { store, claim, releases_on_drop: false, has_run: false }
    }

    pub(crate) const fn set_max_age(&mut self, age: Duration) {
        self.claim.max_age = Some(age);
    }

    /// Claims the key if it is free. Cancellation safe.
    pub(crate) async fn try_acquire(&mut self) -> Result<ClaimStatus, HandlerError> {
        // If this future is dropped, the store may already have the claim.
        self.releases_on_drop = true;
        let asked = Env::system().now();
        let mut status = self.store.claim(&self.claim, LEASE).await;
        // After a late answer, the lease could end before its first renewal, or has ended already.
        if matches!(status, Ok(ClaimStatus::Claimed)) && asked.elapsed() >= LEASE / 3 {
            status = self.store.claim(&self.claim, LEASE).await;
        }
        self.releases_on_drop = matches!(status, Ok(ClaimStatus::Claimed) | Err(_));
        status
    }

    /// Claims the key, after waiting for other handlers. If one of them has completed the key,
    /// returns the stored reply, or an empty one. Cancellation safe.
    pub(crate) async fn acquire(&mut self) -> Result<Option<StoredReply>, HandlerError> {
        let mut backoff = Backoff::new(MIN_DELAY, MAX_DELAY);
        loop {
            match self.try_acquire().await? {
                ClaimStatus::Claimed => return Ok(None),
                ClaimStatus::Completed(reply) => return Ok(Some(reply.unwrap_or_default())),
                ClaimStatus::InProgress => backoff.wait().await,
                ClaimStatus::Withdrawn => {
                    let why = "the caller has withdrawn this request; use a new idempotency key";
                    return Err(HandlerError::rejected(codes::WITHDRAWN, why));
                }
            }
        }
    }

    /// Runs a handler, and extends the lease meanwhile.
    pub(crate) async fn run<T>(&mut self, handler: impl Future<Output = T>) -> T {
        self.run_with_pauses(handler, || false).await
    }

    /// As [`run`](Self::run), but does not extend the lease while `is_paused` returns true.
    pub(crate) async fn run_with_pauses<T>(
        &mut self,
        handler: impl Future<Output = T>,
        is_paused: impl Fn() -> bool,
    ) -> T {
        self.has_run = true;
        let renew = || async {
            if is_paused() { Ok(()) } else { self.store.claim(&self.claim, LEASE).await.map(drop) }
        };
        renewing(LEASE, "lease of an idempotency key not extended", renew, handler).await
    }

    /// Records that a middleware has prevented the handler from running.
    pub(crate) const fn set_unhandled(&mut self) {
        self.has_run = false;
    }

    /// Marks the key as done.
    pub(crate) async fn complete(
        &mut self,
        reply: Option<StoredReply>,
    ) -> Result<(), HandlerError> {
        // If this future is dropped, the store may already have the reply. If it does not, the
        // lease expires.
        self.releases_on_drop = false;
        let completed = self.store.complete(&self.claim, reply).await;
        self.releases_on_drop = completed.is_err();
        completed
    }

    /// Removes the key although it was completed, so that the message is handled again.
    pub(crate) fn forget(mut self) {
        self.releases_on_drop = false;
        self.store.forget(&self.claim);
    }
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        if self.releases_on_drop {
            self.store.release(&self.claim, self.has_run);
        }
    }
}

/// Withdraws a request after its running handler has ended. Cancellation safe.
pub(crate) async fn withdraw(
    store: &dyn IdempotencyStore,
    key: IdempotencyKey,
) -> Result<Withdrawal, HandlerError> {
    let mut backoff = Backoff::new(MIN_DELAY, MAX_DELAY);
    loop {
        match store.withdraw(key).await? {
            Withdrawal::InProgress => backoff.wait().await,
            ended => return Ok(ended),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use async_trait::async_trait;
    use postrider_core::sync::lock;
    use tokio::time::sleep;

    use super::*;
    use crate::{
        idempotency::{DurableIdempotencyStore, IdempotencyKey, InMemoryIdempotencyStore},
        store::{InMemoryStore, Store},
    };

    fn guard(store: &dyn IdempotencyStore, owner: u128) -> ClaimGuard<'_> {
        let key = IdempotencyKey::new(["test", "key"]);
        ClaimGuard::new(store, Claim::new(key, uuid::Uuid::from_u128(owner)))
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_the_first_handler_and_returns_its_reply() {
        let store = InMemoryIdempotencyStore::default();
        let (mut first, mut second) = (guard(&store, 1), guard(&store, 2));
        assert_eq!(first.acquire().await.unwrap(), None);
        let reply = StoredReply { content_type: "text/plain".to_owned(), ..StoredReply::default() };
        let complete = async {
            // Longer than the lease.
            first.run(sleep(2 * LEASE)).await;
            first.complete(Some(reply.clone())).await.unwrap();
        };
        let ((), stored) = tokio::join!(complete, second.acquire());
        assert_eq!(stored.unwrap(), Some(reply));
    }

    /// Delays its answer to the first claim.
    #[derive(Debug)]
    struct Late(DurableIdempotencyStore, Mutex<Option<Duration>>);

    #[async_trait]
    impl IdempotencyStore for Late {
        async fn claim(&self, claim: &Claim, lease: Duration) -> Result<ClaimStatus, HandlerError> {
            let status = self.0.claim(claim, lease).await;
            let delay = lock(&self.1).take();
            sleep(delay.unwrap_or_default()).await;
            status
        }

        async fn complete(&self, _: &Claim, _: Option<StoredReply>) -> Result<(), HandlerError> {
            Ok(())
        }

        fn release(&self, _: &Claim, _: bool) {}

        fn forget(&self, _: &Claim) {}

        async fn withdraw(&self, key: IdempotencyKey) -> Result<Withdrawal, HandlerError> {
            self.0.withdraw(key).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_does_not_let_two_handlers_run() {
        const SECOND: Duration = Duration::from_secs(1);
        for (delay, first_wins) in [(9 * SECOND, true), (12 * SECOND, false)] {
            let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(Env::simulated(1)));
            let store = Late(DurableIdempotencyStore::new(&store), Some(delay).into());
            let (mut first, mut second) = (guard(&store, 1), guard(&store, 2));
            let later = async {
                sleep(LEASE + SECOND).await;
                second.try_acquire().await
            };
            let (first, second) = tokio::join!(first.try_acquire(), later);
            let winners = [first, second].map(|it| it.unwrap() == ClaimStatus::Claimed);
            assert_eq!(winners, [first_wins, !first_wins], "{delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn releases_the_key_unless_it_was_completed() {
        let store = InMemoryIdempotencyStore::default();
        let mut first = guard(&store, 1);
        first.acquire().await.unwrap();
        assert_eq!(guard(&store, 2).try_acquire().await.unwrap(), ClaimStatus::InProgress);
        drop(first);
        let mut second = guard(&store, 2);
        assert_eq!(second.acquire().await.unwrap(), None);
        second.complete(None).await.unwrap();
        drop(second);
        let mut third = guard(&store, 3);
        assert_eq!(third.acquire().await.unwrap(), Some(StoredReply::default()));
    }
}
