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

use super::{Changes, ItemChange, kinds};

/// That of an idempotency key. Marks are of the same kind, and are deleted with those.
pub(crate) const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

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
    /// Perhaps also in its own tables, or in an external system.
    #[default]
    Unknown,
    /// It cannot commit with its result.
    Outside,
}

/// What a step has left for its undo, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

    /// Returns why the undo must not save.
    pub(crate) const fn reason(self) -> &'static str {
        match self {
            Self::Unknown => IN_DOUBT,
            _ => NOTHING_TO_UNDO,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Role {
    /// With the key of its mark.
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
    /// Returns the mark that a commit of data needs. `has_result` is whether that commit may include the result.
    fn admit(&self, has_result: bool) -> Result<Option<ItemChange>> {
        match &self.role {
            Role::Step(..) if has_result && self.has_tried.load(Relaxed) => Ok(None),
            Role::Step(key, env) => {
                let mark = ItemChange::put(kinds::IDEMPOTENCY_KEY, key.clone(), Vec::new());
                Ok(Some(mark.due_at(env.timestamp_after(RETENTION))))
            }
            Role::Undo(aftermath) => {
                self.has_tried.store(true, Relaxed);
                Err(Error::new(ErrorKind::Invalid, "commit", aftermath.reason()))
            }
        }
    }
}

/// Runs a step or an undo. Also returns whether it [has tried](Watch::has_tried).
pub(crate) async fn watch<F: Future>(role: Role, work: F) -> (F::Output, bool) {
    let watch = Arc::new(Watch { role, has_tried: AtomicBool::new(false) });
    let output = CURRENT.scope(Arc::clone(&watch), work).await;
    (output, watch.has_tried.load(Relaxed))
}

/// Returns the role of the running handler, if it is a step or an undo that must not save.
pub(crate) fn current_role() -> Option<Role> {
    CURRENT.try_with(|watch| watch.role.clone()).ok()
}

/// Call it before a handler or a local step receives the changes that record its result. Fails in an undo that must not save.
pub(crate) fn before_result() -> Result<(), Aftermath> {
    let Ok(watch) = CURRENT.try_get() else { return Ok(()) };
    watch.has_tried.store(true, Relaxed);
    match watch.role {
        Role::Step(..) => Ok(()),
        Role::Undo(aftermath) => Err(aftermath),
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
