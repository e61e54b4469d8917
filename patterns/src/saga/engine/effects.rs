//! The effects of a saga that are in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use chrono::{DateTime, Utc};
use serde_json::Value;

use super::{Engine, step_records::Sending, work::Assignment};
use crate::{
    error::HandlerError,
    saga::{
        format::{Action, Call, Effect, Outcome, StepProgress, StepRequest, StepStatus},
        function::{StepClosure, StuckReason},
    },
};

/// The end of an effect.
pub(crate) struct Done {
    pub(crate) effect: Effect,
    pub(crate) outcome: Outcome,
    /// Whether a service may have received the request.
    pub(crate) was_sent: bool,
    /// Whether it has failed after a cancellation. It may become necessary again.
    pub(crate) was_cancelled: bool,
    /// That of a failed local step, which a hold needs again.
    pub(crate) closure: Option<StepClosure>,
}

impl Done {
    pub(crate) const fn succeeded(effect: Effect, result: Value) -> Self {
        Self { effect, outcome: Ok(result), was_sent: true, was_cancelled: false, closure: None }
    }
}

/// Why an effect is between two attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptWait {
    Retry,
    /// Only such a wait can continue in the store, because that does not count retries.
    EndlessRetry {
        at: DateTime<Utc>,
    },
    /// The store or the broker is down. An instance that stops does not wait for such an effect.
    Outage,
}

pub(crate) type AttemptWaits = BTreeMap<Effect, AttemptWait>;

/// Contains an effect until it has ended and the saga does not need it any more.
#[derive(Default)]
pub(super) struct Effects(BTreeMap<Effect, Started>);

struct Started {
    is_closure: bool,
    /// Whether it executes a step that has an undo.
    may_be_undone: bool,
    has_ended: bool,
}

impl Effects {
    fn end(&mut self, done: &Done) {
        if done.was_cancelled {
            self.0.remove(&done.effect);
        } else if let Some(started) = self.0.get_mut(&done.effect) {
            started.has_ended = true;
        }
    }

    /// Returns the effects in progress that are not among `needed`, which must be sorted.
    pub(crate) fn retain(&mut self, needed: &[Effect]) -> Vec<Effect> {
        let mut unneeded = Vec::new();
        self.0.retain(|effect, started| {
            let is_needed = needed.binary_search(effect).is_ok();
            unneeded.extend((!is_needed && !started.has_ended).then_some(*effect));
            is_needed || !started.has_ended
        });
        unneeded
    }

    /// Forgets all effects. Returns the closures that must end first, because an undo must not overtake them.
    ///
    /// A call needs no such wait, because its undo withdraws it at its service.
    pub(crate) fn abandon(&mut self) -> BTreeSet<Effect> {
        let is_open =
            |started: &Started| started.is_closure && started.may_be_undone && !started.has_ended;
        let all = mem::take(&mut self.0).into_iter();
        all.filter(|(_, started)| is_open(started)).map(|(effect, _)| effect).collect()
    }

    fn closures(&self) -> impl Iterator<Item = &Effect> {
        let running = self.0.iter().filter(|(_, started)| started.is_closure && !started.has_ended);
        running.map(|(effect, _)| effect)
    }

    /// Calls need not end before a stop: the next instance repeats them under the same key. The service may be stopping too,
    /// and would not reply in time.
    pub(super) fn has_running_closure(&self, waits: &AttemptWaits) -> bool {
        self.closures().any(|effect| waits.get(effect) != Some(&AttemptWait::Outage))
    }
}

impl Engine {
    /// Returns the work that must be in progress, in order.
    pub(super) fn needed_effects(&self) -> Vec<Effect> {
        let mut effects = self.progress().effects();
        if self.info.has_inputs() || self.info.holds.is_holding() {
            effects.retain(|effect| !self.is_resting(*effect));
        }
        effects
    }

    /// Returns those of the `needed` effects that must start now.
    pub(super) fn start_effects(
        &mut self,
        needed: &[Effect],
        now: DateTime<Utc>,
    ) -> Vec<Assignment> {
        let mut assignments = Vec::new();
        for &effect in needed {
            let (Effect::Execute(step) | Effect::Undo(step)) = effect;
            // An undo must not overtake its step.
            if self.effects.0.contains_key(&effect)
                || self.effects.0.contains_key(&Effect::Execute(step))
            {
                continue;
            }
            let request = &self.step(step).request;
            let (is_closure, may_be_undone) = match effect {
                Effect::Execute(_) => {
                    (matches!(request.action, Action::Run(_)), request.has_undo())
                }
                Effect::Undo(_) => (request.has_local_undo, false),
            };
            self.effects.0.insert(effect, Started { is_closure, may_be_undone, has_ended: false });
            assignments.push(self.assignment(effect, now));
        }
        assignments
    }

