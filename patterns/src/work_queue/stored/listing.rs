//! Lists and counts stored tasks.
//!
//! An index of all tasks by status and time would slow each of them. So queued and done tasks are found by indexes that the
//! store has anyway, and only the other statuses have their own.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};

use super::{
    StoredStatus::{self, Cancelled, Done, Duplicate, Failed, Queued, Retrying, Running},
    TaskPage, TaskQuery, Tasks,
    record::Record,
    records::Versioned,
    waiting::latest_deletion,
};
use crate::store::{
    Finder, ItemSearch, MANY, Position, Selection, Store, kinds::TASK, read_cursor, write_cursor,
};

/// The number of records that one call of `list` reads at most.
const MAX_SCANNED: usize = 10_000;

/// Those with an index of their own.
const INDEXED: &[StoredStatus] = &[Running, Retrying, Failed, Cancelled, Duplicate];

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

/// Records in the order of one index.
struct Source {
    finder: Finder,
    /// The recorded statuses that it contributes. Its pages can have others.
    statuses: &'static [StoredStatus],
    /// Read, but not yet taken. A record is `None` if it is not wanted.
    waiting: VecDeque<(Position, Option<Record>)>,
    /// The position of the last taken record.
    after: Option<Position>,
    /// How many more it may take in this call.
    budget: usize,
}

impl Source {
    fn new(finder: Finder, statuses: &'static [StoredStatus], after: Option<Position>) -> Self {
        Self { finder, statuses, waiting: VecDeque::new(), after, budget: MAX_SCANNED }
    }

    async fn fill(&mut self, store: &dyn Store) -> Result<()> {
        if self.waiting.is_empty() {
            for (position, item) in self.finder.next(store).await? {
                let record = Versioned::decode(&item).ok().map(|it| it.record);
                let record = record.filter(|it| self.statuses.contains(&it.status));
                self.waiting.push_back((position, record));
            }
        }
        Ok(())
    }

    /// Skips unwanted records. Returns the latest change among those that wait, or `None` if it has no more for this call.
    async fn latest(&mut self, store: &dyn Store) -> Result<Option<DateTime<Utc>>> {
        while self.budget > 0 {
            self.fill(store).await?;
            match self.waiting.front() {
                Some((_, None)) => drop(self.take()),
                // Not that of the first, which may be old and would hold up the others.
                _ => {
                    return Ok(self
                        .waiting
                        .iter()
                        .flat_map(|it| &it.1)
                        .map(|it| it.updated_at)
                        .max());
                }
            }
        }
        Ok(None)
    }

    fn take(&mut self) -> Option<(String, Record)> {
        let (position, record) = self.waiting.pop_front()?;
        self.budget -= 1;
        Some((self.after.insert(position).key.clone(), record?))
    }
}

/// Returns the recorded statuses of the tasks that are listed with a status. A running task can have lost its worker.
fn recorded(status: Option<StoredStatus>) -> Vec<StoredStatus> {
    match status {
        None => StoredStatus::ALL.to_vec(),
        Some(status @ (Queued | Cancelled)) => vec![status, Running],
        Some(status) => vec![status],
    }
}

fn letters(status: StoredStatus) -> &'static [u8] {
    &status.as_str().as_bytes()[..4]
}

fn by_id(query: &TaskQuery) -> Source {
    // No key contains NUL, and PostgreSQL refuses it.
    let key =
        query.after.as_ref().and_then(|id| id.as_str().split('\0').next()).unwrap_or_default();
    let after = (!key.is_empty()).then(|| Position { key: key.to_owned(), ..Position::default() });
    let selection = |status| match status {
        Queued => (TASK, Selection::Open { is_descending: false }),
        status => (TASK, Selection::Status(letters(status))),
    };
    let finder = match query.status {
        None | Some(Done) => Finder::all(TASK, key),
        status => {
            let selections = recorded(status).into_iter().map(selection);
            Finder::new(selections, after.as_ref(), query.max.saturating_add(1))
        }
    };
    Source::new(finder, StoredStatus::ALL, after)
}

/// Later due times are those of waiting tasks.
fn last_done(now: DateTime<Utc>) -> Position {
    Position { due: Some(latest_deletion(now)), ..Position::default() }
}

const DONE: Selection = Selection::Due { owner: None, is_descending: true };
const QUEUED: Selection = Selection::Open { is_descending: true };

