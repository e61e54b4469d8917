//! Passes the inputs in the state of a saga to its function, and its answers back.

use std::mem;

use chrono::{DateTime, Utc};

use super::{Engine, custody::Custody, next::Phase};
use crate::{
    error::{ErrorClass, HandlerError},
    saga::format::{Cause, Input, JournalEntry, Receipt, SagaInfo, StepId},
};

impl Engine {
    pub(crate) fn take_over(&mut self, info: SagaInfo, version: u64, now: DateTime<Utc>) {
        if self.stored_version() >= Some(version) {
            return;
        }
        if !self.take_inputs(info, version, now) {
            self.phase = Phase::Outdated;
        } else if matches!(self.phase, Phase::CommitFailed) {
            // A sender was faster. A pause would only let it fill the inbox.
            self.phase = Phase::Committing;
        }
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
        if is_pausing && self.pending.entries.iter().any(|it| it.end.is_some()) {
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
            self.info.reassess(self.execution.progress());
        }
        for input in inputs {
            self.receive(input, now);
        }
        true
    }

    /// Whether turns that are not stored yet have ignored an input that came before them.
    fn is_overtaken(&self, input: &Input) -> bool {
        let is_final = |it: &JournalEntry| it.pivot || matches!(it.end, Some(Ok(_)));
        match input {
            Input::Cancel(_) | Input::CancelByParent => self.pending.entries.iter().any(is_final),
            Input::Answer(..) => !self.pending.entries.is_empty(),
            _ => input.time().is_some_and(|at| Some(at) < self.pending.passed_deadline),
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

    pub(crate) fn receive(&mut self, input: Input, now: DateTime<Utc>) {
        let is_running = |step: &StepId| self.progress().is_running(*step);
        let entry = match &input {
            Input::Signal { name, value, .. } | Input::Request { name, value, .. } => {
                match input.time() {
                    Some(time) => self.execution.signal_at(name, value.clone(), time),
                    None => self.execution.signal(name, value.clone()),
                }
                return self.info.keep_input(input);
            }
            Input::Answer(step, _) | Input::Ended(step, _) if is_running(step) => {
                self.offer(&input, now);
                return self.info.keep_input(input);
            }
            Input::Rerun(step) => return self.rerun(*step),
            Input::Ended(_, end) if end.seen.is_some() => {
                self.info.keep_input(input);
                return self.pass_on_events();
            }
            Input::Ended(step, end) if end.is_settled => {
                return self.end_cancellation(*step, end, now);
            }
            Input::Answer(..) | Input::Ended(..) => None,
            Input::Skip(step) => self.execution.undone(*step, now),
            Input::Cancel(_) | Input::CancelByParent => self.cancel(input, now),
        };
        if let Some(entry) = entry {
            self.add(entry);
        }
    }

    fn cancel(&mut self, input: Input, now: DateTime<Utc>) -> Option<JournalEntry> {
        let reason = match &input {
            Input::Cancel(reason) => reason.clone(),
            _ => HandlerError::new(ErrorClass::Cancelled, "cancelled by its parent"),
        };
        let is_by_parent = input == Input::CancelByParent;
        let entry = match self.info.start_input.clone().filter(|_| self.progress().entries == 0) {
            Some(input) => {
                Some(self.execution.end_with(JournalEntry::new(now, Cause::Started(input)), reason))
            }
            None if is_by_parent => self.execution.revoke(reason, now),
            None => self.execution.cancel(reason, now),
        };
        // The next run begins before its pivot.
        if entry.is_none()
            && (is_by_parent || self.progress().continues_with.is_some())
            && !self.info.status.is_final()
        {
            self.info.keep_input(input);
        }
        entry
    }
}
