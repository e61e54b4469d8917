//! Handles a request, message or task once, even if it is delivered several times.
//!
//! Postrider records which keys are being handled and which are done, for
//!
//! - [RPC servers](crate::RpcServer), which return the stored reply to a repeated
//!   request,
//! - the middleware [`Deduplicate`](crate::Deduplicate),
//! - workers, for [unique tasks](crate::SubmitOptions::unique()).
//!
//! They keep their keys in the store of their service. To change the limits, give them a [`DurableIdempotencyStore`] or an
//! [`InMemoryIdempotencyStore`].
//!
//! # Example: keep more replies
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use postrider::{Context, RpcServer, idempotency::InMemoryIdempotencyStore};
//!
//! let store = InMemoryIdempotencyStore::default()
//!     .with_max_reply_bytes(1 << 30)
//!     .with_retention(Duration::from_secs(3_600));
//! let server = RpcServer::new("payment")
//!     .method_named("pay", |cents: u64, _: Context| async move { Ok(cents) })
//!     .idempotency_store(Arc::new(store));
//! # drop(server);
//! ```

mod durable;
pub(crate) mod erasure;
mod guard;
mod in_memory;
mod joins;
mod key_state;
mod reaches;
mod steps;
mod stored_key;

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::{HeaderValue, Headers};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::{durable::DurableIdempotencyStore, in_memory::InMemoryIdempotencyStore};
pub(crate) use self::{
    guard::{ClaimGuard, LEASE, withdraw},
    key_state::KeyState,
    reaches::{Reaches, StepHandler},
    steps::{Ending, run_step},
    stored_key::StoredKey,
};
#[doc(hidden)]
pub use self::{
    joins::Joins,
    steps::{before_send, is_noticed_by_undo},
};
use crate::{
    error::{EarlierRuns, ErrorClass, HandlerError},
    message::{derived_id, headers},
    store::{Store, Tenant},
};

/// Records which keys are being handled, and which are done.
///
/// A handler claims a key, runs, and then completes or releases it. While it runs, it claims the
/// key again every 3 seconds, which extends its lease. After a crash the lease expires, and
/// another handler can claim the key.
#[doc(hidden)]
#[async_trait]
pub trait IdempotencyStore: fmt::Debug + Send + Sync + 'static {
    /// Claims a key for the duration of `lease`, if it is free. The owner of a claim can claim the
    /// key again, which extends the lease.
    ///
    /// # Errors
    ///
    /// If the store is unavailable. Messages and tasks wait after errors of the classes
    /// [`Unavailable`](ErrorClass::Unavailable), [`Unknown`](ErrorClass::Unknown) and
    /// [`DeadlineExceeded`](ErrorClass::DeadlineExceeded). Otherwise a request or message fails with
    /// this error, without being handled.
    async fn claim(&self, claim: &Claim, lease: Duration) -> Result<ClaimStatus, HandlerError>;

    /// Marks a claimed key as done, and stores the reply of a request. Does nothing if another
    /// owner has claimed the key since.
    ///
    /// # Errors
    ///
    /// If the store is unavailable. A repeated request or message is then handled again.
    async fn complete(&self, claim: &Claim, reply: Option<StoredReply>)
    -> Result<(), HandlerError>;

    /// Releases a key that this owner has claimed and not completed. If the claim has replaced an
    /// older completion, that is restored. So it is when the lease expires.
    ///
    /// `has_run` is whether a handler has run, and may have done a part of its work.
    ///
    /// This is called when handlers are dropped, so it must not block. It may fail silently,
    /// because the lease expires.
    fn release(&self, claim: &Claim, has_run: bool);

    /// Removes a key that this owner has completed, because its message must be handled again. Must
    /// not block, and may fail silently.
    fn forget(&self, claim: &Claim);

    /// Prevents a request from being handled later, unless a handler has claimed its key. Later claims
    /// return [`ClaimStatus::Withdrawn`], or the stored reply if that is a rejection.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    async fn withdraw(&self, key: IdempotencyKey) -> Result<Withdrawal, HandlerError>;

    /// Returns a store that keeps separate keys for `tenant`, so that programs on other virtual hosts or with other prefixes can use
    /// the same keys. Patterns call it with the tenant of their transport, possibly for each message. A store that wraps
    /// another one should forward it.
    ///
    /// Default: `None`, which means that all tenants share the keys of this store.
    fn for_tenant(&self, _tenant: &Tenant) -> Option<Arc<dyn IdempotencyStore>> {
        None
    }

    /// Returns the store that keeps the keys. A [`Service`](crate::Service) is not ready while it is unavailable. Default:
    /// none.
    fn backing_store(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Returns how long it keeps a completed key. A saga undoes an older call even if its key is unknown. Default: none,
    /// for which a saga assumes six days.
    fn retention(&self) -> Option<Duration> {
        None
    }
}

