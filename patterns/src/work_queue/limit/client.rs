//! Lists and drops parked tasks, for operators.

use std::{collections::HashSet, sync::Arc};

use chrono::{DateTime, Utc};
use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::{Error, ErrorKind, Result};
use serde::Serialize;

use super::{lines::suffix_of, parked::parked_envelope};
use crate::{
    store::{
        Backlog, Changes, Counting, Expected, Item, ItemChange, ItemQuery, Lane, Store,
        kinds::PARKED_TASK,
    },
    work_queue::Tasks,
};

const PAGE: usize = 200;
const CONCURRENT_COMMITS: usize = 64;

/// Lists and drops the tasks that wait in a store for a [`Limit`](super::Limit). It needs no broker. In a shell, use
/// `postrider parked`.
///
/// A queue is named by a [`Lane`]: its tenant, and its name without a prefix. All methods return the errors of the store.
///
/// If no worker with the store takes parked tasks, as after a rollback, Postrider reports a problem within two minutes.
/// `postrider status` needs the store to show this problem.
#[derive(Debug, Clone)]
pub struct ParkedTasks {
    store: Arc<dyn Store>,
}

/// A task that waits for a limit. Its fields are `None` if it cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ParkedTask {
    /// The ID of its message. Without one, a text that identifies the task in the store.
    pub id: String,
    /// The [type](crate::Task::TYPE) of the task.
    #[serde(rename = "type")]
    pub task_type: Option<String>,
    /// When it was submitted.
    pub submitted_at: Option<DateTime<Utc>>,
}

/// A page of [`ParkedTasks::list`].
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct ParkedPage {
    /// The tasks. Those of one key are together, in the order in which they will run.
    pub tasks: Vec<ParkedTask>,
    /// Where the next page begins. `None` on the last page.
    pub next: Option<String>,
}

