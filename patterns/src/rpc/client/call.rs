use std::{borrow::Cow, sync::atomic::AtomicBool, time::Duration};

use postrider_core::Address;
use tokio::time::Instant;

use crate::error::{CALL_NODE_DOWN, CALL_NOT_SENT, RpcError};

#[derive(Debug)]
pub(super) struct Call<'a> {
    pub(super) service: Cow<'a, str>,
    pub(super) method: Cow<'a, str>,
    pub(super) address: Address,
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    pub(super) is_idempotent: bool,
    /// Whether its next attempt may go to a server in this process. A repeat must be able to reach another release.
    pub(super) may_stay: AtomicBool,
}

impl Call<'_> {
    pub(super) fn into_owned(self) -> Call<'static> {
        let Self { service, method, address, timeout, deadline, is_idempotent, may_stay } = self;
        let (service, method) = (service.into_owned().into(), method.into_owned().into());
        Call { service, method, address, timeout, deadline, is_idempotent, may_stay }
    }

    /// Returns the queue of the service. The client does not know the queues of an exchange.
    pub(super) fn queue(&self) -> Option<&str> {
        match &self.address {
            Address::Queue(queue) => Some(queue),
            Address::Exchange { .. } => None,
        }
    }

    fn unavailable(&self, sent: bool, reason: String) -> RpcError {
        RpcError::Unavailable { service: self.service.to_string(), reason, sent }
    }

    pub(super) fn no_queue(&self) -> RpcError {
        let reason = match self.queue() {
            Some(queue) => format!("there is no queue '{queue}'; is a server running?"),
            None => format!("no service handles '{}'; is its server running?", self.method),
        };
        self.unavailable(false, reason)
    }

    pub(super) fn no_consumer(&self) -> RpcError {
        let reason = format!("{} has no consumer; is a server running?", self.address);
        self.unavailable(false, reason)
    }

    pub(super) fn no_broadcast(&self) -> RpcError {
        self.unavailable(false, "no server accepts requests to all servers".to_owned())
    }

    pub(super) fn not_sent_within(&self, timeout: Duration) -> RpcError {
        self.unavailable(false, format!("{CALL_NOT_SENT} within {timeout:?}"))
    }

    pub(super) fn servers_stopped(&self) -> RpcError {
        let reason = format!(
            "{} has no consumer any more; a server that starts in time may handle the request",
            self.address
        );
        self.unavailable(true, reason)
    }

    pub(super) fn queue_deleted(&self) -> RpcError {
        let reason = format!("{} was deleted; the request may have been handled", self.address);
        self.unavailable(true, reason)
    }

    /// The broker also rejects requests that the queue had delivered just before its node failed.
    pub(super) fn node_down(&self) -> RpcError {
        self.unavailable(true, format!("{CALL_NODE_DOWN}; the request may have been handled"))
    }

    pub(super) fn timed_out(&self) -> RpcError {
        RpcError::TimedOut {
            service: self.service.to_string(),
            method: self.method.to_string(),
            after: self.timeout,
        }
    }
}
