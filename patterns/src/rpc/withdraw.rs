use serde::{Deserialize, Serialize};

use super::Request;
use crate::idempotency::IdempotencyKey;

/// The request of [`RpcClient::withdraw`](super::RpcClient::withdraw), which all servers of calls and commands handle.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Withdraw {
    /// The client that made the call.
    #[serde(default)]
    pub(super) caller: String,
    pub(super) method: String,
    /// The idempotency key of the call.
    pub(super) key: String,
    /// The longest time since the call. The server may have forgotten an old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) age_ms: Option<u64>,
}

impl Request for Withdraw {
    const METHOD: &'static str = "postrider.withdraw";
    const IDEMPOTENT: bool = true;
    /// Whether the call may have been handled.
    type Reply = bool;
}

/// Identifies a command in an idempotency store.
pub(super) fn command_key(service: &str, command_type: &str, id: &str) -> IdempotencyKey {
    IdempotencyKey::new(["command", service, command_type, id])
}

/// Identifies a request in an idempotency store.
pub(super) fn request_key(service: &str, method: &str, caller: &str, key: &str) -> IdempotencyKey {
    IdempotencyKey::new(["request", service, method, caller, key])
}
