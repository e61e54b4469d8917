//! Runs the effects of one saga.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio_util::sync::CancellationToken;

use super::steps::{Retries, StepRunner};
use crate::{
    error::HandlerError,
    saga::{
        engine::{Done, Run},
        format::{Effect, SagaInfo},
    },
};

#[derive(Default)]
pub(super) struct RunningEffects {
    futures: FuturesUnordered<BoxFuture<'static, Done>>,
    cancellations: BTreeMap<Effect, CancellationToken>,
    pub(super) retries: Retries,
}

impl RunningEffects {
    pub(super) fn update(&mut self, run: &mut Run, saga: &SagaInfo, steps: &StepRunner) {
        let are_held_back = run.holds_back_retries;
        self.retries.send_if_modified(|state| {
            mem::replace(&mut state.are_held_back, are_held_back) != are_held_back
        });
        run.cancel
            .iter()
            .filter_map(|effect| self.cancellations.get(effect))
            .for_each(CancellationToken::cancel);
        for assignment in run.start.drain(..) {
            let cancellation = CancellationToken::new();
            self.cancellations.insert(assignment.effect, cancellation.clone());
            self.futures.push(steps.start(saga, assignment, cancellation, self.retries.clone()));
        }
    }

    /// Returns the next effect that has ended. `None` if none is in progress. Cancellation safe.
    pub(super) async fn next(&mut self) -> Option<Done> {
        let done = self.futures.next().await?;
        self.cancellations.remove(&done.effect);
        Some(done)
    }

    /// Cancels all effects, and waits for the `closures`. Their results are dropped.
    pub(super) async fn end(&mut self, mut closures: BTreeSet<Effect>) {
        self.cancellations.values().for_each(CancellationToken::cancel);
        while !closures.is_empty()
            && let Some(done) = self.next().await
        {
            closures.remove(&done.effect);
        }
    }

    /// Returns the attempts that have failed since the last call.
    pub(super) fn take_failures(&self) -> Vec<(Effect, HandlerError)> {
        let mut failures = Vec::new();
        self.retries.send_if_modified(|state| {
            failures = mem::take(&mut state.failures);
            false
        });
        failures
    }

    /// Waits until an attempt fails, or a step begins or ends a wait for a retry. Cancellation safe.
    pub(super) fn next_backoff(&self) -> impl Future<Output = ()> + use<> {
        let mut retries = self.retries.subscribe();
        async move { drop(retries.changed().await) }
    }
}
