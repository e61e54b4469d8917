//! Lets the undo of a saga's step save data only if that step has.
//!
//! A step that commits its data with its result has saved exactly if that result is stored. Any other commit of data also writes a
//! *mark*, in the same transaction. Before it undoes a step without a result, the saga finds the [`Aftermath`], and passes it to the
//! undo. Both sides are watched through [`Changes::prepared`], so it does not matter how a handler has reached the store.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use postrider_core::{Env, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{Changes, ItemChange, Store, kinds};
use crate::{
    error::{HandlerError, codes},
    message::derived_id,
};

/// That of an idempotency key. Marks are of the same kind, and are deleted with those.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

const NOTHING_TO_UNDO: &str = "the step has saved nothing, so its undo saves nothing either";

const IN_DOUBT: &str = "the undo has saved nothing, because it is unknown whether its step has had an effect. Find that out";

tokio::task_local! {
    static CURRENT: Arc<Watch>;
}

/// For the crate `postrider`: where the handler of a step can have effects, as far as its arguments show.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::exhaustive_enums, reason = "it is hidden")]
pub enum Reach {
    /// Only in what it commits through Postrider.
    Commits,
    /// It may write its own tables without Postrider.
    #[default]
    Unknown,
    /// It cannot commit with its result. So its undo must find out by itself what there is to take back.
    Outside,
}

/// The [`Reach`] of one handler. Clones share what they learn.
#[derive(Debug, Clone, Default)]
pub(crate) struct HandlerReach {
    pub(crate) declared: Reach,
    commits_with_result: Arc<AtomicBool>,
}

impl HandlerReach {
    pub(crate) fn get(&self) -> Reach {
        if self.commits_with_result.load(Relaxed) { Reach::Commits } else { self.declared }
    }
}

/// What a step has left for its undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Aftermath {
    /// It needs no undo.
    Nothing,
    /// The undo runs for its effects outside the store, but saves nothing.
    Unsaved,
    /// The undo runs, and fails if it tries to save.
    Unknown,
    /// The undo runs.
    Done,
}

impl Aftermath {
    /// Returns that of a step whose handler has run, without a stored success. A handler refuses before it has other effects.
    pub(crate) async fn of_failure(
        store: &dyn Store,
        step_key: &str,
        reach: Reach,
        was_refused: bool,
    ) -> Result<Self> {
        let is_marked = store.item(kinds::IDEMPOTENCY_KEY, &mark_key(step_key)).await?.is_some();
        Ok(match reach {
            _ if is_marked => Self::Done,
            _ if was_refused => Self::Unsaved,
            Reach::Commits => Self::Unsaved,
            Reach::Unknown => Self::Unknown,
            Reach::Outside => Self::Done,
        })
    }

    /// Returns the header of an undo that must not save.
    pub(crate) const fn header(self) -> Option<&'static str> {
        match self {
            Self::Nothing | Self::Unsaved => Some("unsaved"),
            Self::Unknown => Some("unknown"),
            Self::Done => None,
        }
    }

    pub(crate) fn of_header(text: &str) -> Self {
        if text == "unsaved" { Self::Unsaved } else { Self::Unknown }
    }

    /// Runs the undo of the step. If that tries to save although it must not, its result is the [`refusal`](Self::refusal).
    pub(crate) async fn undo<T>(
        self,
        undo: impl Future<Output = Result<T, HandlerError>>,
    ) -> Result<T, HandlerError> {
        if self == Self::Done {
            return undo.await;
        }
        let watch = Watch::new(Role::Undo(self));
        let result = CURRENT.scope(Arc::clone(&watch), undo).await;
        if watch.has_tried.load(Relaxed) { Err(self.refusal()) } else { result }
    }

    /// With the code [`NOTHING_TO_UNDO`](codes::NOTHING_TO_UNDO), the undo counts as done.
    pub(crate) fn refusal(self) -> HandlerError {
        match self {
            Self::Unknown => HandlerError::rejected(codes::UNDO_IN_DOUBT, IN_DOUBT),
            _ => HandlerError::rejected(codes::NOTHING_TO_UNDO, NOTHING_TO_UNDO),
        }
    }
}

