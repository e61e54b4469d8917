//! The unique keys of stored tasks.
//!
//! A key only names the last task that has taken it, and the record of that task decides the rest. So the key is free in
//! the moment in which clients see the task end, also if its handler has committed the result and then crashed.
//!
//! The status `Running` outlasts a killed worker, and the message of that *twin* may be gone. So a task is skipped only if the
//! twin's worker was alive after the task's submission. Until that is known, the task waits.

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{ErrorKind, Message, Result};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{
    StoredStatus,
    key_end::KeyEnd,
    marks::MAX_RETENTION,
    presence::{POLL_INTERVAL, Presence},
    record::Record,
    records::Versioned,
    run::Shared,
};
use crate::{
    message::derived_id,
    store::{Changes, Expected, decode, is_ahead, kinds::TASK_KEY},
    work_queue::chain::Link,
};

/// Submission times are in milliseconds. If the order is unclear, the task is handled.
const PRECISION: TimeDelta = TimeDelta::milliseconds(1);

/// A key is kept at most for this time and the retention of its task. The handler must not run longer.
const MAX_RUN: TimeDelta = TimeDelta::days(49);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Key {
    pub(super) task: String,
    /// When an earlier task with the key was last completed.
    pub(super) done_at: Option<DateTime<Utc>>,
    /// Orders the debounced tasks of the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sequence: Option<i64>,
    /// The end of the task's time to live, in milliseconds since 1970. Only keys that are checked at the submission have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expires_at: Option<i64>,
    /// That of the task. Only keys that are checked at the submission have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) priority: Option<u8>,
    /// That of the task, if it is a successor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<Link>,
    /// That of the task that was completed at `done_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) done_by: Option<Link>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) end: Option<KeyEnd>,
}

impl Key {
    pub(super) fn link(&self) -> Link {
        self.link.clone().unwrap_or_else(|| Link::first(&self.task))
    }
}

/// What a key means for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Run,
    Skip,
    /// The task returns later, because it is not known yet whether the twin will do the work.
    Wait,
}

/// The state of a twin that is recorded as running.
enum Twin {
    Alive,
    Unknown,
    /// The lease of its worker has ended.
    Dead,
}

async fn examine(shared: &Shared, twin: &Record, submitted_at: DateTime<Utc>) -> Result<Twin> {
    // Without a lease, only the next delivery of the twin or its loss decides.
    let Some(holder) = twin.holder else { return Ok(Twin::Unknown) };
    if !shared.runs.contains(holder) {
        let presence = Presence::read(&shared.records, holder.worker).await?;
        if !presence.may_run(holder, twin.updated_at, shared.records.now()) {
            return Ok(Twin::Dead);
        }
        if presence.last_seen(holder, twin.updated_at) <= submitted_at {
            return Ok(Twin::Unknown);
        }
    }
    Ok(if twin.has_cancellation { Twin::Unknown } else { Twin::Alive })
}

/// Ends a dead twin in the commit that takes its key. Its worker may merely be cut off, and must not commit a result later.
fn retire(id: &str, twin: &Versioned, now: DateTime<Utc>) -> Result<Changes> {
    let Versioned { record, version } = twin;
    let abandoned = record.holder.and_then(|holder| record.abandon(holder, now));
    let ended = abandoned.unwrap_or_else(|| record.with_status(StoredStatus::Duplicate, now));
    ended.changes(id, Some(*version))
}

fn name<'a>(task: &'a Record, parts: impl IntoIterator<Item = &'a str>) -> String {
    let parts = [task.tenant.as_str(), &task.queue].into_iter().chain(parts);
    derived_id(parts.map(str::as_bytes)).simple().to_string()
}

/// Whether a task is a duplicate under a stored key of the earlier format, which omits the type.
async fn was_done_without_type(shared: &Shared, key: &str, task: &Record) -> Result<bool> {
    let records = &shared.records;
    let Some(item) = records.store.item(TASK_KEY, &name(task, [key])).await? else {
        return Ok(false);
    };
    let twin = records.read(&decode::<Key>(&item.data)?.task).await?;
    Ok(twin.is_some_and(|Versioned { record, .. }| {
        record.status == StoredStatus::Done
            && record.task_type == task.task_type
            && record.updated_at - task.submitted_at > PRECISION
    }))
}

/// Takes a key for a task that is recorded as running. It has the key only with [`Verdict::Run`].
pub(super) async fn take(
    shared: &Shared,
    (first_name, key): (&str, &str),
    (id, message): (&str, &Message),
    task: &Record,
    expires: Option<Instant>,
) -> Result<Verdict> {
    if task.submitted_at < shared.started_at && was_done_without_type(shared, key, task).await? {
        return Ok(Verdict::Skip);
    }
    let (records, key, link) = (&shared.records, name(task, [key, first_name]), Link::of(message));
    let mut is_second_look = false;
    loop {
        let item = records.store.item(TASK_KEY, &key).await?;
        let mut last: Key =
            item.as_ref().map(|it| decode(&it.data)).transpose()?.unwrap_or_default();
        let mut changes = Changes::new();
        if last.task != id
            && let Some(other) = records.read(&last.task).await?
        {
            let is_relative = last.link().is_relative(&link);
            match other.record.status {
                StoredStatus::Running => {
                    match examine(shared, &other.record, task.submitted_at).await? {
                        Twin::Alive if !is_relative => return Ok(Verdict::Skip),
                        Twin::Alive | Twin::Unknown => return Ok(Verdict::Wait),
                        // This task does not do its work, so it must run again.
                        Twin::Dead if is_second_look && is_relative => {}
                        Twin::Dead if is_second_look => {
                            changes = retire(&last.task, &other, records.now())?;
                        }
                        Twin::Dead => {
                            // An outage of the store ends all leases. Live workers renew theirs at once afterwards.
                            sleep(2 * POLL_INTERVAL).await;
                            is_second_look = true;
                            continue;
                        }
                    }
                }
                StoredStatus::Done => {
                    (last.done_at, last.done_by) =
                        (Some(other.record.updated_at), Some(last.link()));
                }
                _ => {}
            }
        }
        last.done_at.take_if(|time| is_ahead(*time, records.now()));
        if last.done_at.is_some_and(|time| time - task.submitted_at > PRECISION)
            && !last.done_by.as_ref().is_some_and(|it| it.is_relative(&link))
        {
            return Ok(Verdict::Skip);
        }
        // With the key, an expired task would have its duplicates skipped. Its next delivery dead-letters it.
        if records.env.as_ref().zip(expires).is_some_and(|(env, end)| env.now() >= end) {
            return Ok(Verdict::Wait);
        }
        // Also if the task has the key already, because another one may have seen it between two attempts.
        let expected = item.map_or(Expected::Absent, |item| Expected::Version(item.version));
        let taken = Key { task: id.to_owned(), link: Link::of_successor(message), ..last };
        let retention = task.retention_seconds.min(MAX_RETENTION.as_secs()).cast_signed();
        let latest = records.now() + MAX_RUN + TimeDelta::seconds(retention);
        let change = taken.put_at_start(&key, task, records.now(), latest)?.expect(expected);
        match records.store.commit(changes.item(change)).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            committed => return committed.map(|()| Verdict::Run),
        }
    }
}
