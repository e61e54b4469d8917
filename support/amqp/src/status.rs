use std::{
    borrow::Cow,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::replaceable::names::ReplaceableQueues;

/// The status of one connection.
#[derive(Debug)]
pub struct ConnectionStatus {
    epoch: u64,
    lost: CancellationToken,
    node: OnceLock<String>,
    cause: OnceLock<String>,
    is_broker_failure: AtomicBool,
    has_other_nodes: AtomicBool,
    blocked: watch::Sender<Option<Arc<str>>>,
    replaceable: ReplaceableQueues,
}

impl ConnectionStatus {
    /// Creates the status of an open connection.
    #[must_use]
    pub fn new(epoch: u64) -> Self {
        Self {
            epoch,
            lost: CancellationToken::new(),
            node: OnceLock::new(),
            cause: OnceLock::new(),
            is_broker_failure: AtomicBool::new(false),
            has_other_nodes: AtomicBool::new(false),
            blocked: watch::Sender::new(None),
            replaceable: ReplaceableQueues::default(),
        }
    }

    /// The number of the connection, starting at 1.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The host and the port of the connection, as in the URL.
    pub(crate) fn node(&self) -> Option<&str> {
        self.node.get().map(String::as_str)
    }

    pub(crate) fn set_node(&self, node: String) {
        let _first = self.node.set(node);
    }

    /// Returns the name of a queue on the broker, which differs after the queue was
    /// [replaced](postrider_core::Queue::replaceable).
    #[must_use]
    pub fn queue_name<'a>(&self, declared: &'a str) -> Cow<'a, str> {
        self.replaceable
            .replacement(declared)
            .map_or(declared.into(), |name| name.to_string().into())
    }

    pub(crate) const fn replaceable(&self) -> &ReplaceableQueues {
        &self.replaceable
    }

    /// Waits until the connection is lost or closed. Cancellation safe.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }

    /// Is cancelled when the connection is lost or closed.
    pub(crate) fn loss(&self) -> CancellationToken {
        self.lost.child_token()
    }

    /// Whether the connection is lost or closed.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lost.is_cancelled()
    }

    /// Whether the URL has several hosts.
    pub(crate) fn has_other_nodes(&self) -> bool {
        self.has_other_nodes.load(Ordering::Acquire)
    }

    pub(crate) fn set_other_nodes(&self) {
        self.has_other_nodes.store(true, Ordering::Release);
    }

    /// Why the connection was lost.
    #[must_use]
    pub fn cause(&self) -> String {
        self.cause.get().cloned().unwrap_or_else(|| "the connection was lost".to_owned())
    }

    /// Sets why the connection ends. Only the first call has an effect.
    pub fn set_cause(&self, cause: impl Into<String>) {
        let _first = self.cause.set(cause.into());
    }

    /// Records that the broker ends the connection because of an internal error.
    pub fn set_broker_failure(&self) {
        self.is_broker_failure.store(true, Ordering::Release);
    }

    /// Whether the broker ended the connection because of an internal error.
    #[must_use]
    pub fn is_broker_failure(&self) -> bool {
        self.is_broker_failure.load(Ordering::Acquire)
    }

    /// Marks the connection as lost.
    pub fn end(&self) {
        self.lost.cancel();
    }

    /// Why the broker accepts no messages; `None` if it does.
    #[must_use]
    pub fn blocked(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.blocked.subscribe()
    }

    /// Whether the broker accepts no messages.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.blocked.borrow().is_some()
    }

    /// Sets why the broker accepts no messages; `None` if it does.
    pub fn set_blocked(&self, reason: Option<Arc<str>>) {
        self.blocked.send_if_modified(|blocked| {
            let changed = blocked.is_some() != reason.is_some();
            *blocked = reason;
            changed
        });
    }
}
