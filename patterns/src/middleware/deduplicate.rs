use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Escaped, HeaderValue, sync::lock};

use super::{ClaimedKey, Middleware, Next, complete_key};
use crate::{
    consumer::{Context, KeySource, MiddlewareStack, StoreWait},
    error::{ErrorClass, HandlerError, codes},
    idempotency::{
        Claim, ClaimGuard, ClaimStatus, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore,
        InMemoryIdempotencyStore,
    },
    message::headers,
    store::Store,
};

const DEFAULT_RETENTION: Duration = Duration::from_secs(600);

type KeyFunction = Arc<dyn Fn(&Context) -> Option<String> + Send + Sync>;

/// Acknowledges duplicates without handling them.
///
/// A message is a duplicate if another one with the same key, from the same queue, was handled successfully. Duplicates
/// wait while the first message is handled, at most for [`MAX_WAIT`](super::MAX_WAIT). Clones share their keys.
///
/// In a [service](crate::Service) with a store, the keys are [durable](Self::durable) there. Handlers can then commit their
/// effects together with the key. Elsewhere, they are kept [in memory](Self::in_memory).
///
/// Do not use it for RPC methods: it has no reply for duplicates, so they fail with
/// [`NO_REPLY`](crate::codes::NO_REPLY). Make [idempotent](crate::Request::IDEMPOTENT) calls instead.
///
/// # Example
///
/// ```
/// use postrider::{Worker, middleware::Deduplicate};
///
/// let deduplicate = Deduplicate::by_message_id();
/// let worker = Worker::new("send_email").with(deduplicate.clone());
/// assert_eq!(deduplicate.duplicates(), 0);
/// # drop(worker);
/// ```
#[derive(Clone)]
pub struct Deduplicate {
    key: KeyFunction,
    store: Arc<dyn IdempotencyStore>,
    /// Whether `store` is the default one.
    is_in_memory: bool,
    is_memory_chosen: bool,
    /// Whether a message without a key is a mistake of its sender.
    needs_id: bool,
    /// Those in the stores of the services that use it.
    default_keys: Arc<Mutex<Vec<DurableIdempotencyStore>>>,
    durable_keys: Option<DurableIdempotencyStore>,
    retention: Option<Duration>,
    duplicates: Arc<AtomicU64>,
}

impl Deduplicate {
    /// Compares message IDs. A task or event without one is dead-lettered, with the code [`NO_ID`](codes::NO_ID).
    #[must_use]
    pub fn by_message_id() -> Self {
        Self { needs_id: true, ..Self::by(|context| context.message_id().map(str::to_owned)) }
    }

    /// Compares the headers `postrider-idempotency-key` and `postrider-caller`, or message IDs if
    /// there is no key. A task or event without either is dead-lettered.
    #[must_use]
    pub fn by_idempotency_key() -> Self {
        let by_key = Self::by(|context| {
            let headers = &context.message().headers;
            let text = |name| headers.get(name).and_then(HeaderValue::as_text);
            match text(headers::IDEMPOTENCY_KEY) {
                Some(key) => Some(format!("{:?} {key}", text(headers::CALLER).unwrap_or_default())),
                // Escaped if it could be taken for a caller and a key.
                None => context.message_id().map(|id| {
                    if id.starts_with('"') && id.contains("\" ") {
                        format!("{id:?}")
                    } else {
                        id.to_owned()
                    }
                }),
            }
        });
        Self { needs_id: true, ..by_key }
    }

    /// Compares the results of `key`. Messages for which it returns `None` are always handled.
    pub fn by(key: impl Fn(&Context) -> Option<String> + Send + Sync + 'static) -> Self {
        let store = InMemoryIdempotencyStore::default().with_retention(DEFAULT_RETENTION);
        let (key, store) = (Arc::new(key), Arc::new(store));
        Self {
            key,
            store,
            is_in_memory: true,
            is_memory_chosen: false,
            needs_id: false,
            default_keys: Arc::default(),
            durable_keys: None,
            retention: None,
            duplicates: Arc::default(),
        }
    }

