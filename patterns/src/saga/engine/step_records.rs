//! What an instance knows about the steps in progress, beyond their [journal](Progress).

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

use crate::saga::format::{Progress, StepId};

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
    /// The time of the last entry when the saga was loaded.
    loaded_after: Option<DateTime<Utc>>,
}

impl StepRecords {
    pub(super) fn set_loaded(&mut self, progress: &Progress, last_entry_at: Option<DateTime<Utc>>) {
        self.loaded_after = last_entry_at;
        self.first_new = progress.steps.len();
        self.share_steps(progress);
    }

    /// Notes that another instance may have sent all steps so far.
    pub(super) fn share_steps(&mut self, progress: &Progress) {
        self.first_own = progress.steps.len();
        self.records.values_mut().for_each(|record| record.sending = Sending::Unknown);
    }

    const fn is_own(&self, step: StepId) -> bool {
        step >= self.first_own
    }

    /// Returns a time since which a step has been running, if an earlier owner may have sent it.
    pub(super) fn inherited_since(&self, step: StepId) -> Option<DateTime<Utc>> {
        self.loaded_after.filter(|_| !self.is_own(step))
    }

    pub(crate) fn get(&self, step: StepId) -> &StepRecord {
        const DEFAULT: &StepRecord =
            &StepRecord { sending: Sending::Unknown, is_cancellation_stored: false };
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

    /// Notes that the cancellations of exactly these steps are stored, and drops the records that are no longer needed.
    pub(super) fn set_stored(&mut self, cancelled: Vec<StepId>) {
        self.records.retain(|_, record| {
            record.is_cancellation_stored = false;
            *record != StepRecord::default()
        });
        cancelled.into_iter().for_each(|step| self.get_mut(step).is_cancellation_stored = true);
    }
}
