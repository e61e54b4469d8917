//! What the next commit of a saga stores.

use std::iter;

use chrono::{DateTime, Datelike, Utc};
use postrider_core::Error;
use uuid::Uuid;

use super::{Engine, Terms};
use crate::{
    saga::format::{
        JournalEntry, Receipt, SagaStatus, StepId, StepProgress,
        storage::{FINISHED, UNFINISHED, encode},
    },
    store::{Changes, Expected, ItemChange},
};

/// Not every store can represent later times.
const LAST_YEAR: i32 = 9_999;

impl Engine {
    /// Stops the saga because the store does not accept its changes, for example because they are too large. Returns false
    /// if there is nothing to replace them with.
    pub(crate) fn reject_changes(&mut self, error: &Error, now: DateTime<Utc>) -> bool {
        let Some((stored, _)) = self.stored.as_ref().filter(|_| !self.entries.is_empty()) else {
            return false;
        };
        self.info = stored.clone();
        self.discard_entries();
        self.set_stuck(format!("cannot store the next step: {error}"), now);
        true
    }

    /// Nothing is sent for these entries any more. The caller must then release the saga.
    pub(super) fn discard_entries(&mut self) {
        self.entries.clear();
        self.receipts.clear();
        self.holding.clear_changes();
        self.recalled = self.progress().recalls().into_iter().collect();
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.entries.is_empty()
            || self.is_item_changed()
            || !self.receipts.is_empty()
            || self.holding.has_changes()
            || self.new_cancellations().next().is_some()
    }

    fn is_item_changed(&self) -> bool {
        let is_stored = self.stored.as_ref().is_some_and(|(stored, _)| *stored == self.info);
        !is_stored || self.must_own || self.released_until.is_some()
    }

    /// Returns what must be stored. Without any, the result is empty.
    pub(crate) fn changes(&self, terms: Terms) -> Changes {
        let id = &self.info.id;
        let entries = (self.stored_entries + 1..).zip(&self.entries);
        let changes = entries.fold(Changes::new(), |changes, (number, entry)| {
            changes.append(self.info.journal(), number, encode(entry))
        });
        if !self.is_item_changed() {
            return changes;
        }
        let version = self.stored_version();
        let expected = version.map_or(Expected::Absent, Expected::Version);
        if self.info.status.is_final() {
            let unfinished = ItemChange::delete(UNFINISHED, id).expect(expected);
            let finished = ItemChange::put(FINISHED, id, self.info.encode());
            let changes = if version.is_some() { changes.item(unfinished) } else { changes };
            return changes.item(finished.in_lane(terms.lane).due_at(terms.kept_until));
        }
        let item = ItemChange::put(UNFINISHED, id, self.info.encode()).expect(expected);
        let item = item.in_lane(self.parked_in.clone().unwrap_or(terms.lane));
        changes.item(match self.released_until {
            None => item.owned_by(terms.owner).due_at(terms.leased_until),
            Some(time) if time.year() > LAST_YEAR => item,
            Some(time) => item.due_at(time),
        })
    }

    /// The changes of the status that others must learn about.
    pub(crate) fn new_statuses(&self) -> impl Iterator<Item = SagaStatus> {
        let stored = self.stored.as_ref().map(|(stored, _)| stored.status);
        let was_pending = self
            .stored
            .as_ref()
            .is_some_and(|(it, _)| it.start_input.is_some() && it.earlier_runs == 0);
        let started = (stored.is_none() || (was_pending && self.info.start_input.is_none()))
            .then_some(SagaStatus::Running);
        let status = self.info.status;
        let is_notable = status.is_final() || status == SagaStatus::Stuck;
        started
            .into_iter()
            .chain(iter::once(status).filter(move |status| is_notable && stored != Some(*status)))
    }

    /// Records that the [changes](Self::changes) are stored.
    pub(crate) fn set_stored(&mut self) {
        if self.is_item_changed() {
            let version = self.stored.as_ref().map_or(0, |(_, version)| *version) + 1;
            self.stored = Some((self.info.clone(), version));
        }
        self.recalled = self.progress().recalls().into_iter().collect();
        self.receipts.clear();
        self.holding.clear_changes();
        self.stored_entries += self.entries.len() as u64;
        self.entries.clear();
        self.failures.set_stored(self.info.status, self.execution.progress());
        (self.must_own, self.passed_deadline) = (false, None);
    }

    pub(crate) fn unstored_entries(&self) -> &[JournalEntry] {
        &self.entries
    }

    /// Returns the steps of the entries that are not stored yet.
    pub(crate) fn unstored_steps(&self) -> impl Iterator<Item = (StepId, &StepProgress)> {
        let (steps, new) =
            (&self.progress().steps, self.entries.iter().map(|it| it.steps.len()).sum::<usize>());
        steps.iter().enumerate().skip(steps.len() - new)
    }

    pub(crate) fn new_cancellations(&self) -> impl Iterator<Item = StepId> {
        self.progress().recalls().into_iter().filter(|step| !self.recalled.contains(step))
    }

    pub(crate) fn unstored_receipts(&self) -> &[(Uuid, Receipt)] {
        &self.receipts
    }

    pub(crate) fn stored_version(&self) -> Option<u64> {
        self.stored.as_ref().map(|(_, version)| *version)
    }

    pub(crate) const fn stored_entries(&self) -> u64 {
        self.stored_entries
    }
}
