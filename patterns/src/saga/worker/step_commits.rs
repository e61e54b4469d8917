//! Lets a local step or undo commit the user's changes once.
//!
//! The user's transaction creates a *mark* with the result, under the key of the step. A second transaction conflicts with it.
//! The journal cannot serve as the mark, because its entry also holds the next turn of the function.
//!
//! An attempt can still commit after its timeout, or after its instance has lost the lease. So the saga writes the
//! mark itself before it relies on "not committed": after a rejection, and before an undo.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use postrider_core::{ErrorKind, Escaped, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::sleep;
use uuid::Uuid;

use crate::{
    background::{Conflicts, stalls::handler_timeout},
    consumer::{Context, FailedRequests},
    error::{EarlierRuns, ErrorClass, HandlerError, is_answer},
    idempotency::{Joins, Reaches, StepHandler},
    message::derived_id,
    saga::{
        client::{SagaClient, within_step},
        engine::MarkKeys,
        format::{
            Effect, LEVELS_IN_JOURNAL, Outcome, SagaInfo, UNFINISHED, decode, encode, storable,
        },
        function::encode_step_result,
    },
    store::{
        Aftermath, Changes, Duty, Expected, Item, ItemChange, Next, kinds::STEP_RESULT, step_saves,
    },
};

/// A mark refuses late commits for this long, as an idempotency key does. It also stays while its saga runs.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

tokio::task_local! {
    static CURRENT: StepCommit;
}

#[derive(Serialize, Deserialize)]
struct Record {
    saga: String,
    run_id: Uuid,
    outcome: Outcome,
}

#[derive(Debug, Clone)]
struct Mark {
    client: SagaClient,
    saga: String,
    run_id: Uuid,
    key: String,
}

impl Mark {
    fn put(&self, outcome: Outcome) -> Changes {
        let record = Record { saga: self.saga.clone(), run_id: self.run_id, outcome };
        let put = ItemChange::put(STEP_RESULT, &self.key, encode(&record));
        Changes::new().item(put.expect(Expected::Absent).due_at(self.client.now() + RETENTION))
    }

    async fn read(&self) -> Result<Option<Outcome>> {
        let item = self.client.store.item(STEP_RESULT, &self.key).await?;
        item.map(|item| Ok(decode::<Record>(&self.saga, &item.data)?.outcome)).transpose()
    }

    /// Stores `outcome` unless another was first, and returns the one that counts.
    async fn settle(&self, outcome: Outcome) -> Result<Outcome> {
        let outcome = outcome.map_err(HandlerError::within_limit);
        match self.client.store.commit(self.put(outcome.clone())).await {
            Err(error) if error.kind() == ErrorKind::Conflict => self.read().await?.ok_or(error),
            committed => committed.map(|()| outcome),
        }
    }
}

/// For the crate `postrider`: one run of the function of a local step or undo.
#[derive(Debug, Clone)]
pub struct StepCommit(Arc<Run>);

#[derive(Debug)]
struct Run {
    mark: Mark,
    cause: Context,
    metadata: Option<Arc<Value>>,
    is_prepared: AtomicBool,
    has_joined: AtomicBool,
    has_conflict: AtomicBool,
}

impl StepCommit {
    /// Returns `None` unless a step runs that may commit.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_get().ok()
    }

    /// Returns the saga, as the cause of what the step sends and saves.
    #[must_use]
    pub fn cause(&self) -> &Context {
        &self.0.cause
    }

    /// Returns the metadata with which the saga was started.
    #[must_use]
    pub fn metadata(&self) -> Option<Arc<Value>> {
        self.0.metadata.clone()
    }

    /// Returns the changes that record the result.
    ///
    /// # Errors
    ///
    /// If the journal cannot store the result, or if an undo must not commit.
    pub fn reply(&self, result: &impl Serialize) -> Result<Changes, HandlerError> {
        step_saves::before_result().map_err(Aftermath::refusal)?;
        self.0.is_prepared.store(true, Relaxed);
        Ok(self.0.mark.put(Ok(storable(encode_step_result(result)?, LEVELS_IN_JOURNAL)?)))
    }

    /// Notes that the result is part of a transaction that the function has yet to commit.
    pub fn set_joined(&self) {
        self.0.has_joined.store(true, Relaxed);
    }

    /// Notes that the function has failed because its own transaction has met another one.
    pub fn set_conflict(&self) {
        self.0.has_conflict.store(true, Relaxed);
    }
}

/// The marks that concern one effect. [`MarkKeys`] describes the fields.
pub(super) struct Commits {
    own: Option<Mark>,
    step: Option<Mark>,
    is_asked: bool,
    started_at: DateTime<Utc>,
    handler: Option<StepHandler>,
    cause: Context,
    metadata: Option<Arc<Value>>,
}

