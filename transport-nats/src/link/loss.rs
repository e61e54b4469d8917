use std::sync::{Mutex, OnceLock};

use postrider_core::sync::lock;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The causes of a loss after which the next session inherits the deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notice {
    /// Lame-duck mode.
    Restart,
    /// Of the credentials.
    Expiry,
    /// The lease has ended in a cluster. A busy server can restart without handing over the lead of that stream.
    Election,
}

/// The end of a connection.
#[derive(Debug, Default)]
pub(crate) struct Loss {
    cause: OnceLock<String>,
    notice: Mutex<Option<Notice>>,
    is_in_cluster: bool,
    signal: CancellationToken,
    pub(crate) lease_end: Mutex<Option<Instant>>,
}

impl Loss {
    pub(crate) fn new(is_in_cluster: bool) -> Self {
        Self { is_in_cluster, ..Self::default() }
    }

    pub(crate) fn set(&self, cause: impl Into<String>) {
        self.cause.get_or_init(|| cause.into());
        self.signal.cancel();
    }

    /// Does nothing after the end.
    pub(crate) fn set_notice(&self, notice: Option<Notice>) {
        if !self.is_set() {
            *lock(&self.notice) = notice;
        }
    }

    pub(crate) fn notice(&self) -> Option<Notice> {
        *lock(&self.notice)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.cause.get().is_some()
    }

    /// Whether other clients may have taken over. A process that was frozen can get here before any timer.
    pub(crate) fn is_due(&self) -> bool {
        if lock(&self.lease_end).is_some_and(|end| !end.into_std().elapsed().is_zero()) {
            self.set_notice(self.notice().or(self.is_in_cluster.then_some(Notice::Election)));
            self.set("the lease of the connection was not renewed in time");
        }
        self.is_set()
    }

    /// Returns the cause.
    pub(crate) async fn wait(&self) -> String {
        self.signal.cancelled().await;
        self.cause.get().cloned().unwrap_or_default()
    }
}
