use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Request;
use crate::{
    idempotency::{Ending, IdempotencyKey},
    store::Aftermath,
};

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
    /// Set by a saga, which needs the [`Aftermath`]: how the last run of the call has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ending: Option<Ending>,
}

/// The step of a saga that a withdrawal concerns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedStep {
    /// The longest time since its call.
    pub(crate) age: Duration,
    pub(crate) ending: Ending,
}

impl Withdraw {
    pub(super) fn new(caller: &str, method: &str, key: &str, step: Option<FailedStep>) -> Self {
        Self {
            caller: caller.to_owned(),
            method: method.to_owned(),
            key: key.to_owned(),
            age_ms: step.and_then(|step| step.age.as_millis().try_into().ok()),
            ending: step.map(|step| step.ending),
        }
    }
}

/// Only a saga receives the second form, and servers in other languages need not know it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum WithdrawReply {
    /// Whether the call may have been handled.
    Handled(bool),
    Aftermath(Aftermath),
}

impl WithdrawReply {
    pub(super) const fn new(aftermath: Aftermath, is_for_saga: bool) -> Self {
        match aftermath {
            Aftermath::Unsaved | Aftermath::Unknown if is_for_saga => Self::Aftermath(aftermath),
            Aftermath::Nothing => Self::Handled(false),
            _ => Self::Handled(true),
        }
    }

    pub(super) const fn aftermath(self) -> Aftermath {
        match self {
            Self::Handled(false) => Aftermath::Nothing,
            Self::Handled(true) => Aftermath::Done,
            Self::Aftermath(aftermath) => aftermath,
        }
    }
}

impl Request for Withdraw {
    const METHOD: &'static str = "postrider.withdraw";
    const IDEMPOTENT: bool = true;
    type Reply = WithdrawReply;
}

/// Identifies a command in an idempotency store.
pub(super) fn command_key(service: &str, command_type: &str, id: &str) -> IdempotencyKey {
    IdempotencyKey::new(["command", service, command_type, id])
}

/// Identifies a request in an idempotency store.
pub(super) fn request_key(service: &str, method: &str, caller: &str, key: &str) -> IdempotencyKey {
    IdempotencyKey::new(["request", service, method, caller, key])
}