    /// Keeps the keys in a durable store, by default for [a week](Self::retention). All instances of a subscription or worker
    /// must use the same store. Each [`Tenant`](crate::store::Tenant) has its own keys.
    ///
    /// While the store is unavailable, messages wait. That uses up neither their retries nor the timeout of their handler. A
    /// handler that fails with a retryable error during the outage runs again afterwards, also without using up a retry.
    ///
    /// A message is still handled again if the process ends before its key is stored, unless the handler commits its
    /// effects together with the key by [`Context::completion`].
    ///
    /// # Example
    ///
    /// ```
    /// use std::sync::Arc;
    /// use postrider::{
    ///     Context, HandlerError, Store, Worker, middleware::Deduplicate,
    ///     store::{InMemoryStore, ItemChange},
    /// };
    ///
    /// async fn pay(store: Arc<dyn Store>, order: u64, context: Context) -> Result<(), HandlerError> {
    ///     let paid = ItemChange::put("payment", order.to_string(), "paid");
    ///     store.commit(context.completion().await?.reply(&())?.item(paid)).await?;
    ///     Ok(())
    /// }
    ///
    /// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    /// let worker = Worker::new("payments").with(Deduplicate::by_message_id().durable(&store));
    /// # drop((worker, pay));
    /// ```
    #[must_use]
    pub fn durable(mut self, store: &Arc<dyn Store>) -> Self {
        let keys = DurableIdempotencyStore::new(store);
        (self.store, self.is_in_memory) = (Arc::new(keys.clone()), false);
        self.durable_keys = Some(keys);
        self
    }

    /// Keeps up to 100,000 keys in the memory of this process, also if its service has a store. That saves two commits for
    /// each message, but misses duplicates in other instances and after a restart.
    #[must_use]
    pub const fn in_memory(mut self) -> Self {
        self.is_memory_chosen = true;
        self
    }

    /// Sets how long keys are kept. Default: 10 minutes in memory, and a week in a [durable](Self::durable) store; see
    /// [`DurableIdempotencyStore::with_retention`]. A store of [`idempotency_store`](Self::idempotency_store) keeps its own
    /// retention.
    #[must_use]
    pub fn retention(mut self, retention: Duration) -> Self {
        if self.is_in_memory {
            self.store = Arc::new(InMemoryIdempotencyStore::default().with_retention(retention));
        }
        self.retention = Some(retention);
        self
    }

    /// Sets the store for keys.
    #[must_use]
    pub fn idempotency_store(mut self, store: Arc<dyn IdempotencyStore>) -> Self {
        (self.store, self.is_in_memory, self.durable_keys) = (store, false, None);
        self
    }

    /// Returns the number of acknowledged duplicates.
    #[must_use]
    pub fn duplicates(&self) -> u64 {
        self.duplicates.load(Ordering::Relaxed)
    }

    fn default_keys(&self, stack: &MiddlewareStack) -> Option<DurableIdempotencyStore> {
        let store = stack.default_store().filter(|_| self.takes_default_store())?;
        let mut all = lock(&self.default_keys);
        if let Some(keys) =
            all.iter().find(|it| it.store_address() == crate::store::identity(store))
        {
            return Some(keys.clone());
        }
        all.push(DurableIdempotencyStore::new(store));
        all.last().cloned()
    }

    fn durable_keys(
        &self,
        context: &Context,
        stack: &MiddlewareStack,
    ) -> Option<DurableIdempotencyStore> {
        let keys = self.durable_keys.clone().or_else(|| self.default_keys(stack))?;
        let keys = keys.with_env(context.env()).with_tenant(stack.tenant());
        Some(match self.retention {
            Some(retention) => keys.with_retention(retention),
            None => keys,
        })
    }
}

/// Returns the result of a message whose handler has failed with `error`.
async fn after_failure(
    error: HandlerError,
    context: &Context,
    guard: &mut ClaimGuard<'_>,
    claimed: Option<&ClaimedKey>,
    mut wait: StoreWait,
) -> Result<(), HandlerError> {
    let is_retryable = error.class().is_retryable() && error.postponed().is_none();
    if error.is_released() || !(is_retryable || context.is_committing()) {
        return Err(error);
    }
    if let Some(claimed) = claimed.filter(|_| error.class() == ErrorClass::Conflict)
        && claimed.is_changed_by_others().await
    {
        return Err(HandlerError::released());
    }
    loop {
        match guard.try_acquire().await {
            // The handler has failed after its commit.
            Ok(ClaimStatus::Completed(_)) if context.is_committing() => return Ok(()),
            // The outage is over. Some brokers would count a release.
            Ok(_) if wait.has_waited() && error.is_outage() => {
                return Err(HandlerError::released_as_copy());
            }
            // The outage is the likely cause of the failure.
            Ok(_) if wait.has_waited() && is_retryable => return Err(HandlerError::released()),
            Ok(_) => return Err(error),
            Err(failed) => match wait.after(failed).await {
                Ok(()) => {}
                Err(ended) => return Err(if ended.is_released() { ended } else { error }),
            },
        }
    }
}