#[derive(Debug)]
enum Role {
    /// With its key.
    Step(String, Env),
    Undo(Aftermath),
}

#[derive(Debug)]
struct Watch {
    role: Role,
    /// For a step: whether it has prepared its result for a commit. For an undo: whether it has tried to save.
    has_tried: AtomicBool,
}

impl Watch {
    fn new(role: Role) -> Arc<Self> {
        Arc::new(Self { role, has_tried: AtomicBool::new(false) })
    }

    /// Returns the mark that a commit of data needs. `has_result` is whether that commit may include the result.
    fn admit(&self, has_result: bool) -> Result<Option<ItemChange>> {
        match &self.role {
            Role::Step(..) if has_result && self.has_tried.load(Relaxed) => Ok(None),
            Role::Step(key, env) => {
                let mark = ItemChange::put(kinds::IDEMPOTENCY_KEY, mark_key(key), Vec::new());
                Ok(Some(mark.due_at(env.timestamp_after(RETENTION))))
            }
            Role::Undo(aftermath) => {
                self.has_tried.store(true, Relaxed);
                let why = aftermath.refusal().message().to_owned();
                Err(Error::new(ErrorKind::Invalid, "commit", why))
            }
        }
    }
}

fn mark_key(step_key: &str) -> String {
    derived_id(["saves of a step", step_key].map(str::as_bytes)).to_string()
}

/// Runs one attempt of a step, and marks what it saves. `reach` learns whether the handler commits with its result.
pub(crate) async fn run_step<F: Future>(
    key: &str,
    env: &Env,
    reach: Option<&HandlerReach>,
    step: F,
) -> F::Output {
    let watch = Watch::new(Role::Step(key.to_owned(), env.clone()));
    let output = CURRENT.scope(Arc::clone(&watch), step).await;
    if let Some(reach) = reach.filter(|_| watch.has_tried.load(Relaxed)) {
        reach.commits_with_result.store(true, Relaxed);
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

/// Call it before a handler or a local step receives the changes that record its result.
pub(crate) fn before_result() -> Result<(), HandlerError> {
    let Ok(watch) = CURRENT.try_get() else { return Ok(()) };
    watch.has_tried.store(true, Relaxed);
    match watch.role {
        Role::Step(..) => Ok(()),
        Role::Undo(aftermath) => Err(aftermath.refusal()),
    }
}

/// Call it with the changes that join a transaction of the user, whose own statements count as data.
pub(crate) fn before_join(mut changes: Changes) -> Result<Changes> {
    if let Ok(watch) = CURRENT.try_get()
        && !has_data(&changes)
    {
        changes.items.extend(watch.admit(true)?);
    }
    Ok(changes)
}

/// Returns the changes with the mark that they need.
pub(super) fn before_commit(changes: &Changes) -> Result<Cow<'_, Changes>> {
    let Some(watch) = CURRENT.try_get().ok().filter(|_| has_data(changes)) else {
        return Ok(Cow::Borrowed(changes));
    };
    let results = [kinds::IDEMPOTENCY_KEY, kinds::TASK, kinds::STEP_RESULT];
    let has_result = changes.items.iter().any(|item| results.contains(&&*item.kind));
    Ok(match watch.admit(has_result)? {
        Some(mark) => Cow::Owned(changes.clone().item(mark)),
        None => Cow::Borrowed(changes),
    })
}

/// Whether they change entities, views or items of the program. Tasks, sagas and messages are effects outside.
fn has_data(changes: &Changes) -> bool {
    !changes.events.is_empty()
        || !changes.erased_streams.is_empty()
        || changes.items.iter().any(|item| !kinds::is_internal(&item.kind))
}