fn newest_first(query: &TaskQuery, now: DateTime<Utc>) -> Result<Vec<Source>> {
    let [indexed, queued, done] = read_cursor(query.after.as_ref().map_or("", |it| it.as_str()))?;
    let wanted = recorded(query.status);
    let budget = if query.status.is_some() { MAX_SCANNED } else { MAX_SCANNED / 3 };
    let source = |statuses: &'static [StoredStatus], after: Option<Position>| {
        let selection = |status: &StoredStatus| match status {
            Queued => (TASK, QUEUED),
            Done => (TASK, DONE),
            status => (TASK, Selection::Newest(letters(*status))),
        };
        let selections = statuses.iter().filter(|it| wanted.contains(it)).map(selection);
        let finder = Finder::new(selections, after.as_ref(), query.max.saturating_add(1));
        Source { budget, ..Source::new(finder, statuses, after) }
    };
    let done = done.unwrap_or_else(|| last_done(now));
    Ok(vec![source(INDEXED, indexed), source(&[Queued], queued), source(&[Done], Some(done))])
}

impl Tasks {
    /// Returns tasks in the order of their IDs, which is that of their submission unless a schedule, a saga or a caller has
    /// chosen them. A query can also ask for the [newest first](TaskQuery::newest_first). Cancellation safe.
    ///
    /// A call reads about 10,000 tasks at most, so a page can be short or empty although it has a [next](TaskPage::next) one.
    /// With a status other than `Done`, it reads no done tasks. Tasks that only a later release can read are left out.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the maximum of the query is 0 or its `after` is of the other order, and the errors of the store.
    pub async fn list(&self, query: &TaskQuery) -> Result<TaskPage> {
        if query.max == 0 {
            return Err(Error::new(ErrorKind::Invalid, "list", "the maximum is 0; set at least 1"));
        }
        let store = &*self.records().store;
        let mut sources = match query.newest_first {
            true => newest_first(query, self.records().now())?,
            false => vec![by_id(query)],
        };
        let mut page = TaskPage::default();
        let mut presences = BTreeMap::new();
        let mut tenants = BTreeMap::new();
        while page.tasks.len() < query.max {
            let Some((id, record)) = take_latest(store, &mut sources).await? else { break };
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
        let mut has_more = false;
        for source in &mut sources {
            if source.budget > 0 {
                source.fill(store).await?;
            }
            has_more |= !source.waiting.is_empty() || !source.finder.has_ended();
        }
        let positions: Vec<_> = sources.into_iter().map(|source| source.after).collect();
        page.next = match &positions[..] {
            _ if !has_more => None,
            [only] => only.as_ref().map(|it| it.key.clone().into()),
            all => Some(write_cursor(all).into()),
        };
        Ok(page)
    }

    /// Counts the tasks of all tenants by status, among about the first 1,000 of each. Returns `None` if the store has no indexes.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    #[doc(hidden)]
    pub async fn counts(&self) -> Result<Option<Vec<TaskCount>>> {
        let max = MANY as usize + 1;
        let mut counts = Vec::new();
        for &status in StoredStatus::ALL {
            let (selection, after) = match status {
                Queued => (QUEUED, None),
                Done => (DONE, Some(last_done(self.records().now()))),
                _ => (Selection::Status(letters(status)), None),
            };
            let mut search = ItemSearch {
                after,
                is_for_counting: true,
                ..ItemSearch::new(TASK, selection, max)
            };
            let mut count = TaskCount { status, found: 0, is_complete: false };
            // Queued and done tasks share their indexes with others.
            for _ in 0..MAX_SCANNED / max {
                let Some(items) = self.records().store.search(&search).await? else {
                    return Ok(None);
                };
                let found =
                    items.iter().filter(|it| ItemSearch::status(TASK, &it.data) == letters(status));
                count.found += found.count() as u64;
                count.is_complete = items.len() < max;
                if count.is_complete || count.found > MANY {
                    break;
                }
                search.after = items.last().map(|last| search.position(last));
            }
            counts.push(count);
        }
        // As in a list, a task whose worker has vanished is queued.
        if let [queued, running, ..] = &mut counts[..]
            && running.is_complete
            && running.found > 0
        {
            let listed =
                self.list(&TaskQuery::default().with_status(Running).with_max(max)).await?;
            let recorded = std::mem::replace(&mut running.found, listed.tasks.len() as u64);
            queued.found += recorded.saturating_sub(running.found);
        }
        Ok(Some(counts))
    }
}

/// Takes the next record from the source with the latest change.
async fn take_latest(
    store: &dyn Store,
    sources: &mut [Source],
) -> Result<Option<(String, Record)>> {
    let mut latest: Option<(DateTime<Utc>, &mut Source)> = None;
    for source in sources {
        if let Some(time) = source.latest(store).await?
            && latest.as_ref().is_none_or(|(other, _)| time > *other)
        {
            latest = Some((time, source));
        }
    }
    Ok(latest.and_then(|(_, source)| source.take()))
}
