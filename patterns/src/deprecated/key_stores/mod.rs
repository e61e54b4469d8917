//! `Inbox` and `Seen`, the predecessors of [`IdempotencyStore`](crate::IdempotencyStore).

mod adapter;
mod in_memory;

use std::fmt;

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;

pub(crate) use self::adapter::{MessageKeys, RequestKeys};
pub use self::in_memory::{InMemoryInbox, InMemorySeen};
use crate::{HandlerError, idempotency::StoredReply};

type Pending<'a, T> = BoxFuture<'a, Result<T, HandlerError>>;

#[doc(hidden)]
#[deprecated(note = "use `IdempotencyStore`")]
pub trait Inbox: fmt::Debug + Send + Sync + 'static {
    /// Claims a key, or returns its reply. Waits while the key is claimed. Must be cancellation safe.
    fn claim<'a>(&'a self, key: &'a InboxKey) -> Pending<'a, Claim>;
    fn store<'a>(&'a self, key: &'a InboxKey, reply: StoredReply) -> Pending<'a, ()>;
    fn release(&self, key: &InboxKey);
}

#[doc(hidden)]
#[deprecated(note = "use `IdempotencyKey`")]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct InboxKey {
    pub service: String,
    pub method: String,
    pub caller: String,
    pub key: String,
}

impl InboxKey {
    pub fn new(
        service: impl Into<String>,
        method: impl Into<String>,
        caller: impl Into<String>,
        key: impl Into<String>,
    ) -> Self {
        Self {
            service: service.into(),
            method: method.into(),
            caller: caller.into(),
            key: key.into(),
        }
    }
}

#[doc(hidden)]
#[deprecated(note = "use `ClaimStatus`")]
#[derive(Debug, Clone, PartialEq)]
pub enum Claim {
    Handle,
    Replay(StoredReply),
}

#[doc(hidden)]
#[deprecated(note = "use `IdempotencyStore`")]
pub trait Seen: fmt::Debug + Send + Sync + 'static {
    /// Claims a key unless it is completed. Waits while the key is claimed. Must be cancellation safe.
    fn claim<'a>(&'a self, key: &'a SeenKey, now: DateTime<Utc>) -> Pending<'a, SeenClaim>;
    fn complete<'a>(&'a self, key: &'a SeenKey, now: DateTime<Utc>) -> Pending<'a, ()>;
    fn release(&self, key: &SeenKey);
}

#[doc(hidden)]
#[deprecated(note = "use `IdempotencyKey`")]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SeenKey {
    pub queue: String,
    pub key: String,
}

impl SeenKey {
    pub fn new(queue: impl Into<String>, key: impl Into<String>) -> Self {
        Self { queue: queue.into(), key: key.into() }
    }
}

#[doc(hidden)]
#[deprecated(note = "use `ClaimStatus`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeenClaim {
    Handle,
    Duplicate,
}
