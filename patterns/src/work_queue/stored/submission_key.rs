//! The keys that are checked when a task is submitted.
//!
//! As with [unique keys](super::unique_key), an item only names the last task. The task's record decides the rest. So however that
//! task ends, its key is free.

use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Envelope, HeaderValue, Result};

use super::{
    StoredStatus, Tasks, dispatch::with_id, key_end, marks, records::Versioned, spare,
    unique_key::Key,
};
use crate::{
    message::{derived_id, headers},
    store::{
        Changes, Expected, ItemChange, Tenant, decode, encode, encode_envelope, kinds::TASK_KEY,
    },
    work_queue::options::Merge,
};

/// How long a key is kept at most after its task is due. Deleting it earlier would only let a duplicate run.
pub(super) const RETENTION: Duration = Duration::from_secs(49 * 24 * 60 * 60);

/// A key as it was read.
#[derive(Debug)]
pub(in crate::work_queue) struct SubmissionKey<'a> {
    tasks: &'a Tasks,
    key: String,
    expected: Expected,
    /// The task that has the key, unless that is free.
    holder: Option<(String, Versioned)>,
    /// That of the last debounced task, or zero.
    sequence: i64,
    /// The end of the time to live of the submitted task.
    expires_at: Option<i64>,
    /// That of the submitted task.
    retention: Duration,
}

impl<'a> SubmissionKey<'a> {
    /// Returns the key of its item.
    pub(in crate::work_queue) fn name(
        tenant: &Tenant,
        task: &Envelope,
        merge: &Merge,
        first_name: Option<&str>,
    ) -> String {
        let (rule, key) = match merge {
            Merge::UntilEnded(key) => ("until ended", key),
            Merge::UntilStarted(key) => ("until started", key),
            Merge::Debounce { key, .. } => ("debounce", key),
        };
        // A task of another type would not do the same work. Only `unique` has always had one key for a queue.
        let task_type =
            first_name.or(task.message.message_type.as_deref()).filter(|_| rule != "until ended");
        let parts =
            [tenant.as_str(), task.address.routing_key(), key, rule, task_type.unwrap_or("")];
        derived_id(parts.map(str::as_bytes)).simple().to_string()
    }

    pub(in crate::work_queue) async fn read(
        tasks: &'a Tasks,
        tenant: &Tenant,
        task: &Envelope,
        merge: &Merge,
        first_name: Option<&str>,
    ) -> Result<Self> {
        let (key, records) = (Self::name(tenant, task, merge, first_name), tasks.records());
        let expires_at =
            task.message.headers.get(headers::EXPIRES_AT).and_then(HeaderValue::as_int);
        let retention = marks::retention(&task.message);
        let free = Self {
            tasks,
            key,
            expected: Expected::Absent,
            holder: None,
            sequence: 0,
            expires_at,
            retention,
        };
        let Some(item) = records.store.item(TASK_KEY, &free.key).await? else { return Ok(free) };
        let last: Key = decode(&item.data)?;
        // A task that expires outside its queue is recorded as waiting until its turn comes.
        let is_overdue = last.expires_at.is_some_and(|it| it <= records.now().timestamp_millis());
        let has_key = |it: &Versioned| match merge {
            _ if it.record.has_cancellation => false,
            _ if is_overdue && it.record.started_at.is_none() => false,
            Merge::UntilEnded(_) => !it.record.status.is_finished(),
            _ => it.record.status == StoredStatus::Queued && it.record.started_at.is_none(),
        };
        let mut holder = records.read(&last.task).await?.filter(has_key);
        // The broker may have dead-lettered the task while no process ran. A debounced one is not in the broker yet.
        if let Some(found) = holder.as_ref().filter(|_| !matches!(merge, Merge::Debounce { .. }))
            && tasks.catch_up(&found.record).await
        {
            holder = records.read(&last.task).await?.filter(has_key);
        }
        Ok(Self {
            expected: Expected::Version(item.version),
            holder: holder.map(|record| (last.task, record)),
            sequence: last.sequence.unwrap_or(0),
            ..free
        })
    }

    /// Returns the ID of the task that has the key.
    pub(in crate::work_queue) fn holder(&self) -> Option<&str> {
        self.holder.as_ref().map(|(id, _)| &**id)
    }

    /// Lets the holder stand for `task`, and returns its ID. Only the first duplicate writes.
    ///
    /// # Errors
    ///
    /// Those of the store, with `Conflict` if the holder has changed.
    pub(in crate::work_queue) async fn join(&self, task: &Envelope) -> Result<Option<String>> {
        let Some((id, holder)) = &self.holder else { return Ok(None) };
        let Versioned { record, version } = holder;
        let envelope =
            || encode_envelope(&with_id(task.clone(), id).after(Duration::ZERO)).map(Bytes::from);
        let mut joined = record.awaited();
        if record.status == StoredStatus::Running {
            spare::keep(self.tasks.records(), id, holder, envelope).await?;
        } else if record.spare.is_none() {
            joined.get_or_insert_with(|| record.clone()).spare = Some(envelope()?);
        }
        if let Some(joined) = joined {
            self.tasks
                .records()
                .store
                .commit(Changes::new().item(joined.put(id, Some(*version))?))
                .await?;
        }
        Ok(Some(id.clone()))
    }

    /// Returns the header of a debounced task: of the holder, or of a new one with this `sequence`.
    pub(super) fn place(&self, sequence: Option<i64>) -> String {
        format!("{}:{}", self.key, sequence.unwrap_or(self.sequence))
    }

    /// The time keeps it rising if the key was deleted, or written by a process that does not know the field.
    pub(super) fn next_sequence(&self) -> i64 {
        self.tasks.records().now().timestamp_millis().max(self.sequence.saturating_add(1))
    }

    /// Returns the changes that give the key to a new task, which is published after `delay`.
    pub(in crate::work_queue) fn take(
        &self,
        id: &str,
        delay: Duration,
        sequence: Option<i64>,
    ) -> Result<Changes> {
        let expires_at = self.expires_at;
        let data = encode(&Key { task: id.to_owned(), done_at: None, sequence, expires_at })?;
        let published = self.tasks.records().now() + delay;
        let key = ItemChange::put(TASK_KEY, &*self.key, data).expect(self.expected);
        let end = key_end::at(&self.key, published + self.retention, None)?;
        Ok(Changes::new().item(key.due_at(published + RETENTION)).item(end))
    }
}
