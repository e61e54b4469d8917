//! What the runs of a saga's step before the failed one may have done.
//!
//! A refusal shows only that one run has done nothing. So code that repeats a step records the earlier runs in the error.

use std::cell::Cell;

use postrider_core::{HeaderValue, Headers};
use serde::{Deserialize, Serialize};

use super::{ErrorClass, HandlerError};
use crate::message::headers;

tokio::task_local! {
    static NOTED: Cell<EarlierRuns>;
}

/// Ordered from the fewest possible effects to the most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EarlierRuns {
    /// There was none, or each has rejected the step.
    #[default]
    None,
    /// Each has ended with a conflict or a refusal. It may have had an effect in an external system.
    Orderly,
    /// One has failed or was interrupted at an unknown point.
    Failed,
}

impl EarlierRuns {
    /// Returns what a run with this error means for the next one.
    pub(crate) fn including(error: &HandlerError) -> Self {
        use ErrorClass::{Conflict, Invalid, NotFound, Rejected, Unauthorized, Unsupported};
        let own = match error.class() {
            Rejected => Self::None,
            _ if error.is_internal() => Self::Failed,
            Conflict | Invalid | NotFound | Unauthorized | Unsupported => Self::Orderly,

            _ => Self::Failed,
        };
        own.max(error.earlier_runs())
    }

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::None
    }

    pub(crate) fn of_reply(reply: &Headers) -> Self {
        match reply.get(headers::EARLIER_RUNS).and_then(HeaderValue::as_text) {
            None => Self::None,
            Some("orderly") => Self::Orderly,
            Some(_) => Self::Failed,
        }
    }

    /// Adds them to a reply, if that is an error.
    pub(crate) fn add_to(self, reply: &mut Headers) {
        if self > Self::of_reply(reply) && reply.get(headers::ERROR_CLASS).is_some() {
            reply.set(
                headers::EARLIER_RUNS,
                if self == Self::Orderly { "orderly" } else { "failed" },
            );
        }
    }

    /// Tells the enclosing [`noted_in`](Self::noted_in), if there is one.
    pub(crate) fn note(self) {
        let _outside_a_step = NOTED.try_with(|noted| noted.set(noted.get().max(self)));
    }

    /// Runs one attempt of a step, and returns the repeats within it.
    pub(crate) async fn noted_in<F: Future>(attempt: F) -> (F::Output, Self) {
        NOTED.scope(Cell::default(), async { (attempt.await, NOTED.with(Cell::get)) }).await
    }
}
