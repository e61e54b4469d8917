//! Runs the steps and undos of sagas under the watch of [`step_saves`].

use postrider_core::{Env, Result};

use crate::{
    error::{HandlerError, codes},
    message::{derived_id, headers},
    store::{
        Aftermath, Changes, HandlerReach, ItemChange, Reach, Store, kinds,
        step_saves::{self, Role},
    },
};

impl Aftermath {
    /// Returns that of a step whose handler has run, without a stored success. A handler refuses before it has other effects.
    pub(crate) async fn of_failure(
        store: &dyn Store,
        step_key: &str,
        reach: Reach,
        was_refused: bool,
    ) -> Result<Self> {
        let is_marked = store.item(kinds::IDEMPOTENCY_KEY, &mark_key(step_key)).await?.is_some();
        let sends = sends_key(&mark_key(step_key));
        Ok(match reach {
            _ if is_marked => Self::Done,
            // Another handler may have saved for it.
            _ if store.item(kinds::IDEMPOTENCY_KEY, &sends).await?.is_some() => Self::Unknown,
            _ if was_refused => Self::Unsaved,
            Reach::Commits => Self::Unsaved,
            Reach::Unknown => Self::Unknown,
            Reach::Outside => Self::Done,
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

/// For the crate `postrider`: call it before a handler sends a command or a task outside a commit, whose handler could save for it.
///
/// In a step, it records that in `store`. In an undo that must not save, it returns the header that binds the other handler too.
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

/// Runs one attempt of a step, and marks what it saves. `reach` learns whether the handler commits with its result.
pub(crate) async fn run_step<F: Future>(
    key: &str,
    env: &Env,
    reach: Option<&HandlerReach>,
    step: F,
) -> F::Output {
    let (output, has_result) =
        step_saves::watch(Role::Step(mark_key(key), env.clone()), step).await;
    if let Some(reach) = reach.filter(|_| has_result) {
        reach.note_commit_with_result();
    }
    output
}

/// For the testkit: commits as the step of a saga would, and returns whether its undo would notice that.
///
/// # Errors
///
/// Those of the store.
pub async fn is_noticed_by_undo(store: &dyn Store, changes: Changes) -> Result<bool> {
    let env = Env::system();
    let key = env.new_id().to_string();
    run_step(&key, &env, None, store.commit(changes)).await?;
    Ok(Aftermath::of_failure(store, &key, Reach::Commits, false).await? == Aftermath::Done)
}
