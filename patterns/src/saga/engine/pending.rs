//! What the next commit of a saga holds. It is stored as a whole, before any effect that follows from it begins.
//!
//! | part | when |
//! |---|---|
//! | entries of the journal | the function has had a turn, or an undo or a cancellation has ended |
//! | the state, with its owner and due time | it has changed, the saga is released, or a concurrent command of a client must fail |
//! | the version that the state must have | otherwise, if the journal grows. It makes the commit fail after a cancellation or a pause |
//! | the trace of the start | the stored journal is empty, and the program exports traces |
//! | failed attempts, and the mark as failing | they have changed. Alone, they only need a [report](super::Need::ReportFailures) |
//! | receipts | the function has read or answered a signal, or cannot decode one |
//! | cancellations of children and tasks | the entries have made them necessary, or the saga was loaded with an unsettled step |
//! | reruns and watches of tasks | an operator has rerun a task, or its hold has begun or ended |
//! | children, tasks and events, and the waits for them | the entries have started or ended their steps. A child with a taken ID gets an error instead |
//! | its end for its parent; its unread signals for the next saga with its ID, or their refusals | the saga has ended |
//! | the events `saga.started`, `saga.stuck`, `saga.completed` and `saga.compensated` | its status has become one of these, unless the instance publishes none |
//!
//! The worker adds the reports for clients that have started the saga by a message. For an only child, it also adds the claim of that
//! child, or joins the child's last commit with its parent's next one. The next run of `continue_as` has a commit of its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use serde_json::Value;
use uuid::Uuid;

use super::{Engine, custody::Custody};
use crate::{
    consumer::Context,
    saga::format::{
        FINISHED, FailureRecord, JournalEntry, Receipt, Route, SagaInfo, SagaStatus, StepId,
        StepProgress, UNFINISHED, encode, function_lane,
    },
    store::{Changes, Expected, ItemChange, Lane, Tenant},
};

/// The decisions since the last commit. They are stored or discarded together.
#[derive(Default)]
pub(crate) struct Pending {
    pub(crate) entries: Vec<JournalEntry>,
    /// The answers to signals.
    pub(crate) receipts: Vec<(Uuid, Receipt)>,
    /// The tasks with a watch to renew or delete.
    pub(super) watches: BTreeSet<StepId>,
    /// The failed tasks to submit again.
    pub(super) reruns: BTreeMap<StepId, Route>,
    /// Whether the commit must store the state even if that is the same. A client that has read an earlier journal then reads again.
    pub(super) must_own: bool,
    /// The latest deadline that the entries have passed, if a signal could have come first.
    pub(super) passed_deadline: Option<DateTime<Utc>>,
    /// Whether the saga has the end of a child that only this commit makes true.
    pub(crate) carries_child: bool,
}

/// What a commit needs to know about its instance.
pub(crate) struct Terms<'a> {
    pub(crate) owner: Uuid,
    pub(crate) tenant: &'a Tenant,
    pub(crate) env: &'a Env,
    /// The time until other instances can claim the saga.
    pub(crate) lease: Duration,
    /// The time until a finished saga is deleted.
    pub(crate) retention: Duration,
    /// The new steps that must not create their child, because another saga has its ID.
    pub(crate) taken: &'a BTreeSet<StepId>,
    pub(crate) encoder: &'a dyn Encoder,
}

impl Terms<'_> {
    pub(crate) fn lane(&self, info: &SagaInfo) -> Lane {
        Lane::new(self.tenant.clone(), function_lane(&info.name))
    }
}

/// Turns what a saga sends into messages for the outbox.
pub(crate) trait Encoder {
    /// Submits a task under this ID, or publishes an event.
    fn message(&self, route: &Route, id: String, data: &Value, cause: &Context) -> Result<Changes>;

    fn status_event(&self, status: SagaStatus, info: &SagaInfo) -> Result<Changes>;
}

impl Engine {
    /// Whether the saga must commit before it goes on.
    pub(super) fn has_changes(&self) -> bool {
        let Pending { entries, receipts, watches, .. } = &self.pending;
        !(entries.is_empty() && receipts.is_empty() && watches.is_empty())
            || self.is_state_changed()
            || self.new_cancellations().next().is_some()
    }

    fn is_state_changed(&self) -> bool {
        let is_stored = self.stored.as_ref().is_some_and(|(stored, _)| *stored == self.info);
        !is_stored || self.pending.must_own || self.custody != Custody::Owned
    }

