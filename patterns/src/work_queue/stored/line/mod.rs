//! Keeps the kept commands of one entity in order.
//!
//! Each type of command has its own queue, so no broker can order them. They wait in the store instead, in the *line* of their
//! entity. A relay publishes the first one, which is then the *head*, and the next one when that task has an
//! answer or was cancelled. After any other failure, the head holds its line. A command for `decide` can be [handed](handing) to a
//! worker in place of its publication.
//!
//! | item | written by | means |
//! |---|---|---|
//! | [`LINED_COMMAND`] | the sender, or the worker after a redrive | a command waits |
//! | [`LINE_HEAD`] | a relay | this task must end first. It keeps the message, in case the broker loses that |
//! | [`LINE_CHECK`] | the sender, the end of a task, and a relay | look at the line at this time |
//!
//! Senders and workers write only items with keys of their own, so they never conflict with each other.

mod advance;
mod handing;
mod status;
mod steps;

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(super) use self::handing::{Handed, Sequel};
pub(crate) use self::{
    advance::Lines,
    status::{HeldLine, unattended_since},
};
use super::{dispatch::Submission, record::Record};
use crate::{
    message::{derived_id, line_of},
    store::{
        Changes, Item, ItemChange, ItemQuery, Lane, Store, Tenant, decode, decode_envelope,
        encode_envelope,
        kinds::{LINE_CHECK, LINE_HEAD, LINED_COMMAND},
        visit_items,
    },
};

/// Owns the heads that hold their lines up, so that the index of the store finds them.
const HOLDING: Uuid = Uuid::from_u128(0x706f_7374_7269_8465_b220_686f_6c64_696e);

/// The stored form of a head.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) task: String,
    since: DateTime<Utc>,
    /// Stored heads can lack these two. The tenant is that of the address in the envelope.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    envelope: Option<Bytes>,
    #[serde(default)]
    tenant: Tenant,
    /// The end of the lease of a head that was [handed](handing) to a worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    handed_until: Option<DateTime<Utc>>,
}

impl Head {
    /// Returns its check at this time. That of a handed head is at the end of its lease, and has an owner, as a claimed one.
    fn check(&self, line: Uuid, time: DateTime<Utc>) -> ItemChange {
        match self.handed_until {
            Some(end) => check_at(line, &self.task, end).owned_by(line),
            None => check_at(line, &self.task, time),
        }
    }

    /// Returns the encoded message, unless the task was changed after its publication.
    fn copy(&self, record: &Record) -> Option<&Bytes> {
        self.envelope.as_ref().filter(|_| record.generation == 0 && record.edit.is_none())
    }
}

/// Returns a message that can replace the lost one of a task, if that is the head of a line.
pub(super) async fn copy_of_head(
    store: &dyn Store,
    id: &str,
    record: &Record,
) -> Result<Option<Bytes>> {
    let Some(line) = record.line else { return Ok(None) };
    let Some(item) = store.item(LINE_HEAD, &line.simple().to_string()).await? else {
        return Ok(None);
    };
    let head: Head = decode(&item.data)?;
    Ok(head.copy(record).filter(|_| head.task == id).cloned())
}

/// Returns the changes that give a redriven command its first place again, so that it is ahead of all later ones.
pub(super) fn rejoining(
    task: &Envelope,
    mut record: Record,
    version: Option<u64>,
) -> Result<Changes> {
    let line = line_of(&task.message).unwrap_or_default();
    let place = *record.place.get_or_insert(record.submitted_at.timestamp_micros());
    let changes = Changes::new().item(record.put(Submission(task).id(), version)?);
    Ok(changes.and(waiting(line, place, task, &record.tenant, record.updated_at)?))
}

fn waiting(
    line: Uuid,
    place: i64,
    task: &Envelope,
    tenant: &Tenant,
    now: DateTime<Utc>,
) -> Result<Changes> {
    let submission = Submission(task);
    let key = format!(
        "{}/{place:020}/{}",
        line.simple(),
        derived_id([submission.id().as_bytes()]).simple()
    );
    let lane = Lane::new(tenant.clone(), task.address.routing_key());
    let command = ItemChange::put(LINED_COMMAND, key, encode_envelope(task)?).in_lane(lane);
    Ok(Changes::new().item(command).item(check_now(line, submission.id(), now)))
}

fn place_of(command: &Item) -> Option<i64> {
    command.key.split('/').nth(1)?.parse().ok()
}

fn check_key(line: Uuid, task: &str) -> String {
    format!("{}/{}", line.simple(), derived_id([task.as_bytes()]).simple())
}

/// Its data is the time from which it waits, because a claim changes its due time.
fn check_at(line: Uuid, task: &str, time: DateTime<Utc>) -> ItemChange {
    ItemChange::put(LINE_CHECK, check_key(line, task), time.timestamp().to_string()).due_at(time)
}

/// Makes a relay look at a line at once, even if the clock of this process is ahead.
pub(super) fn check_now(line: Uuid, task: &str, now: DateTime<Utc>) -> ItemChange {
    check_at(line, task, now).due_at(DateTime::UNIX_EPOCH)
}

/// Gives the commands of one sender their places.
#[derive(Debug, Default)]
pub(in crate::work_queue) struct Places {
    /// In microseconds. It orders the commands of a transaction, which are not in the store yet.
    last: AtomicI64,
}

impl Places {
    /// Returns the changes that record a task, and put it at the end of a line.
    pub(in crate::work_queue) async fn take(
        &self,
        store: &dyn Store,
        line: Uuid,
        task: &Envelope,
        tenant: &Tenant,
        now: DateTime<Utc>,
    ) -> Result<Changes> {
        let prefix = format!("{}/", line.simple());
        let mut place = now.timestamp_micros().max(self.last.load(Ordering::Relaxed));
        // The clock of an earlier sender may be ahead.
        let later = ItemQuery::new(LINED_COMMAND, 0)
            .with_prefix(&*prefix)
            .with_after(format!("{prefix}{place:020}"));
        visit_items(store, later, |item| {
            place = place.max(place_of(&item).unwrap_or(0));
        })
        .await?;
        let next = |last: i64| last.max(place).saturating_add(1);
        let (Ok(last) | Err(last)) =
            self.last.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));

        let record = Submission(task).unwatched_record(tenant)?;
        Ok(Changes::new().item(record).and(waiting(line, next(last), task, tenant, now)?))
    }
}

/// Returns the message in an item of the kind [`LINED_COMMAND`], as the outbox would have it.
pub(crate) fn lined_envelope(item: &Item) -> Result<Envelope> {
    decode_envelope(&item.data)
}
