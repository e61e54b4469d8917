//! The unfinished tasks of a queue that have overdue messages, and the places in the store where those may be.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Result};
use uuid::Uuid;

use super::{
    StoredStatus,
    dispatch::Messages,
    presence::Presence,
    record::Record,
    records::{Records, Versioned},
    waiting,
};
use crate::{
    consumer::RetryPolicy,
    store::{
        Changes, Expected, IndexKey, Indexed, Item, ItemChange, ItemQuery, OutboxQuery, PAGE_BYTES,
        Position, Range, Reporter, Scan, TaskPlace, Tenant, decode, is_ahead,
        kinds::{TASK, TASK_DISPATCH},
        task_places,
    },
    work_queue::limit::parked_envelope,
};

/// A message may need this long to reach a worker, and to be recorded as running.
const GRACE: Duration = Duration::from_secs(10);

/// Longer than the usual time between two searches.
const REPORT_TIME: Duration = Duration::from_secs(45);

/// Bounds the memory. The next search goes on after the last one.
const MAX_SUSPECTS: usize = 100_000;

/// Items can contain messages.
const PAGE: usize = 200;
const FIRST_PAGE: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// The version of each record, by its ID.
    pub(super) versions: BTreeMap<String, u64>,
    /// When the first of the other tasks can become one.
    pub(super) next: Option<DateTime<Utc>>,
}

impl Suspects {
    /// Reads the watched tasks of a queue, up to the first that is still in a long wait. If there are too many suspects, it leaves
    /// the position of the next search in `rest`.
    pub(super) async fn find(
        records: &Records,
        watched: &Range,
        rest: &mut Option<Position>,
    ) -> Result<Self> {
        let mut found = Self::default();
        let mut presences = BTreeMap::new();
        // Usually, the first waiting task shows that none is overdue.
        let mut search = watched.search(FIRST_PAGE);
        search.after = rest.take();
        while found.versions.len() < MAX_SUSPECTS {
            let page = records.store.search(&search).await?;
            let last_waits = page.last().is_some_and(|last| waits_until(last) > records.now());
            let has_more = search.advance(&page) && !last_waits;
            search.max = PAGE;
            found.add(records, page, &mut presences).await?;
            if !has_more {
                return Ok(found);
            }
        }
        *rest = search.after;
        Ok(found)
    }

    async fn add(
        &mut self,
        records: &Records,
        page: Vec<Indexed>,
        presences: &mut BTreeMap<Uuid, Presence>,
    ) -> Result<()> {
        for task in page {
            let Versioned { record, version } = match Versioned::decode(&task.item) {
                Ok(readable) => readable,
                Err(error) => {
                    let reporter = Reporter::new(&records.store, "a stored task is not watched");
                    reporter.about(TASK).unreadable(&task.item.key, REPORT_TIME, &error);
                    continue;
                }
            };
            let now = records.now();
            let overdue_at = match overdue_at(&record, now) {
                _ if is_running(records, &record, presences).await? => now + GRACE,
                time => time.max(waits_until(&task)),
            };
            if overdue_at <= now {
                self.versions.insert(task.item.key, version);
            } else {
                self.next = Some(self.next.map_or(overdue_at, |next| next.min(overdue_at)));
            }
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// Removes the tasks whose messages are in the store. The places are read in the order in which a message passes them.
    /// With `marks_parked`, the parked ones [wait](waiting::while_parked) outside of later searches.
    pub(super) async fn clear_stored(
        &mut self,
        records: &Records,
        tenant: &Tenant,
        marks_parked: bool,
    ) -> Result<()> {
        let mut outbox = OutboxQuery::new([tenant.clone()], PAGE);
        outbox.max_bytes = PAGE_BYTES;
        while !self.is_empty() {
            let page = records.store.outbox(&outbox).await?;
            for queued in &page {
                self.versions.remove(&queued.message.key);
            }
            let Some(last) = page.last().filter(|_| outbox.is_full(&page)) else { break };
            outbox.after = last.message.id;
        }
        for (place, kind) in task_places() {
            let mut pages = Scan::of(ItemQuery::new(kind, 0));
            while !self.is_empty()
                && let Some(page) = pages.next(&*records.store).await?
            {
                let mut cleared = Vec::new();
                for item in &page {
                    for envelope in envelopes(records, place, item).await? {
                        let id = envelope.message.message_id.as_deref().unwrap_or("");
                        cleared.extend(self.versions.remove_entry(id));
                    }
                }
                if place == TaskPlace::Parked && marks_parked {
                    waiting::while_parked(&*records.store, cleared, records.now()).await?;
                }
            }
        }
        Ok(())
    }
}

fn waits_until(task: &Indexed) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(IndexKey::last_millis(&task.index_key)).unwrap_or_default()
}

fn overdue_at(record: &Record, now: DateTime<Utc>) -> DateTime<Utc> {
    let expected = record.expected_at.unwrap_or(record.updated_at);
    // If a wrong clock has written the record, it is unknown how much of a delay is left.
    if is_ahead(record.updated_at, now) && expected <= record.updated_at + GRACE {
        return now;
    }
    if record.expected_at.is_none() && record.status == StoredStatus::Retrying {
        return expected + RetryPolicy::default().max_delay + GRACE;
    }
    expected + GRACE
}

async fn is_running(
    records: &Records,
    record: &Record,
    presences: &mut BTreeMap<Uuid, Presence>,
) -> Result<bool> {
    let Some(holder) = record.holder.filter(|_| record.status == StoredStatus::Running) else {
        return Ok(false);
    };
    let presence = match presences.entry(holder.worker) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => new.insert(Presence::read(records, holder.worker).await?),
    };
    Ok(presence.may_run(holder, record.updated_at, records.now()))
}

/// Returns the readable messages of an item.
async fn envelopes(records: &Records, place: TaskPlace, item: &Item) -> Result<Vec<Envelope>> {
    let envelope = match place {
        TaskPlace::Dispatch => return dispatched_envelopes(records, item).await,
        TaskPlace::Parked | TaskPlace::Resumed => parked_envelope(item),
        TaskPlace::Merge => super::merger::unmerged_envelope(item),
        TaskPlace::Line => super::lined_envelope(item),
    };
    Ok(envelope.into_iter().collect())
}

async fn dispatched_envelopes(records: &Records, item: &Item) -> Result<Vec<Envelope>> {
    let Ok(messages) = decode::<Messages>(&item.data) else { return Ok(Vec::new()) };
    let now = records.now();
    // A clock that was ahead has set its due time, so no process would publish it until then.
    if item.owner.is_none() && item.due > Some(now) && is_ahead(messages.time, now) {
        let put = ItemChange::put(TASK_DISPATCH, &*item.key, item.data.clone()).due_at(now);
        records
            .store
            .commit(Changes::new().item(put.expect(Expected::Version(item.version))))
            .await?;
    }
    Ok(messages.decode_envelopes().unwrap_or_default())
}
