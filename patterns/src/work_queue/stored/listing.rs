//! Lists and counts stored tasks.

use std::collections::{BTreeMap, btree_map::Entry};

use postrider_core::{Error, ErrorKind, Result};

use super::{
    StoredStatus, TaskPage, TaskQuery, Tasks,
    indexes::{BY_TIME, State},
    list_plan,
    records::Versioned,
};
use crate::store::{IndexKey, MANY};

/// The number of records that one call of `list` reads at most.
const MAX_SCANNED: usize = 10_000;

/// The number of tasks with a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskCount {
    /// The status.
    pub status: StoredStatus,
    /// How many were found.
    pub found: u64,
    /// Whether there are no others.
    pub is_complete: bool,
}

impl Tasks {
    /// Returns tasks in the order of their IDs, which is that of their submission unless a schedule, a saga or a caller has
    /// chosen them. A query can also ask for the [newest first](TaskQuery::newest_first). Cancellation safe.
    ///
    /// A call reads about 10,000 tasks at most, so a page can be short or empty although it has a [next](TaskPage::next) one.
    /// Indexes serve the status, the tag, the type, the queue and the time of the last change. In the order of IDs, they also serve
    /// the time of the next run. The other conditions filter what those select. Tasks that only a later release can read are left out.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the maximum of the query is 0 or its `after` is of the other order, and the errors of the store.
    pub async fn list(&self, query: &TaskQuery) -> Result<TaskPage> {
        if query.max == 0 {
            return Err(Error::new(ErrorKind::Invalid, "list", "the maximum is 0; set at least 1"));
        }
        let store = &*self.records().store;
        let mut finder = list_plan::finder(store, query).await?;
        let mut page = TaskPage::default();
        let mut presences = BTreeMap::new();
        let mut tenants = BTreeMap::new();
        for _ in 0..MAX_SCANNED {
            if page.tasks.len() == query.max {
                break;
            }
            let Some(entry) = finder.next(store).await? else { break };
            let Ok(Versioned { record, .. }) = Versioned::decode(&entry.item) else { continue };
            let id = entry.item.key;
            let is_visible = match tenants.entry(record.tenant.clone()) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => *new.insert(self.sees(&record.tenant).await?),
            };
            if is_visible && query.queue.as_ref().is_none_or(|queue| *queue == record.queue) {
                let task = self.describe(id.into(), record, &mut presences).await?;
                let is_wanted = query.selects(&task);
                page.tasks.extend(is_wanted.then_some(task));
            }
        }
        page.next = finder.has_more(store).await?.then(|| finder.cursor().into());
        Ok(page)
    }

    /// Counts the tasks of all tenants by status, among about the first 1,000 of each.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    #[doc(hidden)]
    pub async fn counts(&self) -> Result<Vec<TaskCount>> {
        let max = MANY as usize + 1;
        let mut counts = Vec::new();
        for &status in StoredStatus::ALL {
            let mut found = 0;
            for state in State::of_status(status) {
                let range = state.range(BY_TIME, IndexKey::new());
                found += range.count(&*self.records().store, max).await?;
            }
            let found = found.min(max as u64);
            counts.push(TaskCount { status, found, is_complete: found <= MANY });
        }
        // As in a list, a task whose worker has vanished is queued.
        if let [queued, running, ..] = &mut counts[..]
            && running.is_complete
            && running.found > 0
        {
            let listed = self
                .list(&TaskQuery::default().with_status(StoredStatus::Running).with_max(max))
                .await?;
            let recorded = std::mem::replace(&mut running.found, listed.tasks.len() as u64);
            queued.found += recorded.saturating_sub(running.found);
        }
        Ok(counts)
    }
}