#[async_trait]
impl Middleware for Deduplicate {
    async fn handle(&self, context: &Context, mut next: Next<'_>) -> Result<(), HandlerError> {
        let (queue, env) = (context.queue(), context.env());
        let key = (self.key)(context);
        let claim = key
            .as_ref()
            .map(|key| Claim::new(IdempotencyKey::new(["message", queue, key]), env.new_id()));
        let (stack, is_request) = (next.stack(), next.is_request());
        if key.is_none() && self.needs_id && !is_request {
            let why = "the message has no ID, so its duplicates cannot be recognized; let its sender set one, or read it from \
                       the body with the decoder's `id_field`";
            return Err(HandlerError::invalid(why).with_code(codes::NO_ID));
        }
        let keys = self.durable_keys(context, stack);
        if let Some((keys, claim)) = keys.as_ref().zip(claim)
            && !next.note_claim(keys.store_address(), claim.key.as_uuid())
        {
            return next.run(context).await;
        }
        let claimed = keys.clone().filter(|_| !is_request);
        let claimed = claimed.map(|keys| ClaimedKey::new(keys, claim, Some(stack.store_wait())));
        if let Some(claimed) = claimed.clone() {
            context.offer_key_source(KeySource::Durable(claimed));
        }
        let Some(claim) = claim else { return next.run(context).await };
        let of_tenant = if keys.is_none() { self.store.for_tenant(stack.tenant()) } else { None };
        let store = of_tenant.as_deref().unwrap_or(&*self.store);
        let store = keys.as_ref().map_or(store, |keys| keys as &dyn IdempotencyStore);
        let mut guard = ClaimGuard::new(store, claim);
        let mut wait = stack.store_wait();
        let is_duplicate = loop {
            match next.wait_for(guard.acquire()).await? {
                Err(error) if !is_request => wait.after(error).await?,
                completed => break completed?.is_some(),
            }
        };
        drop(wait);
        if is_duplicate {
            self.duplicates.fetch_add(1, Ordering::Relaxed);
            if let Some(task) = context.task_result() {
                task.is_duplicate.store(true, Ordering::Relaxed);
            }
            stack.count_duplicate(context.queue());
            tracing::debug!(queue, key, "duplicate acknowledged");
            return Ok(());
        }
        // A renewal would conflict with the transaction of the handler.
        let is_committing = || !is_request && context.is_committing();
        let completed = match guard.run_with_pauses(next.run(context), is_committing).await {
            Ok(()) if is_request => guard.complete(None).await,
            Ok(()) => complete_key(&mut guard, None, stack.store_wait()).await,
            Err(error) if is_request => return Err(error),
            Err(error) => {
                let (claimed, wait) = (claimed.as_deref(), stack.store_wait());
                return after_failure(error, context, &mut guard, claimed, wait).await;
            }
        };
        if let Err(error) = completed {
            tracing::warn!(
                queue, key, error = %Escaped(&error),
                "idempotency key not stored; duplicates will be handled"
            );
        }
        Ok(())
    }

    fn backing_store(&self) -> Option<Arc<dyn Store>> {
        self.store.backing_store()
    }

    fn takes_default_store(&self) -> bool {
        self.is_in_memory && !self.is_memory_chosen
    }

    /// If a message passed the same store twice, it would wait for itself.
    fn resource_id(&self) -> Option<usize> {
        let keys = self.durable_keys.as_ref();
        Some(keys.map_or(Arc::as_ptr(&self.store).addr(), DurableIdempotencyStore::store_address))
    }
}

impl fmt::Debug for Deduplicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deduplicate")
            .field("store", &self.store)
            .field("duplicates", &self.duplicates())
            .finish_non_exhaustive()
    }
}
