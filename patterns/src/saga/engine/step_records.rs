//! What an instance knows about the steps in progress, beyond their [journal](Progress).

use std::collections::BTreeMap;

use crate::saga::format::{End, Progress, StepId};

/// Whether a service may have received a step. If none has, nothing has to be undone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Sending {
    /// No attempt has ended here, or the last one was sent and is not repeated.
    #[default]
    Unknown,
    /// Only its current attempt may have been received.
    InThisAttempt,
    /// The step is held, and an earlier attempt may have been received.
    Earlier,
    Never,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct StepRecord {
    pub(crate) sending: Sending,
    /// That of a call or a local step, until the function receives it. Only a saga that can be held or is paused keeps it.
    pub(crate) result: Option<End>,
    pub(super) is_cancellation_stored: bool,
}

#[derive(Debug, Default)]
pub(super) struct StepRecords {
    /// A missing record is the default. Each commit removes those that have become it again.
    records: BTreeMap<StepId, StepRecord>,
    /// An earlier owner may have sent the steps before this one.
    first_own: StepId,
    /// The steps before this one were in the journal when the saga was loaded.
    first_new: StepId,
}

impl StepRecords {
    pub(super) fn set_loaded(&mut self, progress: &Progress) {
        self.first_new = progress.steps.len();
        self.share_steps(progress);
    }

    /// Notes that another instance may have sent all steps so far.
    pub(super) fn share_steps(&mut self, progress: &Progress) {
        self.first_own = progress.steps.len();
        self.records.values_mut().for_each(|record| record.sending = Sending::Unknown);
    }

    pub(crate) const fn is_own(&self, step: StepId) -> bool {
        step >= self.first_own
    }

    pub(crate) fn get(&self, step: StepId) -> &StepRecord {
        const DEFAULT: &StepRecord =
            &StepRecord { sending: Sending::Unknown, result: None, is_cancellation_stored: false };
        self.records.get(&step).unwrap_or(DEFAULT)
    }

    pub(crate) fn get_mut(&mut self, step: StepId) -> &mut StepRecord {
        self.records.entry(step).or_default()
    }

    pub(crate) fn is_unsent(&self, step: StepId) -> bool {
        self.get(step).sending == Sending::Never
    }

    /// Whether a handler may have received the step before its current attempts.
    pub(super) fn was_sent_earlier(&self, step: StepId, is_held: bool) -> bool {
        match self.get(step).sending {
            Sending::Unknown => is_held || step < self.first_new,
            Sending::Earlier => true,
            Sending::InThisAttempt | Sending::Never => false,
        }
    }

    pub(super) fn end_attempts(&mut self, step: StepId, was_sent: bool) {
        let sending = match self.get(step).sending {
            Sending::Unknown if was_sent || !self.is_own(step) => return,
            Sending::Unknown | Sending::InThisAttempt | Sending::Never if !was_sent => {
                Sending::Never
            }
            Sending::Unknown | Sending::InThisAttempt | Sending::Never | Sending::Earlier => {
                Sending::Earlier
            }
        };
        self.get_mut(step).sending = sending;
    }

    /// Returns the kept results of the steps that are still running, and drops the others.
    pub(super) fn take_results(&mut self, progress: &Progress) -> Vec<(StepId, End)> {
        let results =
            self.records.iter_mut().filter_map(|(step, it)| Some((*step, it.result.take()?)));
        results.filter(|(step, _)| progress.is_running(*step)).collect()
    }

    /// Notes that the cancellations of exactly these steps are stored, and drops the records that are no longer needed.
    pub(super) fn set_stored(&mut self, progress: &Progress, cancelled: Vec<StepId>) {
        self.records.retain(|step, record| {
            record.is_cancellation_stored = false;
            record.result.take_if(|_| !progress.is_running(*step));
            *record != StepRecord::default()
        });
        cancelled.into_iter().for_each(|step| self.get_mut(step).is_cancellation_stored = true);
    }
}
