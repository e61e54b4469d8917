use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Env, ErrorKind, Escaped, clamp_setting};
use tokio::{runtime::Handle, time::Instant};

use super::{
    Claim, ClaimStatus, IdempotencyKey, IdempotencyStore, KeyState, StoredKey, StoredReply,
    Withdrawal,
    stored_key::{MAX_RETENTION, RETENTION, since_epoch, storable},
};
use crate::{
    background::{boxed, spawn_boxed},
    error::HandlerError,
    store::{
        Duty, LEASE_RECOVERY, Next, Store, Tenant, Tenants, kinds::IDEMPOTENCY_KEY, with_clock_of,
    },
};

const MIN_RETENTION: Duration = Duration::from_secs(1);

const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps idempotency keys and replies in a [`Store`], by default for a week. They survive a restart, and several processes
/// can share them. Without a [clock of the store](Store::clock), those of the processes should differ by less than 3 seconds.
///
/// Each [`Tenant`] has its own keys. Stored keys without a tenant count for all.
///
/// RPC servers create it in [`idempotent_with`](crate::RpcServer::idempotent_with), and the middleware `Deduplicate` in
/// [`durable`](crate::Deduplicate::durable).
///
/// # Example
///
/// ```
/// use std::sync::Arc;
/// use postrider::{Store, Worker, idempotency::DurableIdempotencyStore, store::InMemoryStore};
///
/// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
/// let keys = DurableIdempotencyStore::new(&store);
/// let worker = Worker::new("send_email").idempotency_store(Arc::new(keys));
/// # drop(worker);
/// ```
#[derive(Debug, Clone)]
pub struct DurableIdempotencyStore {
    store: Arc<dyn Store>,
    env: Env,
    tenant: Tenant,
    retention: Duration,
    next_cleanup: Arc<Mutex<Option<Instant>>>,
}

