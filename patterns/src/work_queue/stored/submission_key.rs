//! The keys that are checked when a task is submitted.
//!
//! As with [unique keys](super::unique_key), an item only names the last task. The task's record decides the rest. So however that
//! task ends, its key is free.

use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Envelope, ErrorKind, HeaderValue, Result};

use super::{
    StoredStatus, Tasks,
    dispatch::with_id,
    marks,
    records::Versioned,
    spare,
    unique_key::Key,
    urgency::{self, Source},
};
use crate::{
    message::{derived_id, headers},
    store::{Changes, Expected, Tenant, decode, encode_envelope, kinds::TASK_KEY},
    work_queue::{chain::Link, options::Merge},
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
    /// What the item had.
    last: Key,
    /// What the item gets with the submitted task, except for its ID.
    own: Key,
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
        // A task of another type would not do the same work.
        let task_type = first_name.or(task.message.message_type.as_deref());
        name_within(tenant, task, merge, task_type.unwrap_or_default())
    }

    pub(in crate::work_queue) async fn read(
        tasks: &'a Tasks,
        tenant: &Tenant,
        task: &Envelope,
        merge: &Merge,
        first_name: Option<&str>,
    ) -> Result<Self> {
        let own = Self::read_item(tasks, Self::name(tenant, task, merge, first_name), task, merge)
            .await?;
        if own.expected != Expected::Absent || !matches!(merge, Merge::UntilEnded(_)) {
            return Ok(own);
        }
        // A task may still wait under a key of the earlier format, which omits the type.
        let untyped =
            Self::read_item(tasks, name_within(tenant, task, merge, ""), task, merge).await?;
        let names = [first_name, task.message.message_type.as_deref()];
        let has_type = |(_, it): &(_, Versioned)| names.contains(&Some(&it.record.task_type));
        Ok(if untyped.holder.as_ref().is_some_and(has_type) { untyped } else { own })
    }

    async fn read_item(
        tasks: &'a Tasks,
        key: String,
        task: &Envelope,
        merge: &Merge,
    ) -> Result<Self> {
        let records = tasks.records();
        let expires_at =
            task.message.headers.get(headers::EXPIRES_AT).and_then(HeaderValue::as_int);
        let retention = marks::retention(&task.message);
        let free = Self {
            tasks,
            key,
            expected: Expected::Absent,
            holder: None,
            last: Key::default(),
            own: Key {
                expires_at,
                priority: task.message.priority,
                link: Link::of_successor(&task.message),
                ..Key::default()
            },
            retention,
        };
        let Some(item) = records.store.item(TASK_KEY, &free.key).await? else { return Ok(free) };
        let last: Key = decode(&item.data)?;
        // A task that expires outside its queue is recorded as waiting until its turn comes.
        let is_overdue = last.expires_at.is_some_and(|it| it <= records.now().timestamp_millis());
        let is_relative = free.own.link.as_ref().is_some_and(|it| it.is_relative(&last.link()));
        let has_key = |it: &Versioned| match merge {
            _ if it.record.has_cancellation || is_relative => false,
            _ if is_overdue && it.record.status != StoredStatus::Running => false,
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
            holder: holder.map(|record| (last.task.clone(), record)),
            last,
            ..free
        })
    }

    /// Returns the ID of the task that has the key.
    pub(in crate::work_queue) fn holder(&self) -> Option<&str> {
        self.holder.as_ref().map(|(id, _)| &**id)
    }

    /// Gives the holder the [urgency] of `task`, which it then stands for. Returns its ID, unless `task` is no more urgent.
    ///
    /// # Errors
    ///
    /// As [`join`](Self::join).
    pub(in crate::work_queue) async fn raise(
        &self,
        task: &Envelope,
        source: Source<'_>,
    ) -> Result<Option<String>> {
        let Some((id, holder)) = &self.holder else { return Ok(None) };
        let Some(key) = urgency::raise(self.tasks, (&self.last, holder), task, source).await?
        else {
            return Ok(None);
        };
        match self.tasks.records().store.commit(self.put(&key, task.delay)?).await {
            // The task has been changed. An outdated key only lets the next duplicate change it again.
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            committed => committed?,
        }
        Ok(Some(id.clone()))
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
        format!("{}:{}", self.key, sequence.or(self.last.sequence).unwrap_or(0))
    }

    /// The time keeps it rising if the key was deleted, or written by a process that does not know the field.
    pub(super) fn next_sequence(&self) -> i64 {
        self.tasks
            .records()
            .now()
            .timestamp_millis()
            .max(self.last.sequence.unwrap_or(0).saturating_add(1))
    }

    /// Returns the changes that give the key to a new task, which is published after `delay`.
    pub(in crate::work_queue) fn take(
        &self,
        id: &str,
        delay: Duration,
        sequence: Option<i64>,
    ) -> Result<Changes> {
        self.put(&Key { task: id.to_owned(), sequence, ..self.own.clone() }, delay)
    }

    fn put(&self, key: &Key, delay: Duration) -> Result<Changes> {
        let published = self.tasks.records().now() + delay;
        let key = key.clone().put(&self.key, published + self.retention, published + RETENTION)?;
        Ok(Changes::new().item(key.expect(self.expected)))
    }
}

fn name_within(tenant: &Tenant, task: &Envelope, merge: &Merge, task_type: &str) -> String {
    let (rule, key) = match merge {
        Merge::UntilEnded(key) => ("until ended", key),
        Merge::UntilStarted(key) => ("until started", key),
        Merge::Debounce { key, .. } => ("debounce", key),
    };
    let parts = [tenant.as_str(), task.address.routing_key(), key, rule, task_type];
    derived_id(parts.map(str::as_bytes)).simple().to_string()
}
