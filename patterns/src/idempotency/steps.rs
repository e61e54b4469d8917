//! Runs the steps and undos of sagas under the watch of [`step_saves`].

use futures_util::future::try_join_all;
use postrider_core::{Env, Result};
use serde::{Deserialize, Serialize};

use super::StepHandler;

use crate::{
    error::{EarlierRuns, ErrorClass, HandlerError, codes},
    message::{derived_id, headers},
    store::{
        Aftermath, Changes, ItemChange, Reach, Store, kinds,
        step_saves::{self, Role},
    },
};

/// How a step has ended without a success.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ending {
    /// The handler has stated that its last run has done nothing. Earlier ones were [orderly](EarlierRuns::Orderly).
    Rejected,
    /// The handler has refused the step, and is assumed to have written nothing of its own before that.
    Refused,
    RefusedAfterFailure,
    Failed,
}

impl Ending {
    /// Returns that of a step that has been refused with this error.
    pub(crate) fn of_refusal(error: &HandlerError) -> Self {
        if error.class() == ErrorClass::Rejected { Self::Rejected } else { Self::Refused }
    }

    pub(crate) const fn after(self, runs: EarlierRuns) -> Self {
        match (self, runs) {
            (Self::Rejected | Self::Refused, EarlierRuns::Failed) => Self::RefusedAfterFailure,
            _ => self,
        }
    }

    /// Returns the aftermath of a step that has saved nothing through Postrider.
    pub(crate) const fn without_saves(self, reach: Reach) -> Aftermath {
        match (self, reach) {
            (Self::Rejected | Self::Refused, _) | (_, Reach::Commits) => Aftermath::Unsaved,

            _ => Aftermath::Unknown,
        }
    }
}

impl Aftermath {
    /// Returns that of a step without a stored success. One of `handlers` has run it.
    pub(crate) async fn of_failure(
        store: &dyn Store,
        step_key: &str,
        handlers: &[StepHandler],
        ending: Ending,
    ) -> Result<Self> {
        let has =
            async |key: &str| Result::Ok(store.item(kinds::IDEMPOTENCY_KEY, key).await?.is_some());
        let mark = mark_key(step_key);
        Ok(if has(&mark).await? {
            Self::Done
        } else if has(&sends_key(&mark)).await? {
            // Another handler may have saved for it.
            Self::Unknown
        } else if ending == Ending::Rejected
            && !handlers.is_empty()
            && handlers.iter().all(|it| it.only_commits())
        {
            Self::Nothing
        } else {
            let reaches = try_join_all(handlers.iter().map(|it| it.reach(store))).await?;
            let reach = reaches.into_iter().reduce(|a, b| if a == b { a } else { Reach::Unknown });
            ending.without_saves(reach.unwrap_or_default())
        })
    }

    /// Runs the undo of the step. If that tries to save although it must not, its result is the [`refusal`](Self::refusal).
    pub(crate) async fn undo<T>(
        self,
        undo: impl Future<Output = Result<T, HandlerError>>,
    ) -> Result<T, HandlerError> {
        if self == Self::Done {
            return undo.await;
        }
        let (result, has_tried) = step_saves::watch(Role::Undo(self), undo).await;
        if has_tried { Err(self.refusal()) } else { result }
    }

    /// With the code [`NOTHING_TO_UNDO`](codes::NOTHING_TO_UNDO), the undo counts as done.
    pub(crate) fn refusal(self) -> HandlerError {
        let code =
            if self == Self::Unknown { codes::UNDO_IN_DOUBT } else { codes::NOTHING_TO_UNDO };
        HandlerError::rejected(code, self.reason())
    }
}

fn mark_key(step_key: &str) -> String {
    derived_id(["saves of a step", step_key].map(str::as_bytes)).to_string()
}

fn sends_key(mark_key: &str) -> String {
    derived_id(["sends of a step", mark_key].map(str::as_bytes)).to_string()
}

/// For the crate `postrider`: call it before a handler sends a command or a task outside a commit. The receiver could save on its behalf.
///
/// In a step, this records the send in `store`. In an undo that must not save, it returns a header that forbids the receiver to save.
///
/// # Errors
///
/// Those of the store.
pub async fn before_send(
    store: Option<&dyn Store>,
) -> Result<Option<(&'static str, &'static str)>> {
    match step_saves::current_role() {
        Some(Role::Step(mark_key, env)) => {
            let Some(store) = store else { return Ok(None) };
            let mark = ItemChange::put(kinds::IDEMPOTENCY_KEY, sends_key(&mark_key), Vec::new());
            let mark = mark.due_at(env.timestamp_after(step_saves::RETENTION));
            // Boxed, because this future is part of that of each send.
            Box::pin(store.commit(Changes::new().item(mark))).await.map(|()| None)
        }
        Some(Role::Undo(aftermath)) => Ok(aftermath.header().map(|it| (headers::UNDONE_STEP, it))),
        None => Ok(None),
    }
}

/// Runs one attempt of a step, and marks what it saves. Also returns whether it has prepared its result for a commit.
pub(crate) async fn run_step<T>(
    key: &str,
    env: &Env,
    step: impl Future<Output = Result<T, HandlerError>>,
) -> (Result<T, HandlerError>, bool) {
    let watched = step_saves::watch(Role::Step(mark_key(key), env.clone()), step);
    let ((outcome, has_prepared_result), repeats) = EarlierRuns::noted_in(watched).await;
    (outcome.map_err(|error| error.after(repeats)), has_prepared_result)
}

/// For the testkit: commits as the step of a saga would, and returns whether its undo would notice that.
///
/// # Errors
///
/// Those of the store.
pub async fn is_noticed_by_undo(store: &dyn Store, changes: Changes) -> Result<bool> {
    let env = Env::system();
    let key = env.new_id().to_string();
    step_saves::watch(Role::Step(mark_key(&key), env), store.commit(changes)).await.0?;
    Ok(Aftermath::of_failure(store, &key, &[], Ending::Failed).await? == Aftermath::Done)
}
