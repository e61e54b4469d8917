use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Escaped, HeaderValue};

use super::{Middleware, Next};
use crate::{
    consumer::Context,
    deprecated::key_stores::MessageKeys,
    error::HandlerError,
    idempotency::{
        Claim, ClaimGuard, ClaimStatus, ClaimedMessage, DurableIdempotencyStore, IdempotencyKey,
        IdempotencyStore, InMemoryIdempotencyStore,
    },
    message::headers,
    store::Store,
};

const DEFAULT_RETENTION: Duration = Duration::from_secs(600);

type KeyFunction = Arc<dyn Fn(&Context) -> Option<String> + Send + Sync>;

/// Acknowledges duplicates without handling them.
///
/// A message is a duplicate if another one with the same key, from the same queue, was handled successfully. Duplicates
/// wait while the first message is handled, at most for [`MAX_WAIT`](super::MAX_WAIT). Messages without a key are
/// always handled. Clones share their keys.
///
/// By default, 100,000 keys are kept in memory for 10 minutes. With a [durable](Self::durable) store, handlers can
/// commit their effects together with the key.
///
/// Do not use it for RPC methods: it has no reply for duplicates, so they fail with
/// [`NO_REPLY`](crate::codes::NO_REPLY). Make [idempotent](crate::Request::IDEMPOTENT) calls instead.
///
/// # Example
///
/// ```
/// use postrider_patterns::{Deduplicate, Worker};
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
    durable_keys: Option<DurableIdempotencyStore>,
    duplicates: Arc<AtomicU64>,
    pub(crate) old_keys: Option<MessageKeys>,
}

impl Deduplicate {
    /// Compares message IDs.
    #[must_use]
    pub fn by_message_id() -> Self {
        Self::by(|context| context.message_id().map(str::to_owned))
    }

    /// Compares the headers `postrider-idempotency-key` and `postrider-caller`, or message IDs if
    /// there is no key.
    #[must_use]
    pub fn by_idempotency_key() -> Self {
        Self::by(|context| {
            let headers = &context.message().headers;
            let text = |name| headers.get(name).and_then(HeaderValue::as_text);
            match text(headers::IDEMPOTENCY_KEY) {
                Some(key) => Some(format!("{:?} {key}", text(headers::CALLER).unwrap_or_default())),
                None => context.message_id().map(str::to_owned),
            }
        })
    }

    /// Compares the results of `key`. Messages for which it returns `None` are always handled.
    pub fn by(key: impl Fn(&Context) -> Option<String> + Send + Sync + 'static) -> Self {
        let store = InMemoryIdempotencyStore::default().with_retention(DEFAULT_RETENTION);
        let (key, store) = (Arc::new(key), Arc::new(store));
        Self { key, store, durable_keys: None, duplicates: Arc::default(), old_keys: None }
    }

    /// Keeps the keys in a durable store for a week. All instances of a subscription or worker must use the same store.
    ///
    /// A message is still handled again if the process ends before its key is stored, unless the handler commits its
    /// effects together with the key by [`Context::completion`].
    ///
    /// # Example
    ///
    /// ```
    /// use std::sync::Arc;
    /// use postrider_patterns::{Context, Deduplicate, HandlerError, Store, Worker};
    /// use postrider_patterns::store::{InMemoryStore, ItemChange};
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
        self.store = Arc::new(keys.clone());
        self.durable_keys = Some(keys);
        self
    }

    /// Sets the store for keys.
    #[must_use]
    pub fn idempotency_store(mut self, store: Arc<dyn IdempotencyStore>) -> Self {
        (self.store, self.durable_keys) = (store, None);
        self
    }

    /// Returns the number of acknowledged duplicates.
    #[must_use]
    pub fn duplicates(&self) -> u64 {
        self.duplicates.load(Ordering::Relaxed)
    }
}

#[async_trait]
impl Middleware for Deduplicate {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let (queue, env) = (context.queue(), context.env());
        let key = (self.key)(context);
        let claim = key
            .as_ref()
            .map(|key| Claim::new(IdempotencyKey::new(["message", queue, key]), env.new_id()));
        let keys = self.durable_keys.clone().map(|keys| keys.with_env(env.clone()));
        if let Some(keys) = keys.clone().filter(|_| !next.is_request()) {
            context.extend(ClaimedMessage::new(keys, claim));
        }
        let Some(claim) = claim else { return next.run(context).await };
        let store = keys.as_ref().map_or(&*self.store, |keys| keys as &dyn IdempotencyStore);
        let seen =
            self.old_keys.as_ref().zip(key.as_ref()).map(|(keys, key)| keys.store(context, key));
        let mut guard = ClaimGuard::new(seen.as_deref().unwrap_or(store), claim);
        if next.wait_for(guard.acquire()).await??.is_some() {
            self.duplicates.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(queue, key, "duplicate acknowledged");
            return Ok(());
        }
        // A renewal would conflict with the transaction of the handler.
        let is_committing = || context.extension().is_some_and(ClaimedMessage::is_used);
        if let Err(error) = guard.run_with_pauses(next.run(context), is_committing).await {
            let is_done = is_committing()
                && matches!(guard.try_acquire().await, Ok(ClaimStatus::Completed(_)));
            // The handler may have failed after the commit.
            return if is_done { Ok(()) } else { Err(error) };
        }
        if let Err(error) = guard.complete(None).await {
            tracing::warn!(
                queue, key, error = %Escaped(&error),
                "idempotency key not stored; duplicates will be handled"
            );
        }
        Ok(())
    }

    /// If a message passed the same store twice, it would wait for itself.
    fn resource_id(&self) -> Option<usize> {
        let keys = self.durable_keys.as_ref();
        Some(keys.map_or(Arc::as_ptr(&self.store).addr(), DurableIdempotencyStore::store_address))
    }

    fn held(&self) -> Option<usize> {
        self.resource_id()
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
