//! Repeats a request that an instance does not know. During a deploy, another instance on the same queue may know it.

use std::time::Duration;

use postrider_core::Env;
use tokio::time::Instant;

use super::call::Call;
use crate::{
    background::Backoff,
    error::{HandlerError, RpcError, codes},
};

/// A command or query reaches a queue only if an instance has bound its type.
const BUS_PATIENCE: Duration = Duration::from_secs(5);

/// A call reaches the queue also if no instance has ever had its method, and its caller may have a fallback.
const CALL_PATIENCE: Duration = Duration::from_secs(1);

/// The longest pause is this fraction of the patience. The attempts are enough to find one new instance among ten.
const PAUSES: u32 = 25;

const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// The pauses between the attempts of a refused request.
pub(super) struct Refusals {
    backoff: Backoff,
    end: Instant,
}

impl Refusals {
    /// Leaves half of the remaining time, so that the call ends with the refusal and not with a timeout.
    pub(super) fn begin(call: &Call<'_>, env: &Env) -> Self {
        let patience = if call.queue().is_some() { CALL_PATIENCE } else { BUS_PATIENCE };
        let remaining = call.deadline.saturating_duration_since(env.now());
        Self {
            backoff: Backoff::new(FIRST_PAUSE, patience / PAUSES),
            end: env.deadline(patience.min(remaining / 2)),
        }
    }

    /// Returns `None` if the refusals have lasted too long.
    pub(super) fn next_delay(&mut self, env: &Env) -> Option<Duration> {
        // Random, because a broker delivers to the instances in turn.
        let delay = self.backoff.next_delay().mul_f64(env.random_unit());
        (env.deadline(delay + FIRST_PAUSE) <= self.end).then_some(delay)
    }
}

/// Returns whether a server has refused the request before it has called the function of the user.
///
/// A handler can pass on the same codes from a call of its own, after it has had an effect. Only the text shows the difference.
pub(super) fn is_refusal(error: &RpcError, method: &str) -> bool {
    let RpcError::Failed { code, message, .. } = error else { return false };
    match code.as_str() {
        codes::UNKNOWN_METHOD => message.starts_with(&format!("there is no method '{method}'")),
        codes::UNKNOWN_VERSION => {
            message.starts_with("no handler for version ")
                && message.contains(&format!(" of '{method}',"))
        }
        codes::UNREADABLE_ENTITY => {
            message.starts_with(&HandlerError::unreadable_entity_prefix(method))
        }
        _ => false,
    }
}
