use std::{fmt, time::Duration};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::{
    journal::{Call, StepId, whole_millis},
    progress::{Effect, Progress},
};
use crate::error::{ErrorClass, HandlerError, truncate};

const MAX_ERROR_BYTES: usize = 2_000;

/// Follows the code in the stored error.
const AFTER_CODE: &str = ": ";

/// A step that must wait this long for its second attempt is reported after the first.
const LONG_DELAY: Duration = Duration::from_secs(5);

/// The failed attempts of a step, or of its undo.
///
/// A step before the pivot that fails without a retry has none: its error is in the journal. A step that cannot go on for
/// another reason has one attempt with that reason: it has missed an event, cannot decode a signal, or waits for a task that
/// ignores its cancellation. So has a saga that has ended without reading a signal, with the step 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailedAttempts {
    /// The number of the step.
    pub step: StepId,
    /// Whether the attempts were to undo the step.
    pub is_undo: bool,
    /// The number of failed attempts, at least 1.
    pub count: u64,
    /// The last error, with its code, shortened to 2,000 bytes.
    pub error: String,
    /// When the first attempt failed.
    pub since: DateTime<Utc>,
    /// When the last attempt failed.
    pub last_at: DateTime<Utc>,
    /// Whether attempts are far apart, because they time out or the service has asked for a delay.
    #[serde(default)]
    is_slow: bool,
    /// Whether the step waits, and the error says why.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_wait: bool,
    /// Whether it is about no step, but about signals that the saga has not read before its end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_unread: bool,
    /// That of the step or undo, if its journal was read.
    #[serde(skip)]
    name: Option<String>,
}

impl FailedAttempts {
    /// Adds a failure to the `earlier` ones.
    pub(crate) fn after(
        earlier: Option<&Self>,
        effect: Effect,
        error: &HandlerError,
        now: DateTime<Utc>,
    ) -> Self {
        let (Effect::Execute(step) | Effect::Undo(step)) = effect;
        let now = whole_millis(now);
        Self {
            step,
            is_undo: matches!(effect, Effect::Undo(_)),
            count: earlier.map_or(1, |earlier| earlier.count + 1),
            error: truncate(
                &format!("{}{AFTER_CODE}{}", error.code(), error.message()),
                MAX_ERROR_BYTES,
            )
            .into_owned(),
            since: earlier.map_or(now, |earlier| earlier.since),
            last_at: now,
            is_slow: error.class() == ErrorClass::DeadlineExceeded
                || error.retry_after().is_some_and(|delay| delay >= LONG_DELAY),
            is_wait: false,
            is_unread: false,
            name: None,
        }
    }

    /// Describes a wait that may not end without help.
    pub(crate) fn waiting(effect: Effect, problem: &str, since: DateTime<Utc>) -> Self {
        let error = truncate(problem, MAX_ERROR_BYTES).into_owned();
        let attempt = Self::after(None, effect, &HandlerError::internal(""), since);
        Self { error, is_slow: true, is_wait: true, ..attempt }
    }

    /// Whether the saga still needs this step or undo.
    pub(crate) fn is_current(&self, progress: &Progress) -> bool {
        match self.effect() {
            Effect::Execute(step) => progress.is_running(step),
            Effect::Undo(step) if self.is_wait => progress.awaits_cancellation(step),
            undo @ Effect::Undo(_) => progress.effects().contains(&undo),
        }
    }

    pub(crate) fn named(self, progress: &Progress) -> Self {
        let request = progress.steps.get(self.step).map(|step| &step.request);
        let undo = request
            .and_then(|request| request.undo.as_ref())
            .filter(|_| self.is_undo && !self.is_wait);
        Self { name: undo.map(Call::name).or_else(|| Some(request?.action.name())), ..self }
    }

    /// Whether the last error has this code. A wait has none.
    pub(crate) fn has_code(&self, code: &str) -> bool {
        !self.is_wait
            && self.error.strip_prefix(code).is_some_and(|rest| rest.starts_with(AFTER_CODE))
    }

    pub(crate) const fn effect(&self) -> Effect {
        if self.is_undo { Effect::Undo(self.step) } else { Effect::Execute(self.step) }
    }

    /// Whether this is more than one quick failure, which needs no attention.
    pub(crate) const fn is_lasting(&self) -> bool {
        self.count > 1 || self.is_slow
    }
}

impl fmt::Display for FailedAttempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step, count, error, .. } = self;
        if self.is_unread {
            return f.write_str(error);
        }
        let undo = if self.is_undo { "the undo of " } else { "" };
        let name = self.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        if self.is_wait {
            return write!(f, "{undo}step {step} waits{name}: {error}");
        }
        let plural = if *count == 1 { "" } else { "s" };
        write!(f, "{undo}step {step} has failed in {count} attempt{plural}{name}: {error}")
    }
}