    /// Tells the next instance that its attempts of the new steps are the first ones.
    pub(super) fn note_unsent_steps(&mut self) {
        let is_attempted = |it: &StepProgress| {
            it.status == StepStatus::Running
                && matches!(it.request.action, Action::Call(_) | Action::Run(_))
        };
        let new: Vec<_> =
            self.new_steps().filter(|(_, it)| is_attempted(it)).map(|(step, _)| step).collect();
        self.info.unsent.extend(new);
    }

    /// This changes the state, which is therefore committed before those steps start.
    pub(super) fn take_unsent_steps(&mut self) {
        for step in mem::take(&mut self.info.unsent) {
            self.steps.get_mut(step).sending = Sending::InThisAttempt;
        }
    }

    pub(super) fn finish(&mut self, done: Done, now: DateTime<Utc>) {
        self.effects.end(&done);
        // Progress would clear the problem that has just made the saga stuck. The effect is repeated after the next load.
        if self.custody.needs_reload() {
            return;
        }
        match (done.effect, done.outcome) {
            (Effect::Execute(step), mut outcome) => {
                if self.steps.was_sent_earlier(step, self.is_held(step)) {
                    outcome = outcome.map_err(HandlerError::after_failed_run);
                }
                self.steps.end_attempts(step, done.was_sent);
                if let Err(error) = &outcome
                    && !done.was_cancelled
                    && self.hold_attempt(step, error, now)
                {
                    // Its next attempt is a new effect.
                    self.effects.0.remove(&done.effect);
                    return self.execution.state().return_closure(step, done.closure);
                }
                self.remember(step, &outcome, now);
                if self.deadline(Effect::Execute(step)).is_none() && self.has_open_inputs() {
                    self.execution.reply_at(step, outcome, now);
                } else {
                    self.execution.reply(step, outcome);
                }
            }
            (Effect::Undo(step), Ok(_)) => {
                if let Some(entry) = self.execution.undone(step, now) {
                    self.add(entry);
                }
            }
            // A later step must be undone first.
            (Effect::Undo(_), Err(_)) if done.was_cancelled => {}
            (Effect::Undo(step), Err(error)) => {
                let StepRequest { undo, action, .. } = &self.step(step).request;
                let local = || format!("the local undo of {}", action.name());
                let undo = undo.as_ref().map_or_else(local, Call::name);
                self.stop(&StuckReason::UndoFailed { step, undo, error }, now);
            }
        }
    }

    /// Returns the end of a sleep.
    pub(crate) fn deadline(&self, effect: Effect) -> Option<DateTime<Utc>> {
        let Effect::Execute(step) = effect else { return None };
        match self.step(step).request.action {
            Action::Sleep(until) => Some(until),
            _ => None,
        }
    }

    /// Returns the time at which the saga continues, if the `needed` effects only sleep or wait for an endless retry. It is the
    /// maximum time if there are none.
    pub(crate) fn idle_until(
        &self,
        needed: &[Effect],
        waits: &AttemptWaits,
    ) -> Option<DateTime<Utc>> {
        let next_attempt = |effect: &Effect| match waits.get(effect)? {
            AttemptWait::EndlessRetry { at } => Some(*at),
            AttemptWait::Retry | AttemptWait::Outage => None,
        };
        if self.effects.closures().any(|effect| next_attempt(effect).is_none()) {
            return None;
        }
        needed.iter().try_fold(DateTime::<Utc>::MAX_UTC, |first, effect| {
            let has_ended = self.effects.0.get(effect).is_some_and(|started| started.has_ended);
            match self.deadline(*effect) {
                // The function does not wait for this sleep now.
                Some(_) if has_ended => Some(first),
                deadline => Some(first.min(deadline.or_else(|| next_attempt(effect))?)),
            }
        })
    }

    /// Whether a call, a closure or an undo is in an attempt.
    pub(super) fn has_attempts(&self, waits: &AttemptWaits) -> bool {
        self.effects.0.iter().any(|(effect, started)| {
            !started.has_ended && !waits.contains_key(effect) && self.deadline(*effect).is_none()
        })
    }
}
