//! Checks the keys of committed tasks with `unique_until_started` or `debounce`.
//!
//! That must follow the commit. Before it, an earlier task could start without seeing the changes, and concurrent
//! submissions would make the user's transactions conflict. So a commit stores the record and an item. Any relay then takes the
//! items of each key in order, each in one commit that only one of them can make.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Envelope, Error, ErrorKind, Result, Transport};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    StoredStatus, SubmissionKey, Tasks, dispatch::Submission, record::Record, records::Versioned,
    urgency::Source,
};
use crate::{
    io::from_outbox,
    store::{
        Changes, Duty, Expected, Item, ItemChange, ItemQuery, Lane, Next, Scan, Store, Tenant,
        decode, decode_envelope, encode, encode_envelope, kinds::TASK_MERGE,
    },
    work_queue::options::Merge,
};

const PAGE: usize = 100;

/// The pause after a round without tasks, relative to its time, and at most. Without it, each commit of a message or an event
/// would cost a read.
const REST_FACTOR: u32 = 200;
const MAX_REST: Duration = Duration::from_millis(50);

/// How long a debounced task waits for the keeper of its queue. Without that, a worker publishes it a little later.
const KEEPER_TIME: Duration = Duration::from_secs(1);

/// The stored form.
#[derive(Debug, Serialize, Deserialize)]
struct Unmerged {
    /// As the outbox would have it.
    envelope: Bytes,
    merge: Merge,
    first_name: Option<String>,
}

/// Pauses after a round that has found nothing to do.
pub(super) async fn rest_after(began: Instant) {
    let rest = (began.elapsed() * REST_FACTOR).min(MAX_REST);
    if !rest.is_zero() {
        sleep(rest).await;
    }
}

/// Returns the changes that store a task until its key is checked.
pub(in crate::work_queue) fn postpone(
    task: &Envelope,
    (merge, first_name): (&Merge, Option<&str>),
    tenant: &Tenant,
    clock: &Env,
) -> Result<Changes> {
    let mut record = match merge {
        Merge::Debounce { times, .. } => times.record(task, tenant)?,
        _ => Submission(&from_outbox(task.clone(), clock)).record(tenant)?,
    };
    // Until it is merged, it has no message, so the search for lost tasks must not find it.
    record.owner = None;
    let name = SubmissionKey::name(tenant, task, merge, first_name);
    let (envelope, first_name) = (encode_envelope(task)?.into(), first_name.map(str::to_owned));
    let key = format!("{name}/{:020}/{}", clock.timestamp().timestamp_micros(), clock.new_id());
    let item = ItemChange::put(
        TASK_MERGE,
        key,
        encode(&Unmerged { envelope, merge: merge.clone(), first_name })?,
    );
    // The due time only notifies the subscribers of the store.
    Ok(Changes::new()
        .item(record)
        .item(item.due_at(DateTime::UNIX_EPOCH).in_lane(Lane::new(tenant.clone(), ""))))
}

pub(crate) fn unmerged_envelope(item: &Item) -> Result<Envelope> {
    decode_envelope(&decode::<Unmerged>(&item.data)?.envelope)
}

/// Returns when the oldest task that waits for its check was submitted, if it is of one of these tenants. Looks at one page.
pub(crate) async fn oldest_unmerged(
    store: &dyn Store,
    tenants: &[Tenant],
) -> Result<Option<DateTime<Utc>>> {
    let page =
        Scan::new(ItemQuery::new(TASK_MERGE, PAGE), PAGE).next(store).await?.unwrap_or_default();
    let times = page
        .iter()
        .filter_map(|it| Some((it.key.split('/').nth(1)?.parse::<i64>().ok()?, &it.key)));
    let Some((micros, key)) = times.min() else { return Ok(None) };
    let is_wanted = tenants.contains(&store.lane(TASK_MERGE, key).await?.tenant);
    Ok(DateTime::from_timestamp_micros(micros).filter(|_| is_wanted))
}

/// Merges the tasks of one tenant.
pub(crate) struct Merger {
    transport: Arc<dyn Transport>,
    tasks: Tasks,
    tenant: Tenant,
}

