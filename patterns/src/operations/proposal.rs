//! The rule for destructive actions, for the command line and the console. It is not a stable API.
//!
//! An action that discards, drops, replaces, cancels or rebuilds shows what it affects, needs a confirmation, and then affects
//! only that. So a tool first fixes the target in a [`Proposal`], and asks about that. The action then gets its target from the
//! proposal, and never selects again.

use postrider_core::Result;

use crate::{store::Lane, work_queue::ParkedTasks};

/// The IDs that a question lists.
const EXAMPLES: usize = 10;

/// The fixed target of an action, and what an operator must see of it.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[must_use = "show it, and ask for a confirmation"]
pub struct Proposal<T> {
    /// The number of affected things.
    pub count: u64,
    /// The IDs of the first ten.
    pub examples: Vec<String>,
    /// Effects that the operator may not mean, as clauses without a full stop.
    pub warnings: Vec<String>,
    target: T,
}

impl Proposal<()> {
    /// Counts what has these IDs.
    pub fn listing(ids: impl IntoIterator<Item: ToString>) -> Self {
        let mut ids = ids.into_iter();
        let examples: Vec<_> = ids.by_ref().take(EXAMPLES).map(|id| id.to_string()).collect();
        let count = (examples.len() + ids.count()) as u64;
        Self { count, examples, warnings: Vec::new(), target: () }
    }

    /// Adds the target. It must not grow afterwards, as a query would.
    pub fn of<T>(self, target: T) -> Proposal<T> {
        let Self { count, examples, warnings, target: () } = self;
        Proposal { count, examples, warnings, target }
    }
}

impl<T> Proposal<T> {
    /// Adds [`warnings`](Self::warnings).
    pub fn with_warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Returns the target. Call it only after the operator has agreed.
    pub fn confirmed(self) -> T {
        self.target
    }
}

impl Proposal<ParkedSelection> {
    /// Fixes the parked tasks of a queue that have these IDs, or else all of them. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn parked(tasks: &ParkedTasks, queue: &Lane, ids: Option<&[String]>) -> Result<Self> {
        let mut found = tasks.ids_and_keys(queue).await?;
        found.retain(|(id, _)| ids.is_none_or(|ids| ids.contains(id)));
        let (ids, keys): (Vec<_>, _) = found.into_iter().unzip();
        let selection = ParkedSelection { tasks: tasks.clone(), queue: queue.clone(), keys };
        Ok(Proposal::listing(ids).of(selection))
    }
}

/// The tasks that were parked in a queue at one time.
#[derive(Debug, Clone)]
pub struct ParkedSelection {
    tasks: ParkedTasks,
    queue: Lane,
    /// A later task can have the same ID, but not the same key.
    keys: Vec<String>,
}

impl ParkedSelection {
    /// As [`ParkedTasks::remove`]. Tasks that were parked since stay.
    ///
    /// # Errors
    ///
    /// As [`ParkedTasks::remove`].
    pub async fn remove(&self) -> Result<u64> {
        self.tasks.remove_keys(&self.queue, &self.keys).await
    }
}