    /// Returns the next commit.
    pub(crate) fn changes(&self, terms: &Terms<'_>) -> Result<Changes> {
        let Self { info, pending, failures, .. } = self;
        let now = terms.env.timestamp();
        let mut changes = Changes::new();
        for (number, entry) in (self.stored_entries + 1..).zip(&pending.entries) {
            changes = changes.append(info.journal(), number, encode(entry));
        }
        if self.is_state_changed() {
            changes = self.with_state(changes, terms);
        } else if let Some(version) = self.stored_version().filter(|_| !pending.entries.is_empty())
        {
            changes = changes.expect_item(UNFINISHED, &*info.id, version);
        }
        if failures.has_changes(info.status, self.progress()) {
            changes = changes.and(failures.changes(info, self.progress(), terms));
        }
        changes.items.extend(pending.receipts.iter().map(|(id, receipt)| receipt.put(*id, now)));
        changes.items.extend(self.new_cancellations().map(|step| self.cancellation(step)));
        changes = changes.and(self.reruns_and_watches(terms, now)?);
        if !pending.entries.is_empty() {
            changes = changes.and(self.sent_by_entries(terms, now)?);
            changes.items.extend(FailureRecord::of_unread(info, terms.lane(info), terms.env));
        }
        for status in self.new_statuses() {
            changes = changes.and(terms.encoder.status_event(status, info)?);
        }
        Ok(changes.for_tenant(terms.tenant))
    }

    fn with_state(&self, changes: Changes, terms: &Terms<'_>) -> Changes {
        let id = &self.info.id;
        let lane = terms.lane(&self.info);
        let version = self.stored_version();
        let expected = version.map_or(Expected::Absent, Expected::Version);
        if self.info.status.is_final() {
            let unfinished = ItemChange::delete(UNFINISHED, id).expect(expected);
            let finished = self.info.put(FINISHED, None).in_lane(lane);
            let changes = if version.is_some() { changes.item(unfinished) } else { changes };
            return changes.item(finished.due_at(terms.env.timestamp_after(terms.retention)));
        }
        let owner = (self.custody == Custody::Owned).then_some(terms.owner);
        let item = self.info.put(UNFINISHED, owner).expect(expected);
        let item = ItemChange { due: self.custody.due(), ..item.in_lane(lane) };
        let leased_until = terms.env.timestamp_after(terms.lease);
        changes.item(match &self.custody {
            Custody::Owned => item.due_at(leased_until),
            Custody::Released { .. } | Custody::Reload { .. } => item,
            Custody::Parked(lane) => item.in_lane(lane.clone()),
        })
    }

    pub(crate) fn new_entries(&self) -> &[JournalEntry] {
        &self.pending.entries
    }

    /// Returns the steps that the new entries have started.
    pub(crate) fn new_steps(&self) -> impl Iterator<Item = (StepId, &StepProgress)> {
        let steps = &self.progress().steps;
        let count: usize = self.pending.entries.iter().map(|entry| entry.steps.len()).sum();
        steps.iter().enumerate().skip(steps.len() - count)
    }

    /// They follow from the progress, so they are not in [`Pending`].
    fn new_cancellations(&self) -> impl Iterator<Item = StepId> {
        self.progress()
            .recalls()
            .into_iter()
            .filter(|step| !self.steps.get(*step).is_cancellation_stored)
    }

    /// Returns the changes of the status that others must learn about.
    pub(crate) fn new_statuses(&self) -> impl Iterator<Item = SagaStatus> {
        let stored = self.stored.as_ref().map(|(stored, _)| stored);
        let has_started = stored.is_none_or(|stored| {
            stored.start_input.is_some()
                && stored.earlier_runs == 0
                && self.info.start_input.is_none()
        });
        let status = self.info.status;
        let is_notable = status.is_final() || status == SagaStatus::Stuck;
        let is_new = is_notable && stored.is_none_or(|stored| stored.status != status);
        has_started.then_some(SagaStatus::Running).into_iter().chain(is_new.then_some(status))
    }

    /// Records that the [changes](Self::changes) are stored.
    pub(super) fn set_stored(&mut self) {
        if self.is_state_changed() {
            self.stored = Some((self.info.clone(), self.stored_version().unwrap_or(0) + 1));
        }
        self.stored_entries += self.pending.entries.len() as u64;
        self.failures.set_stored(self.info.status, self.execution.progress());
        self.clear_pending();
    }

    /// Returns to the stored state, and stops the saga. Nothing is sent for the decisions since then.
    pub(super) fn discard_changes(&mut self, problem: String, now: DateTime<Utc>) {
        if let Some((stored, _)) = &self.stored {
            self.info.clone_from(stored);
        }
        self.clear_pending();
        self.set_broken(problem, now);
    }

    fn clear_pending(&mut self) {
        self.pending = Pending::default();
        let progress = self.execution.progress();
        self.steps.set_stored(progress.recalls());
        self.holding.retain_running(progress);
    }
}