pub(crate) fn of_tenant(
    store: Arc<dyn IdempotencyStore>,
    tenant: &Tenant,
) -> Arc<dyn IdempotencyStore> {
    store.for_tenant(tenant).unwrap_or(store)
}

/// A key, and the handler that claims it.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claim {
    /// Identifies the request, message or task.
    pub key: IdempotencyKey,
    /// Identifies the handler.
    pub owner: Uuid,
    /// Keys that were completed at least this long ago count as free. Default: completed keys are
    /// never free.
    pub max_age: Option<Duration>,
    /// Whether the handler commits all its effects together with its reply. Without a successful reply, it has then done nothing.
    pub(crate) is_atomic: bool,
}

impl Claim {
    /// Creates a claim.
    #[must_use]
    pub const fn new(key: IdempotencyKey, owner: Uuid) -> Self {
        Self { key, owner, max_age: None, is_atomic: false }
    }

    /// Sets [`max_age`](Self::max_age).
    #[must_use]
    pub const fn with_max_age(mut self, age: Duration) -> Self {
        self.max_age = Some(age);
        self
    }
}

/// The result of [`IdempotencyStore::claim`].
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum ClaimStatus {
    /// The key was free, and now belongs to the owner of the claim.
    Claimed,
    /// Another handler has claimed the key.
    InProgress,
    /// The key is done. Contains the reply that was stored with it.
    Completed(Option<StoredReply>),
    /// The request was [withdrawn](IdempotencyStore::withdraw).
    Withdrawn,
}

/// The result of [`IdempotencyStore::withdraw`]. It is the same if a request is withdrawn again.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Withdrawal {
    /// A handler has claimed the key. Nothing was changed.
    InProgress,
    /// No handler has run, or the first one has rejected the request, or each is known to have failed without an effect.
    Unhandled,
    /// A handler has succeeded, or may have.
    Handled,
    /// None has succeeded. One has failed or crashed, and may have done a part of its work.
    Failed,
    /// A handler has returned an error that is not retried, and none has failed or crashed before.
    Refused,
}

/// A hash that identifies a request, message or task. Clients choose keys of any length; stores
/// keep only these 16 bytes.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct IdempotencyKey(Uuid);

impl IdempotencyKey {
    /// Hashes the parts of a key. The first part is the kind of the key, so that different patterns
    /// can share a store.
    #[must_use]
    pub fn new<const N: usize>(parts: [&str; N]) -> Self {
        Self(derived_id(parts.map(str::as_bytes)))
    }

    /// Returns the hash.
    #[must_use]
    pub const fn as_uuid(self) -> Uuid {
        self.0
    }
}

/// The reply to a request, to be sent again.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredReply {
    /// The content type of the body.
    pub content_type: String,
    /// The body.
    pub body: Bytes,
    /// The headers, which describe errors.
    pub headers: Headers,
}

impl StoredReply {
    /// Creates a reply.
    pub fn new(content_type: impl Into<String>, body: Bytes, headers: Headers) -> Self {
        Self { content_type: content_type.into(), body, headers }
    }

    fn is_error(&self) -> bool {
        self.headers.get(headers::ERROR_CLASS).is_some()
    }

    /// Whether the only handler that has run has stated that it has done nothing.
    fn is_rejection(&self) -> bool {
        let class = self.headers.get(headers::ERROR_CLASS).and_then(HeaderValue::as_text);
        class == Some(ErrorClass::Rejected.as_str())
            && EarlierRuns::of_reply(&self.headers).is_none()
    }
}