impl DurableIdempotencyStore {
    /// Creates a store of keys that uses the [clock of the store](Store::clock), or else that of the system.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self {
            store: Arc::clone(store),
            env: with_clock_of(store, &store.env()),
            tenant: Tenant::default(),
            retention: RETENTION,
            next_cleanup: Arc::default(),
        }
    }

    /// Sets the clock for a store without one, for example that of a transport.
    #[must_use]
    pub fn with_env(mut self, env: &Env) -> Self {
        self.env = with_clock_of(&self.store, env);
        self
    }

    /// Sets how long a key and its reply count after their last change, from 1 second to 100 years.
    /// Stored keys keep the retention that they have, and a claimed key counts until its lease ends. Default: a week.
    ///
    /// A message that is repeated later is handled again, so choose more than the longest outage and the longest saga.
    #[must_use]
    pub fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = clamp_setting(
            "DurableIdempotencyStore::with_retention",
            retention,
            MIN_RETENTION..=MAX_RETENTION,
        );
        self
    }

    pub(crate) fn with_tenant(mut self, tenant: &Tenant) -> Self {
        self.tenant = tenant.clone();
        self
    }

    /// Identifies the store in this process.
    pub(crate) fn store_address(&self) -> usize {
        crate::store::identity(&self.store)
    }

    /// Changes a key. Retries if another server changes it at the same time.
    async fn update<T>(
        &self,
        key: IdempotencyKey,
        change: impl Fn(&mut Option<KeyState>, Duration) -> T + Send + Sync,
    ) -> Result<T, HandlerError> {
        let stored = self.read(key).await?;
        self.update_from(stored, key, change).await
    }

    /// As [`update`](Self::update), but first assumes the state `stored`.
    async fn update_from<T>(
        &self,
        mut stored: StoredKey,
        key: IdempotencyKey,
        change: impl Fn(&mut Option<KeyState>, Duration) -> T + Send + Sync,
    ) -> Result<T, HandlerError> {
        loop {
            let (output, changes) = stored.change(&change)?;
            let Some(changes) = changes else { return Ok(output) };
            match self.store.commit(changes).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return Ok(committed.map(|()| output)?),
            }
            stored = self.read(key).await?;
        }
    }

    pub(crate) async fn read(&self, key: IdempotencyKey) -> Result<StoredKey, HandlerError> {
        let mut stored = self.unknown(key);
        if let Some(item) = self.store.item(IDEMPOTENCY_KEY, stored.key()).await? {
            stored.load(item, &Tenants::new(&self.store)).await?;
        }
        Ok(stored)
    }

    pub(crate) async fn is_absent(&self, key: IdempotencyKey) -> Result<bool, HandlerError> {
        Ok(self.store.item(IDEMPOTENCY_KEY, self.unknown(key).key()).await?.is_none())
    }

    /// Stores a reply without a claim. Fails if the key exists.
    pub(crate) async fn create(
        &self,
        claim: &Claim,
        reply: StoredReply,
    ) -> Result<(), HandlerError> {
        let changes = self.unknown(claim.key).complete(claim, Some(storable(reply)?))?;
        self.store.commit(changes.unwrap_or_default()).await?;
        self.note_completion();
        Ok(())
    }

    /// Starts the cleanup from time to time.
    pub(crate) fn note_completion(&self) {
        if self.is_cleanup_due() {
            spawn_boxed(Self::clean_up(Arc::clone(&self.store)));
        }
    }

    pub(crate) fn unknown(&self, key: IdempotencyKey) -> StoredKey {
        let key = key.as_uuid().simple().to_string();
        StoredKey::absent(self.env.clone(), key, self.tenant.clone(), self.retention)
    }

    fn update_in_background(
        &self,
        key: IdempotencyKey,
        change: impl Fn(&mut Option<KeyState>, Duration) + Send + Sync + 'static,
    ) {
        // A handler may be dropped outside of the runtime.
        let Ok(runtime) = Handle::try_current() else { return };
        let keys = self.clone();
        runtime.spawn(boxed(async move {
            if let Err(error) = keys.update(key, change).await {
                tracing::warn!(
                    error = %Escaped(&error),
                    "idempotency key not released; its lease will expire"
                );
            }
        }));
    }

    fn is_suspended(&self, key: &KeyState, now: Duration) -> bool {
        key.is_suspended(now, || self.store.stalled_for(LEASE_RECOVERY))
    }

    fn is_cleanup_due(&self) -> bool {
        let now = self.env.now();
        let mut next = self.next_cleanup.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = next.is_none_or(|next| next <= now);
        if is_due {
            *next = Some(now + CLEANUP_INTERVAL);
        }
        is_due
    }

    /// Deletes keys after their retention.
    async fn clean_up(store: Arc<dyn Store>) {
        // New keys start it, so a process that has none does nothing.
        let duty = Duty::new(&store, IDEMPOTENCY_KEY);
        while duty.check(duty.sweep(CLEANUP_INTERVAL).await) == Some(Next::Now) {}
    }
}

#[async_trait]
impl IdempotencyStore for DurableIdempotencyStore {
    async fn claim(&self, claim: &Claim, lease: Duration) -> Result<ClaimStatus, HandlerError> {
        // Most requests arrive once, so their keys need not be read.
        let (unknown, start) = (self.unknown(claim.key), self.env.now());
        let change = |key: &mut Option<KeyState>, now| {
            // A result grows older while it is read.
            let max_age = claim.max_age.map(|age| age.saturating_add(self.env.now() - start));
            let claim = &Claim { max_age, ..*claim };
            if key.as_ref().is_some_and(|it| it.owner != claim.owner && self.is_suspended(it, now))
            {
                return ClaimStatus::InProgress;
            }
            key.iter_mut().for_each(|state| state.distrust_future(claim, now));
            KeyState::claim(key, claim, lease, now)
        };
        self.update_from(unknown, claim.key, change).await
    }

    async fn complete(
        &self,
        claim: &Claim,
        reply: Option<StoredReply>,
    ) -> Result<(), HandlerError> {
        let reply = reply.map(storable).transpose()?;
        let complete = |key: &mut _, now| KeyState::complete(key, claim, reply.clone(), now);
        self.update(claim.key, complete).await?;
        self.note_completion();
        Ok(())
    }

    fn release(&self, claim: &Claim, has_run: bool) {
        let (claim, requested) = (*claim, since_epoch(self.env.timestamp()));
        self.update_in_background(claim.key, move |key, now| {
            KeyState::release_late(key, &claim, has_run, (requested, now));
        });
    }

