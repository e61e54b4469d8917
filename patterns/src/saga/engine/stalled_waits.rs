//! Finds the waits that may not end without help. The saga stays running, but is reported like one with a failing step.

use chrono::{DateTime, TimeDelta, Utc};

use super::Engine;
use crate::saga::format::{Effect, FailedAttempts, Input, Receipt, holds};

/// A handler that has not ended this long after its cancellation ignores that. A dead worker is noticed earlier.
const CANCELLATION_TIME: TimeDelta = TimeDelta::seconds(45);

impl Engine {
    /// Returns when to look again, even if nothing happens.
    pub(super) fn check_stalled_waits(&mut self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let (mut found, mut next_check) = (None, None);
        if let Some((step, since)) = self.progress().oldest_cancelled_task() {
            let due = since + CANCELLATION_TIME;
            if now < due {
                next_check = Some(due);
            } else {
                let id =
                    self.info.started_id(step, &self.step(step).request.action).unwrap_or_default();
                let problem = format!(
                    "the task '{id}' was cancelled, but has not ended. Let its handler watch `Context::cancellation`, or \
                     restart its worker. To go on without it, skip the step"
                );
                found = Some(FailedAttempts::waiting(Effect::Undo(step), &problem, since));
            }
        }
        if let Some(signal) = self.report_undecodable_signals(now) {
            // By then, a new release may be able to decode it.
            next_check = next_check.or(Some(now + holds::MAX_DELAY));
            found = found.or(Some(signal));
        }
        self.failures.set_stalled_wait(found);
        next_check
    }

    /// Answers their senders, and returns the first.
    fn report_undecodable_signals(&mut self, now: DateTime<Utc>) -> Option<FailedAttempts> {
        if !self.info.has_inputs() || self.progress().end.is_some() || self.is_at_rest() {
            return None;
        }
        let undecodable = self.execution.state().undecodable_signals();
        let first = undecodable.first()?;
        let signals: Vec<_> =
            self.info.inputs().iter().filter(|it| it.as_signal().is_some()).collect();
        for signal in &undecodable {
            if let Some(Input::Request { receipt, .. }) = signals.get(signal.position)
                && self.failures.report_signal(*receipt)
            {
                self.pending
                    .receipts
                    .push((*receipt, Receipt::undecodable(signal.problem.clone())));
            }
        }
        Some(FailedAttempts::waiting(Effect::Execute(first.step), &first.problem, now))
    }
}
