//! Passes the inputs in the state of a saga to its function, and its answers back.

use std::mem;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{
    Engine,
    custody::Custody,
    judge::{Command, Ruling, judge, outruns_cancellation, outruns_pause},
    round::RoundEvent,
};
use crate::{
    error::{ErrorClass, HandlerError},
    saga::format::{
        Action, Cause, End, Input, JournalEntry, LEVELS_IN_STATE, Receipt, SagaInfo, StepId,
        storable,
    },
};

/// The successful results in turns that were not stored.
pub(crate) struct UnstoredResults {
    run_id: Uuid,
    results: Vec<(StepId, End)>,
}

impl Engine {
    pub(super) fn take_over(&mut self, info: SagaInfo, version: u64, now: DateTime<Utc>) {
        if self.stored_version() >= Some(version) {
            return;
        }
        let is_taken = self.take_inputs(info, version, now);
        self.round.apply(if is_taken { RoundEvent::StateTaken } else { RoundEvent::Outdated });
    }

    /// Takes over the inputs and the version of a newer state. Returns false if the saga must be loaded again instead.
    fn take_inputs(&mut self, info: SagaInfo, version: u64, now: DateTime<Utc>) -> bool {
        let Some((stored, stored_version)) = &self.stored else { return false };
        if info.run_id() != stored.run_id() {
            return false;
        }
        let Some(inputs) = info.inputs_since(stored).map(<[_]>::to_vec) else { return false };
        let is_pausing = info.is_paused() && !stored.is_paused();
        let has_orders = self.info.holds.follow(&stored.holds, &info.holds);
        let has_inputs = !inputs.is_empty() || has_orders;
        if is_pausing && self.pending.entries.iter().any(outruns_pause) {
            return false;
        }
        if (has_inputs && self.custody.needs_reload())
            || inputs.iter().any(|it| self.is_overtaken(it))
        {
            return false;
        }
        if version - stored_version > has_inputs.into() {
            // Another instance may have claimed the saga for a while, and sent its steps.
            self.steps.share_steps(self.execution.progress());
        }
        self.info.update_replies(&info);
        self.stored = Some((info, version));
        if has_inputs {
            self.custody = Custody::Owned;
        }
        if has_orders {
            self.info.update(self.execution.progress(), now);
        }
        for input in inputs {
            self.receive(input, now);
        }
        true
    }

    /// Returns what a copy that is dropped knows about its calls and local steps.
    pub(crate) fn unstored_results(&self) -> UnstoredResults {
        let result = |entry: &JournalEntry| {
            let Cause::Replied(step, Ok(value)) = &entry.cause else { return None };
            let value = storable(value.clone(), LEVELS_IN_STATE).ok()?;
            matches!(self.step(*step).request.action, Action::Call(_) | Action::Run(_))
                .then(|| (*step, End::settled(Ok(value), entry.at)))
        };
        let results = self.pending.entries.iter().filter_map(result).collect();
        UnstoredResults { run_id: self.info.run_id(), results }
    }

    /// Keeps the results whose turns a pause has overtaken, so that their steps are not repeated after it.
    pub(super) fn recover(&mut self, unstored: UnstoredResults, now: DateTime<Utc>) {
        if !self.info.is_paused() || self.info.run_id() != unstored.run_id {
            return;
        }
        for (step, end) in unstored.results {
            if self.progress().is_running(step) && self.info.result_of(step).is_none() {
                self.receive(Input::Ended(step, Box::new(end)), now);
            }
        }
    }

    /// Whether turns that are not stored yet have ignored an input that came before them.
    fn is_overtaken(&self, input: &Input) -> bool {
        match input {
            Input::Cancel(_) | Input::CancelByParent => {
                self.pending.entries.iter().any(outruns_cancellation)
            }
            Input::Answer(..) => !self.pending.entries.is_empty(),
            Input::Signal { .. } | Input::Request { .. } | Input::Ended(..) => {
                input.time().is_some_and(|at| Some(at) < self.pending.passed_deadline)
            }
            Input::Skip(_) | Input::Rerun(_) => false,
        }
    }

    /// Takes over the status and the replies of the last turn.
    pub(super) fn tell(&mut self, has_ended: bool) {
        let (told, info) = (self.execution.take_told(), &mut self.info);
        if told.status.is_some() {
            info.own_status = told.status;
        }
        for (step, reply) in told.replies {
            let receipt = reply.map_or(Receipt::Read, Receipt::Answered);
            self.pending.receipts.extend(info.open_receipts.remove(&step).map(|id| (id, receipt)));
        }
        if has_ended {
            self.pending.receipts.extend(
                mem::take(&mut info.open_receipts).into_values().map(|id| (id, Receipt::Read)),
            );
        }
    }

    pub(super) fn receive(&mut self, input: Input, now: DateTime<Utc>) {
        let judge = |command| judge(command, Some(&self.info), self.progress());
        match &input {
            Input::Signal { name, value, .. } | Input::Request { name, value, .. } => {
                match input.time() {
                    Some(time) => self.execution.signal_at(name, value.clone(), time),
                    None => self.execution.signal(name, value.clone()),
                }
                self.info.keep_input(input);
            }
            Input::Answer(step, _) if judge(Command::Answer(*step)) != Ruling::Accepted => {}
            Input::Ended(step, end) if !self.progress().is_running(*step) => {
                if end.seen.is_some() {
                    self.info.keep_input(input);
                    self.pass_on_events();
                } else if end.is_settled {
                    self.end_cancellation(*step, end, now);
                }
            }
            Input::Answer(..) | Input::Ended(..) => {
                self.offer(&input, now);
                self.info.keep_input(input);
            }
            Input::Rerun(step) => self.rerun(*step),
            Input::Skip(step) => match judge(Command::Skip(*step)) {
                // The later undo was not due when the client judged the skip.
                Ruling::Accepted | Ruling::Premature(_) => {
                    if let Some(entry) = self.execution.undone(*step, now) {
                        self.add(entry.skipped());
                    }
                }
                Ruling::Deferred | Ruling::Needless(_) | Ruling::Refused(_) => {}
            },
            // Its journal is missing, so it would end as if nothing had to be undone.
            Input::Cancel(_) if self.progress().entries == 0 && self.info.start_input.is_none() => {
            }
            Input::Cancel(reason) => {
                self.cancel(judge(Command::Cancel), reason.clone(), input, now);
            }
            Input::CancelByParent => {
                let reason = HandlerError::new(ErrorClass::Cancelled, "cancelled by its parent");
                self.cancel(judge(Command::CancelByParent), reason, input, now);
            }
        }
    }

    fn cancel(&mut self, ruling: Ruling, reason: HandlerError, input: Input, now: DateTime<Utc>) {
        match ruling {
            Ruling::Accepted => {
                let start = self.info.start_input.clone().filter(|_| self.progress().entries == 0);
                let entry = JournalEntry::new(now, start.map_or(Cause::Cancelled, Cause::Started));
                let entry = self.execution.end_with(entry, reason);
                self.add(entry);
            }
            Ruling::Deferred if !self.info.status.is_final() => self.info.keep_input(input),
            Ruling::Deferred | Ruling::Needless(_) | Ruling::Premature(_) | Ruling::Refused(_) => {}
        }
    }
}