impl Commits {
    pub(super) fn new(client: &SagaClient, saga: &SagaInfo, keys: MarkKeys, key: &str) -> Self {
        let cause = saga.cause(key.to_owned(), &client.env());
        let metadata = saga.metadata().cloned().map(Arc::new);
        let mark = |key| Mark {
            client: client.clone(),
            saga: saga.id.clone(),
            run_id: saga.run_id(),
            key,
        };
        Self {
            own: keys.own.map(mark),
            step: keys.step.map(mark),
            is_asked: keys.is_asked,
            started_at: keys.started_at,
            handler: keys.handler,
            cause,
            metadata,
        }
    }

    /// Keeps the step of an undo from committing later. Returns whether it has committed its result.
    pub(super) async fn close_step(&self) -> Result<bool> {
        let Some(mark) = &self.step else { return Ok(false) };
        let undone = HandlerError::new(ErrorClass::Cancelled, "the step was undone");
        Ok(mark.settle(Err(undone)).await?.is_ok())
    }

    /// Makes one attempt, unless an earlier one has committed.
    pub(super) async fn attempt(
        &self,
        effect: Effect,
        mut function: impl FnMut() -> BoxFuture<'static, Outcome> + Send,
        timeout: Duration,
        reaches: &Reaches,
    ) -> Outcome {
        let Some(mark) = &self.own else { return run_function(function(), timeout).await };
        if let Some(earlier) = mark.read().await? {
            return earlier;
        }
        let mut conflicts = Conflicts::new();
        let mut last_conflict = None;
        let (client, key) = (&mark.client, derived_id([mark.key.as_bytes()]));
        let (store, tenant) = (Some(Arc::clone(&client.store)), client.tenant.clone());
        let earlier_runs =
            Arc::new(FailedRequests::new(store, tenant, client.env(), RETENTION).with_fixed_time());
        loop {
            let (is_prepared, has_joined, has_conflict) = Default::default();
            let run = Arc::new(Run {
                mark: mark.clone(),
                cause: self.cause.of_step(key, self.started_at, &earlier_runs),
                metadata: self.metadata.clone(),
                is_prepared,
                has_joined,
                has_conflict,
            });
            let running = run_function(function(), timeout);
            let running = || CURRENT.scope(StepCommit(Arc::clone(&run)), running);
            let joins = Joins::default();
            let (outcome, commits) = Joins::run(Some(&joins), running).await;
            let is_prepared = run.is_prepared.load(Relaxed);
            if let Some(handler) = self.handler {
                reaches.learn(handler, is_prepared, outcome.is_ok()).await;
            }
            if let Some(progress) = run.cause.end_sends(outcome.as_ref().err()) {
                earlier_runs.write(key, progress).await?;
            }

            if (is_prepared || outcome.is_err())
                && let Some(committed) = mark.read().await?
            {
                if outcome != committed {
                    let error = outcome.err().map(|it| Escaped(&it).to_string());
                    tracing::warn!(
                        saga = %Escaped(&mark.saga), ?effect, error,
                        "saga step has not returned the result that it has committed; the committed one counts"
                    );
                }
                return committed;
            }
            let is_conflict =
                outcome.as_ref().is_err_and(|error| error.class() == ErrorClass::Conflict);
            let may_repeat =
                is_conflict && (is_prepared || joins.may_repeat(commits, &mut last_conflict).await);
            match &outcome {
                Ok(_) if run.has_joined.load(Relaxed) => {
                    let why = "the function has called `commit_reply` in a transaction that it has not committed";
                    return Err(HandlerError::internal(why));
                }
                Ok(_) if self.is_asked => return mark.settle(outcome).await?,
                // A refused undo is tried again under the same key.
                Err(error) if is_answer(error) && matches!(effect, Effect::Execute(_)) => {
                    return mark.settle(outcome).await?;
                }
                Err(_) if may_repeat || run.has_conflict.load(Relaxed) => {}

                _ => return outcome,
            }
            let Some(delay) = conflicts.next_delay(&mark.client.env()) else { return outcome };
            EarlierRuns::Orderly.note();
            sleep(delay).await;
        }
    }
}

/// Runs the function of a local step or undo once.
pub(super) async fn run_function(work: BoxFuture<'static, Outcome>, timeout: Duration) -> Outcome {
    let ended = handler_timeout(timeout, within_step(work)).await;
    ended.unwrap_or_else(|| Err(HandlerError::timed_out(timeout)))
}

/// Deletes old marks of runs that have ended.
pub(super) async fn sweep(duty: &Duty<'_>) -> Result<Next> {
    let unless_needed = |item: Item| async move {
        let record: Record = decode(&item.key, &item.data)?;
        let saga = duty.store().item(UNFINISHED, &record.saga).await?;
        let is_other =
            |saga| SagaInfo::from_item(saga).is_ok_and(|it| it.run_id() != record.run_id);
        Ok(saga.as_ref().is_none_or(is_other).then(Changes::new))
    };
    duty.sweep_with(RETENTION / 7, unless_needed).await
}
