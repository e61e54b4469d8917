use std::{collections::BTreeMap, mem};

use chrono::{DateTime, Utc};
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio_util::sync::CancellationToken;

use super::steps::{Retries, StepRunner};
use crate::saga::{
    engine::{Done, Engine},
    format::{Action, Effect},
};

/// The effects of one saga that are in progress.
#[derive(Default)]
pub(super) struct Effects {
    in_progress: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Contains an effect until it has ended and the saga does not need it any more.
    started: BTreeMap<Effect, Started>,
    retries: Retries,
}

struct Started {
    cancellation: CancellationToken,
    is_closure: bool,
    /// Whether it executes a step that has an undo.
    may_be_undone: bool,
    has_ended: bool,
}

impl Effects {
    /// Cancels the effects that are not among `needed`, which must be sorted, and starts the new ones.
    pub(super) fn update(&mut self, saga: &mut Engine, needed: &[Effect], steps: &StepRunner) {
        for step in saga.take_repeated() {
            self.started.remove(&Effect::Execute(step));
        }
        self.started.retain(|effect, started| {
            let is_needed = needed.binary_search(effect).is_ok();
            if !is_needed {
                started.cancellation.cancel();
            }
            is_needed || !started.has_ended
        });
        for effect in needed {
            let must_wait = match effect {
                // The undo must not overtake the step.
                Effect::Undo(step) => self.started.contains_key(&Effect::Execute(*step)),
                Effect::Execute(_) => false,
            };
            if must_wait || self.started.contains_key(effect) {
                continue;
            }
            let cancellation = CancellationToken::new();
            self.in_progress.push(steps.start(
                saga,
                *effect,
                cancellation.clone(),
                self.retries.clone(),
            ));
            let is_closure = match effect {
                Effect::Execute(step) => {
                    matches!(saga.step(*step).request.action, Action::Run(_))
                }
                Effect::Undo(step) => saga.step(*step).request.has_local_undo,
            };
            let may_be_undone =
                matches!(effect, Effect::Execute(step) if saga.step(*step).request.has_undo());
            let started = Started { cancellation, is_closure, may_be_undone, has_ended: false };
            self.started.insert(*effect, started);
        }
    }

    /// Returns the next effect that has ended. `None` if none is in progress. Cancellation safe.
    pub(super) async fn next(&mut self) -> Option<Done> {
        let done = self.in_progress.next().await?;
        if done.was_cancelled {
            self.started.remove(&done.effect);
        } else if let Some(started) = self.started.get_mut(&done.effect) {
            started.has_ended = true;
        }
        Some(done)
    }

    /// Cancels all effects, and waits for the closures that an undo must not overtake. Their results are dropped.
    pub(super) async fn end_closures(&mut self) {
        self.started.values().for_each(|it| it.cancellation.cancel());
        let is_awaited = |it: &Started| it.is_closure && it.may_be_undone && !it.has_ended;
        while self.started.values().any(is_awaited) && self.next().await.is_some() {}
    }

    /// Returns the time at which the saga continues, if the `needed` effects only sleep or wait for a retry.
    pub(super) fn idle_until(&self, saga: &Engine, needed: &[Effect]) -> Option<DateTime<Utc>> {
        let retries = &self.retries.borrow().next;
        let is_working = |(effect, started): (&Effect, &Started)| {
            started.is_closure && !started.has_ended && !retries.contains_key(effect)
        };
        if self.started.iter().any(is_working) {
            return None;
        }
        needed.iter().try_fold(DateTime::<Utc>::MAX_UTC, |first, effect| {
            let has_ended = self.started.get(effect).is_some_and(|started| started.has_ended);
            match saga.deadline(*effect) {
                // The function does not wait for this sleep now.
                Some(_) if has_ended => Some(first),
                deadline => Some(first.min(deadline.or_else(|| retries.get(effect).copied())?)),
            }
        })
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.retries
            .send_if_modified(|state| mem::replace(&mut state.is_paused, is_paused) != is_paused);
    }

    /// Whether a call, a closure or an undo is in an attempt.
    pub(super) fn has_attempts(&self, saga: &Engine) -> bool {
        let resting = &self.retries.borrow().between_attempts;
        self.started.iter().any(|(effect, started)| {
            !started.has_ended && !resting.contains(effect) && saga.deadline(*effect).is_none()
        })
    }

    /// Passes the new failed attempts to the saga. Returns whether there were any.
    pub(super) fn report_failures(&self, saga: &mut Engine, now: DateTime<Utc>) -> bool {
        let mut failures = Vec::new();
        self.retries.send_if_modified(|state| {
            failures = mem::take(&mut state.failures);
            false
        });
        for (effect, error) in &failures {
            saga.add_failure(*effect, error, now);
        }
        !failures.is_empty()
    }

    /// Waits until an attempt fails, or a step begins or ends a wait for a retry. Cancellation safe.
    pub(super) fn next_backoff(&self) -> impl Future<Output = ()> + use<> {
        let mut retries = self.retries.subscribe();
        async move { drop(retries.changed().await) }
    }

    /// Whether a closure is running. Calls need not end before a stop: the next instance repeats them under the same key.
    /// The service may be stopping too, and would not reply in time.
    pub(super) fn has_running_closure(&self) -> bool {
        let in_outage = &self.retries.borrow().in_outage;
        self.started.iter().any(|(effect, started)| {
            started.is_closure && !started.has_ended && !in_outage.contains(effect)
        })
    }
}