impl Merger {
    pub(crate) fn new(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Self {
        Self::of(transport, Tasks::new(store).on(transport))
    }

    pub(in crate::work_queue) fn of(transport: &Arc<dyn Transport>, tasks: Tasks) -> Self {
        Self { transport: Arc::clone(transport), tasks, tenant: Tenant::of(transport) }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        let duty = Duty::new(&self.tasks.records().store, TASK_MERGE).prompt();
        let round = || async { self.round().await.map(|()| Next::Idle) };
        duty.run(&CancellationToken::new(), round).await;
    }

    /// Merges all tasks that were committed before the call.
    pub(crate) async fn round(&self) -> Result<()> {
        let (store, mut query, mut result) =
            (&self.tasks.records().store, ItemQuery::new(TASK_MERGE, 1), Ok(()));
        let began = self.transport.env().now();
        if !store.backlog(TASK_MERGE).await?.iter().any(|it| it.lane.tenant == self.tenant) {
            rest_after(began).await;
            return Ok(());
        }
        while let Some(item) = store.items(&query).await?.pop() {
            let name = item.key.split('/').next().unwrap_or_default();
            if let Some(error) = self.merge_key(name).await? {
                result = Err(error);
            }
            // `0` is the character after `/`.
            query.after = format!("{name}0");
        }
        result
    }

    /// Merges the tasks with this [name](SubmissionKey::name) of a key that were committed before the call.
    ///
    /// Returns the error of an item that can never be merged. That does not stop the others, and stays visible in the status of the outbox.
    pub(in crate::work_queue) async fn merge_key(&self, name: &str) -> Result<Option<Error>> {
        let store = &self.tasks.records().store;
        let mut pages = Scan::of(ItemQuery::new(TASK_MERGE, 0).with_prefix(format!("{name}/")));
        let mut invalid = None;
        let newest = format!("{name}/{:020}", self.tasks.records().now().timestamp_micros() + 1);
        while let Some(page) = pages.next(&**store).await? {
            for item in &page {
                match Box::pin(self.merge(item)).await {
                    Err(error) if error.kind() == ErrorKind::Invalid => {
                        invalid = Some(error.with_context("item", item.key.clone()));
                    }
                    merged => merged?,
                }
            }
            // Steady commits to one key must not hold up the others.
            if page.last().is_some_and(|last| last.key >= newest) {
                break;
            }
        }
        Ok(invalid)
    }

    async fn merge(&self, item: &Item) -> Result<()> {
        let store = &self.tasks.records().store;
        // A deleted item has no lane, so this also ends after another relay was faster.
        while store.lane(TASK_MERGE, &item.key).await?.tenant == self.tenant {
            match self.try_merge(item).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                merged => return merged,
            }
        }
        Ok(())
    }

    async fn try_merge(&self, item: &Item) -> Result<()> {
        let Unmerged { envelope, merge, first_name } = decode(&item.data)?;
        let (records, stored) = (self.tasks.records(), decode_envelope(&envelope)?);
        let task =
            from_outbox(stored.clone(), records.env.as_ref().unwrap_or(self.transport.env()));
        let (id, now) = (Submission(&stored).id().to_owned(), records.now());
        let done = Changes::new().item(
            ItemChange::delete(TASK_MERGE, &*item.key).expect(Expected::Version(item.version)),
        );
        let Some(Versioned { record, version }) = records.read(&id).await? else {
            return records.store.commit(done).await;
        };
        let with = |next: Option<Record>| {
            next.map_or(Ok(Changes::new()), |it| it.changes(&id, Some(version)))
                .map(|it| it.and(done.clone()))
        };
        if record.has_cancellation || record.status.is_final() {
            return records.store.commit(with(record.end(StoredStatus::Cancelled, now))?).await;
        }
        let (waiting, duplicate) = (
            |delay| with(Some(record.renewed(now).expected_after(delay))),
            with(record.end(StoredStatus::Duplicate, now))?,
        );
        let key =
            SubmissionKey::read(&self.tasks, &self.tenant, &task, &merge, first_name.as_deref())
                .await?;
        let changes = match merge {
            Merge::Debounce { times, .. } => {
                let lane = Lane::new(self.tenant.clone(), task.address.routing_key());
                if self.transport.health().is_ready() {
                    let _worker_steps_in =
                        timeout(KEEPER_TIME, self.tasks.maintain(&lane.name)).await;
                }
                return times
                    .submit_with(
                        &self.tasks,
                        (&lane, &key),
                        &task,
                        [waiting(times.quiet)?, duplicate],
                    )
                    .await
                    .map(drop);
            }
            _ if key.holder().is_some() => {
                if key.raise(&task, Source::Commit { end: &duplicate }).await?.is_some() {
                    return Ok(());
                }
                key.join(&task).await.map(|_| duplicate)?
            }
            _ => waiting(task.delay)?
                .and(key.take(&id, task.delay, None)?)
                .publish(&*id, stored)
                .for_tenant(&self.tenant),
        };
        records.store.commit(changes).await
    }
}