impl ParkedTasks {
    /// Creates a client for the parked tasks of all tenants.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store) }
    }

    /// Returns the queues that have parked tasks, in the order of their tenants and names. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`ParkedTasks`].
    pub async fn queues(&self) -> Result<Vec<Backlog>> {
        self.count(Counting::Exact).await
    }

    /// As [`queues`](Self::queues), but a count above 1,000 may be too low.
    #[doc(hidden)]
    pub async fn queues_up_to_many(&self) -> Result<Vec<Backlog>> {
        self.count(Counting::UpToMany).await
    }

    async fn count(&self, counting: Counting) -> Result<Vec<Backlog>> {
        let mut queues = counting.backlog(&*self.store, PARKED_TASK).await?;
        queues.sort_by(|a, b| a.lane.cmp(&b.lane));
        Ok(queues)
    }

    /// Returns at most `max` tasks of a queue, from the start or `after` the [`next`](ParkedPage::next) of a page.
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `max` is 0. Otherwise see [`ParkedTasks`].
    pub async fn list(&self, queue: &Lane, after: Option<&str>, max: usize) -> Result<ParkedPage> {
        if max == 0 {
            return Err(Error::new(ErrorKind::Invalid, "list", "the maximum is 0; set at least 1"));
        }
        // No key contains NUL, and PostgreSQL refuses it.
        let mut cursor = Some(after.and_then(|it| it.split('\0').next()).unwrap_or("").to_owned());
        let mut items = Vec::new();
        while cursor.is_some() && items.len() <= max {
            items.extend(self.page(queue, &mut cursor).await?);
        }
        let next = (items.len() > max).then(|| items[max - 1].key.clone());
        Ok(ParkedPage { tasks: items.iter().take(max).map(describe).collect(), next })
    }

    /// Deletes the tasks with these [IDs](ParkedTask::id), and returns how many were still parked. A
    /// [stored](crate::SubmitOptions::stored) task ends as cancelled. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// See [`ParkedTasks`]. Some tasks may have been deleted.
    pub async fn remove(&self, queue: &Lane, ids: &[impl AsRef<str> + Sync]) -> Result<u64> {
        let ids: HashSet<_> = ids.iter().map(AsRef::as_ref).collect();
        self.remove_if(queue, |item| ids.contains(&*describe(item).id)).await
    }

    /// As [`remove`](Self::remove), for all tasks of the queue. A purge in the broker does not reach them.
    ///
    /// # Errors
    ///
    /// As [`remove`](Self::remove).
    pub async fn remove_all(&self, queue: &Lane) -> Result<u64> {
        self.remove_if(queue, |_| true).await
    }

    /// Returns the ID and the key in the store of each task of a queue.
    pub(crate) async fn ids_and_keys(&self, queue: &Lane) -> Result<Vec<(String, String)>> {
        let (mut cursor, mut found) = (Some(String::new()), Vec::new());
        while cursor.is_some() {
            let page = self.page(queue, &mut cursor).await?;
            found.extend(page.into_iter().map(|item| (describe(&item).id, item.key)));
        }
        Ok(found)
    }

    pub(crate) async fn remove_keys(&self, queue: &Lane, keys: &[String]) -> Result<u64> {
        let keys: HashSet<_> = keys.iter().collect();
        self.remove_if(queue, |item| keys.contains(&item.key)).await
    }

    async fn remove_if(
        &self,
        queue: &Lane,
        is_meant: impl Fn(&Item) -> bool + Sync,
    ) -> Result<u64> {
        let (tasks, mut cursor, mut removed) = (Tasks::new(&self.store), Some(String::new()), 0);
        while cursor.is_some() {
            let mut page = self.page(queue, &mut cursor).await?;
            page.retain(&is_meant);
            let deletions = stream::iter(page).map(|item| self.delete(&tasks, item));
            let deleted: Vec<_> =
                deletions.buffer_unordered(CONCURRENT_COMMITS).try_collect().await?;
            removed += deleted.into_iter().map(u64::from).sum::<u64>();
        }
        Ok(removed)
    }

    /// Returns false if a worker has taken the task.
    async fn delete(&self, tasks: &Tasks, item: Item) -> Result<bool> {
        let unchanged = Expected::Version(item.version);
        loop {
            let record = match parked_envelope(&item) {
                Ok(envelope) => tasks.dropping(&envelope.message).await?,
                Err(_) => Changes::new(),
            };
            let deletion = ItemChange::delete(PARKED_TASK, &*item.key).expect(unchanged);
            match self.store.commit(record.item(deletion)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed.map(|()| true),
            }
            if self.store.item(PARKED_TASK, &item.key).await?.as_ref() != Some(&item) {
                return Ok(false);
            }
        }
    }

    /// Reads on from `cursor`, which is `None` at the end. The page can be empty before that.
    async fn page(&self, queue: &Lane, cursor: &mut Option<String>) -> Result<Vec<Item>> {
        let mut query =
            ItemQuery::new(PARKED_TASK, PAGE).with_after(cursor.take().unwrap_or_default());
        query.max_bytes = crate::store::PAGE_BYTES;
        let (page, suffix) = (self.store.items(&query).await?, suffix_of(&queue.name));
        let mut own = Vec::new();
        for tasks in page.chunk_by(|a, b| line_of(a) == line_of(b)) {
            let line = line_of(&tasks[0]);
            let is_own =
                if line.ends_with(&suffix) { self.is_in(queue, tasks).await? } else { Some(false) };
            if is_own == Some(true) {
                own.extend_from_slice(tasks);
            }
            let last = match is_own {
                // `0` follows `/`, so that skips the rest of the line.
                Some(false) => format!("{line}0"),
                _ => tasks[tasks.len() - 1].key.clone(),
            };
            *cursor = query.is_full(&page).then_some(last);
        }
        Ok(own)
    }

    /// All tasks of a line have one lane. Returns `None` if workers have taken all of these meanwhile.
    async fn is_in(&self, queue: &Lane, tasks: &[Item]) -> Result<Option<bool>> {
        for task in tasks.iter().rev() {
            let lane = self.store.lane(PARKED_TASK, &task.key).await?;
            if lane != Lane::default() {
                return Ok(Some(lane == *queue));
            }
        }
        Ok(None)
    }
}

fn line_of(item: &Item) -> &str {
    item.key.rsplit_once('/').map_or(&item.key, |(line, _)| line)
}

fn describe(item: &Item) -> ParkedTask {
    let message = parked_envelope(item).ok().map(|envelope| envelope.message);
    let message = message.as_ref();
    ParkedTask {
        id: message.and_then(|it| it.message_id.as_deref()).unwrap_or(&item.key).to_owned(),
        task_type: message.and_then(|it| it.message_type.as_deref()).map(str::to_owned),
        submitted_at: message.and_then(|it| it.timestamp),
    }
}
