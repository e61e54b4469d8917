//! What an instance knows about the steps in progress, beyond their [journal](Progress).

use std::collections::BTreeMap;

use crate::saga::format::{Cause, End, JournalEntry, Progress, StepId};

/// Whether a service may have received a step. If none has, nothing has to be undone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Sending {
    /// Only the first attempt of a step that this instance has started can prove otherwise.
    #[default]
    Possible,
    /// The step is held, and only its current attempt may have been received.
    InThisAttempt,
    Never,
}

#[derive(Debug, Default, PartialEq)]
struct StepRecord {
    sending: Sending,
    /// That of a call or a local step, until the function receives it. Only a saga that can be held or is paused keeps it.
    result: Option<End>,
    is_cancellation_stored: bool,
}

/// Most steps have the default record, which is not kept.
#[derive(Debug, Default)]
pub(super) struct StepRecords {
    records: BTreeMap<StepId, StepRecord>,
    /// An earlier owner may have sent the steps before this one.
    first_own: StepId,
}

impl StepRecords {
    fn change<T>(&mut self, step: StepId, change: impl FnOnce(&mut StepRecord) -> T) -> T {
        let mut record = self.records.remove(&step).unwrap_or_default();
        let output = change(&mut record);
        if record != StepRecord::default() {
            self.records.insert(step, record);
        }
        output
    }

    fn change_all(&mut self, mut change: impl FnMut(StepId, &mut StepRecord)) {
        self.records.retain(|step, record| {
            change(*step, record);
            *record != StepRecord::default()
        });
    }

    /// Notes that another instance may have sent all steps so far.
    pub(super) fn share_steps(&mut self, progress: &Progress) {
        self.first_own = progress.steps.len();
        self.change_all(|_, record| record.sending = Sending::Possible);
    }

    pub(crate) const fn is_own(&self, step: StepId) -> bool {
        step >= self.first_own
    }

    pub(crate) fn is_unsent(&self, step: StepId) -> bool {
        self.records.get(&step).is_some_and(|record| record.sending == Sending::Never)
    }

    pub(super) fn set_unsent(&mut self, step: StepId) {
        self.change(step, |record| record.sending = Sending::Never);
    }

    pub(super) fn begin_held_attempt(&mut self, step: StepId) {
        if self.is_unsent(step) {
            self.change(step, |record| record.sending = Sending::InThisAttempt);
        }
    }

    pub(super) fn end_attempts(&mut self, step: StepId, is_held: bool, was_sent: bool) {
        let is_own = self.is_own(step);
        self.change(step, |record| {
            record.sending = match record.sending {
                Sending::Never => Sending::Never,
                Sending::InThisAttempt if !was_sent && (is_held || is_own) => Sending::Never,
                Sending::Possible if !was_sent && !is_held && is_own => Sending::Never,
                Sending::InThisAttempt | Sending::Possible => Sending::Possible,
            };
        });
    }

    pub(crate) fn result(&self, step: StepId) -> Option<&End> {
        self.records.get(&step)?.result.as_ref()
    }

    pub(super) fn set_result(&mut self, step: StepId, result: End) {
        self.change(step, |record| record.result = Some(result));
    }

    pub(super) fn take_results(&mut self) -> Vec<(StepId, End)> {
        let mut results = Vec::new();
        self.change_all(|step, record| results.extend(record.result.take().map(|end| (step, end))));
        results
    }

    /// Drops the results of the steps that an entry has ended.
    pub(super) fn drop_results(&mut self, entry: &JournalEntry) {
        if entry.end.is_some() {
            return self.change_all(|_, record| record.result = None);
        }
        let replied = if let Cause::Replied(step, _) = &entry.cause { Some(step) } else { None };
        for step in entry.dropped.iter().chain(replied) {
            self.change(*step, |record| record.result = None);
        }
    }

    pub(super) fn is_cancellation_stored(&self, step: StepId) -> bool {
        self.records.get(&step).is_some_and(|record| record.is_cancellation_stored)
    }

    /// Notes that the cancellations of exactly these steps are stored.
    pub(super) fn set_stored_cancellations(&mut self, steps: impl IntoIterator<Item = StepId>) {
        self.records.values_mut().for_each(|record| record.is_cancellation_stored = false);
        for step in steps {
            self.records.entry(step).or_default().is_cancellation_stored = true;
        }
        self.change_all(|_, _| {});
    }
}
