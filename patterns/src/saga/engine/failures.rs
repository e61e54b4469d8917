//! Counts the failed attempts of a saga, and decides whether it is marked as failing.

use std::{
    collections::{BTreeMap, HashSet},
    mem,
};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::pending::Terms;
use crate::{
    error::HandlerError,
    saga::format::{
        CHECK_ATTEMPTS_AFTER, Effect, FailedAttempts, FailureRecord, Progress, SagaInfo,
        SagaStatus, is_indispensable,
    },
    store::{Changes, ItemChange, kinds::FAILING_SAGA},
};

/// The failed attempts of an active saga.
#[derive(Debug, Default)]
pub(super) struct Failures {
    attempts: BTreeMap<Effect, FailedAttempts>,
    unstored: Vec<Effect>,
    /// Whether the store marks the saga as failing, and for which attempts.
    mark: Option<FailedAttempts>,
    /// A wait that may not end without help.
    stalled_wait: Option<FailedAttempts>,
    /// The receipts of the undecodable signals that are answered already.
    reported_signals: HashSet<Uuid>,
    has_news: bool,
    /// Whether the store may have attempts or a mark that this copy has not read.
    is_incomplete: bool,
}

impl Failures {
    /// Returns those of a loaded saga. The store has failed attempts only for a hold, or an effect that must succeed.
    pub(super) fn unread(info: &SagaInfo, progress: &Progress) -> Self {
        let is_incomplete = info.holds.is_holding()
            || progress.effects().into_iter().any(|effect| is_indispensable(progress, effect));
        Self { is_incomplete, ..Self::default() }
    }

    pub(super) const fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Continues the stored attempts of a saga, and its mark as failing.
    pub(super) fn restore(&mut self, attempts: Vec<FailedAttempts>, mark: Option<FailedAttempts>) {
        self.attempts = attempts.into_iter().map(|failed| (failed.effect(), failed)).collect();
        self.mark = mark.filter(|mark| !mark.is_wait);
        self.is_incomplete = false;
    }

    /// Keeps the earlier description if it is about the same step.
    pub(super) fn set_stalled_wait(&mut self, wait: Option<FailedAttempts>) {
        let effect = |wait: &Option<FailedAttempts>| wait.as_ref().map(FailedAttempts::effect);
        if effect(&wait) != effect(&self.stalled_wait) {
            self.stalled_wait = wait;
            self.has_news = true;
        }
    }

    /// Notes an undecodable signal. Returns false if its sender has an answer already.
    pub(super) fn report_signal(&mut self, receipt: Uuid) -> bool {
        self.reported_signals.insert(receipt)
    }

    /// Returns whether an attempt has failed or the stalled wait has changed since the last call.
    pub(super) fn take_news(&mut self) -> bool {
        mem::take(&mut self.has_news)
    }

    pub(super) fn add(&mut self, effect: Effect, error: &HandlerError, now: DateTime<Utc>) {
        let attempts = FailedAttempts::after(self.attempts.get(&effect), effect, error, now);
        self.attempts.insert(effect, attempts);
        self.unstored.push(effect);
        self.has_news = true;
    }

    fn needed_mark(&self, status: SagaStatus, progress: &Progress) -> Option<&FailedAttempts> {
        if status == SagaStatus::Stuck {
            return None;
        }
        if self.attempts.is_empty() || self.stalled_wait.is_some() {
            return self.stalled_wait.as_ref();
        }
        let effects = progress.effects().into_iter().filter(|it| is_indispensable(progress, *it));
        effects.filter_map(|effect| self.attempts.get(&effect)).find(|it| it.is_lasting())
    }

    pub(super) fn has_changes(&self, status: SagaStatus, progress: &Progress) -> bool {
        !self.unstored.is_empty() || self.needed_mark(status, progress) != self.mark.as_ref()
    }

    pub(super) fn changes(
        &self,
        info: &SagaInfo,
        progress: &Progress,
        terms: &Terms<'_>,
    ) -> Changes {
        let Terms { env, retention, .. } = *terms;
        let mut changes = Changes::new();
        for attempts in self.unstored.iter().filter_map(|effect| self.attempts.get(effect)) {
            let due = env.timestamp_after(retention.min(CHECK_ATTEMPTS_AFTER));
            changes = changes.item(FailureRecord::of(info, attempts).attempts(due));
        }
        match self.needed_mark(info.status, progress) {
            mark if mark == self.mark.as_ref() => changes,
            Some(attempts) => {
                changes.item(FailureRecord::of(info, attempts).mark(terms.lane(info), env))
            }
            None => changes.item(ItemChange::delete(FAILING_SAGA, &info.id)),
        }
    }

    pub(super) fn set_stored(&mut self, status: SagaStatus, progress: &Progress) {
        self.unstored.clear();
        self.mark = self.needed_mark(status, progress).cloned();
    }
}
