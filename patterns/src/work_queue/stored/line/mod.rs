//! Keeps the kept commands of one entity in order.
//!
//! Each type of command has its own queue, so no broker can order them. They wait in the store instead, in the *line* of their
//! entity. A relay publishes the first one, which is then the *head*, and the next one when that task has ended.
//!
//! | item | written by | means |
//! |---|---|---|
//! | [`LINED_COMMAND`] | the sender | a command waits |
//! | [`LINE_HEAD`](crate::store::kinds::LINE_HEAD) | a relay | this task must end first |
//! | [`LINE_CHECK`] | the sender, the end of a task, and a relay | look at the line at this time |
//!
//! Senders and workers write only items with keys of their own, so they never conflict with each other.

mod advance;
mod status;

use std::sync::atomic::{AtomicI64, Ordering};

use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(crate) use self::{
    advance::Lines,
    status::{HeldLine, unattended_since, waiting_commands},
};
use super::dispatch::Submission;
use crate::{
    message::derived_id,
    store::{
        Changes, Item, ItemChange, ItemQuery, Lane, Store, Tenant, decode_envelope,
        encode_envelope,
        kinds::{LINE_CHECK, LINED_COMMAND},
        visit_items,
    },
};

/// Owns the heads that hold their lines up, so that the index of the store finds them.
const HOLDING: Uuid = Uuid::from_u128(0x706f_7374_7269_8465_b220_686f_6c64_696e);

/// The stored form of a head.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    task: String,
    since: DateTime<Utc>,
}

/// Names the line of an entity. It has no tenant, as the entity has none.
pub(in crate::work_queue) fn line_of(entity_type: &str, entity_id: &str) -> Uuid {
    derived_id([entity_type.as_bytes(), entity_id.as_bytes()])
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
            place = place
                .max(item.key.split('/').nth(1).and_then(|time| time.parse().ok()).unwrap_or(0));
        })
        .await?;
        let next = |last: i64| last.max(place).saturating_add(1);
        let (Ok(last) | Err(last)) =
            self.last.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));

        let submission = Submission(task);
        let record = submission.unwatched_record(tenant)?;
        let key = format!(
            "{prefix}{:020}/{}",
            next(last),
            derived_id([submission.id().as_bytes()]).simple()
        );
        let lane = Lane::new(tenant.clone(), task.address.routing_key());
        let command = ItemChange::put(LINED_COMMAND, key, encode_envelope(task)?).in_lane(lane);
        Ok(Changes::new().item(record).item(command).item(check_now(line, submission.id(), now)))
    }
}

/// Returns the message in an item of the kind [`LINED_COMMAND`], as the outbox would have it.
pub(crate) fn lined_envelope(item: &Item) -> Result<Envelope> {
    decode_envelope(&item.data)
}