    fn forget(&self, claim: &Claim) {
        let claim = *claim;
        self.update_in_background(claim.key, move |key, _now| KeyState::forget(key, &claim));
    }

    async fn withdraw(&self, key: IdempotencyKey) -> Result<Withdrawal, HandlerError> {
        let withdraw = |key: &mut Option<KeyState>, now| match key {
            Some(state) if self.is_suspended(state, now) => Withdrawal::InProgress,
            _ => KeyState::withdraw(key, now),
        };
        self.update(key, withdraw).await
    }

    fn for_tenant(&self, tenant: &Tenant) -> Option<Arc<dyn IdempotencyStore>> {
        Some(Arc::new(self.clone().with_tenant(tenant)))
    }

    fn backing_store(&self) -> Option<Arc<dyn Store>> {
        Some(Arc::clone(&self.store))
    }

    fn retention(&self) -> Option<Duration> {
        Some(self.retention)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use postrider_core::{Headers, Transport};
    use postrider_transport_inmemory::InMemory;
    use tokio::time::sleep;
    use uuid::Uuid;

    use super::*;
    use crate::{
        consumer::{Context, Running},
        message::headers,
        rpc::{CallOptions, RpcClient, RpcServer},
        store::{InMemoryStore, ItemQuery},
    };

    const LEASE: Duration = Duration::from_secs(30);

    fn claim(key: &str, owner: u128) -> Claim {
        Claim::new(IdempotencyKey::new([key]), Uuid::from_u128(owner))
    }

    #[tokio::test(start_paused = true)]
    async fn keeps_replies_for_a_week() {
        let env = Env::simulated(1);
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env.clone()));
        let keys = DurableIdempotencyStore::new(&store).with_env(&env);
        let mut error = Headers::new();
        error.set(headers::ERROR_CLASS, "REJECTED");
        let reply = StoredReply::new("application/json", Bytes::from_static(b"{}"), error);
        keys.complete(&claim("1", 1), Some(reply.clone())).await.unwrap();
        let status = keys.claim(&claim("1", 2), LEASE).await.unwrap();
        assert_eq!(status, ClaimStatus::Completed(Some(reply)));

        sleep(RETENTION).await;
        keys.complete(&claim("2", 1), None).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(store.items(&ItemQuery::new(IDEMPOTENCY_KEY, 10)).await.unwrap().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_outlasts_the_retention() {
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(Env::simulated(1)));
        let keys = DurableIdempotencyStore::new(&store);
        for (key, lease) in [("long", 3 * RETENTION), ("endless", Duration::MAX)] {
            assert_eq!(keys.claim(&claim(key, 1), lease).await.unwrap(), ClaimStatus::Claimed);
        }
        let after_cleanup = async |key| {
            sleep(2 * RETENTION).await;
            DurableIdempotencyStore::clean_up(Arc::clone(&store)).await;
            keys.claim(&claim(key, 2), LEASE).await.unwrap()
        };
        assert_eq!(after_cleanup("long").await, ClaimStatus::InProgress);
        assert_eq!(after_cleanup("long").await, ClaimStatus::Claimed);
        assert_eq!(after_cleanup("endless").await, ClaimStatus::InProgress);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_server_knows_earlier_requests() {
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").unwrap());
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
        let start = async |reply: u32| -> Running {
            let server = RpcServer::new("shop")
                .method_named("buy", move |(): (), _: Context| async move { Ok(reply) })
                .idempotent_with(&store);
            server.start(&transport).await.unwrap()
        };
        let client = RpcClient::new(&transport).await.unwrap();
        let buy = async |key: &str| {
            let options = CallOptions::default().with_idempotency_key(key);
            client.call_named::<_, u32>("shop", "buy", &(), options).await
        };
        let first = start(1).await;
        assert_eq!(buy("a").await.unwrap(), 1);
        first.stop(LEASE).await;
        let _second = start(2).await;
        assert_eq!((buy("a").await.unwrap(), buy("b").await.unwrap()), (1, 2));
        for (key, was_handled) in [("a", true), ("c", false)] {
            let withdrawn = client.withdraw("shop", "buy", key, CallOptions::default()).await;
            assert_eq!(withdrawn.unwrap(), was_handled);
            buy(key).await.unwrap_err();
        }
    }
}
