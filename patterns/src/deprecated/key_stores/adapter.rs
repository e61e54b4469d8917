//! Lets servers and `Deduplicate` use an `Inbox` or a `Seen`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Env, Message};

use super::{Claim as InboxClaim, Inbox, InboxKey, Seen, SeenClaim, SeenKey};
use crate::{
    Context, Deduplicate, HandlerError, RpcServer,
    idempotency::{
        Claim, ClaimStatus, IdempotencyKey, IdempotencyStore, InMemoryIdempotencyStore,
        StoredReply, Withdrawal,
    },
};

impl RpcServer {
    /// Identifies requests without an idempotency key by their message ID.
    #[doc(hidden)]
    #[deprecated(note = "make idempotent calls; servers handle each idempotency key once")]
    pub fn idempotent(mut self, method: impl Into<String>) -> Self {
        self.old_keys.methods.push(method.into());
        self
    }

    #[doc(hidden)]
    #[deprecated(note = "use `idempotency_store`")]
    pub fn inbox(mut self, inbox: Arc<dyn Inbox>) -> Self {
        self.old_keys.inbox = Some(inbox);
        self
    }
}

impl Deduplicate {
    #[doc(hidden)]
    #[deprecated(note = "use `idempotency_store`")]
    pub fn seen(mut self, seen: impl Seen) -> Self {
        self.old_keys = Some(MessageKeys(Arc::new(seen)));
        // The store remains the `resource_id`, which must differ from that of earlier clones.
        self.idempotency_store(Arc::new(InMemoryIdempotencyStore::default()))
    }
}

/// The arguments of `RpcServer::idempotent` and `RpcServer::inbox`.
#[derive(Default)]
pub(crate) struct RequestKeys {
    pub(crate) methods: Vec<String>,
    inbox: Option<Arc<dyn Inbox>>,
}

impl RequestKeys {
    /// Returns the message ID if it serves as the idempotency key of this method.
    pub(crate) fn message_id<'a>(&self, method: &str, request: &'a Message) -> Option<&'a str> {
        request.message_id.as_deref().filter(|_| self.methods.iter().any(|name| name == method))
    }

    /// Returns the inbox as the store of one request.
    pub(crate) fn store<'a>(
        &self,
        service: &str,
        method: &str,
        caller_and_key: impl FnOnce() -> Option<(&'a str, &'a str)>,
    ) -> Option<Box<dyn IdempotencyStore>> {
        let inbox = self.inbox.clone()?;
        let (caller, key) = caller_and_key()?;
        Some(OneKey::boxed(Target::Inbox(inbox, InboxKey::new(service, method, caller, key))))
    }
}

/// The argument of `Deduplicate::seen`.
#[derive(Clone)]
pub(crate) struct MessageKeys(Arc<dyn Seen>);

impl MessageKeys {
    pub(crate) fn store(&self, context: &Context, key: &str) -> Box<dyn IdempotencyStore> {
        let key = SeenKey::new(context.queue(), key);
        OneKey::boxed(Target::Seen(Arc::clone(&self.0), key, context.env().clone()))
    }
}

/// The store of one message. The old traits need the text of its key, and a claim has only a hash.
#[derive(Debug)]
struct OneKey {
    target: Target,
    is_claimed: AtomicBool,
}

#[derive(Debug)]
enum Target {
    Inbox(Arc<dyn Inbox>, InboxKey),
    Seen(Arc<dyn Seen>, SeenKey, Env),
}

impl OneKey {
    fn boxed(target: Target) -> Box<dyn IdempotencyStore> {
        Box::new(Self { target, is_claimed: AtomicBool::new(false) })
    }

    fn release_claimed(&self) {
        if self.is_claimed.swap(false, Ordering::Relaxed) {
            match &self.target {
                Target::Inbox(inbox, key) => inbox.release(key),
                Target::Seen(seen, key, _) => seen.release(key),
            }
        }
    }
}

#[async_trait]
impl IdempotencyStore for OneKey {
    async fn claim(&self, _: &Claim, _lease: Duration) -> Result<ClaimStatus, HandlerError> {
        // The old traits have no leases: a renewal would wait for itself.
        if self.is_claimed.load(Ordering::Relaxed) {
            return Ok(ClaimStatus::Claimed);
        }
        let status = match &self.target {
            Target::Inbox(inbox, key) => match inbox.claim(key).await? {
                InboxClaim::Handle => ClaimStatus::Claimed,
                InboxClaim::Replay(reply) => ClaimStatus::Completed(Some(reply)),
            },
            Target::Seen(seen, key, env) => match seen.claim(key, env.timestamp()).await? {
                SeenClaim::Handle => ClaimStatus::Claimed,
                SeenClaim::Duplicate => ClaimStatus::Completed(None),
            },
        };
        self.is_claimed.store(status == ClaimStatus::Claimed, Ordering::Relaxed);
        Ok(status)
    }

    async fn complete(&self, _: &Claim, reply: Option<StoredReply>) -> Result<(), HandlerError> {
        match &self.target {
            Target::Inbox(inbox, key) => inbox.store(key, reply.unwrap_or_default()).await?,
            Target::Seen(seen, key, env) => seen.complete(key, env.timestamp()).await?,
        }
        self.is_claimed.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn release(&self, _: &Claim, _has_run: bool) {
        self.release_claimed();
    }

    fn forget(&self, _: &Claim) {
        self.release_claimed();
    }

    async fn withdraw(&self, _: IdempotencyKey) -> Result<Withdrawal, HandlerError> {
        Err(HandlerError::unsupported("an inbox cannot withdraw requests"))
    }
}

/// Without a lease, a key would stay claimed if `complete` is cancelled.
impl Drop for OneKey {
    fn drop(&mut self) {
        self.release_claimed();
    }
}
