//! Submits stored tasks so that none is recorded without reaching its queue.
//!
//! The records are committed together with a copy of their messages. The submitter deletes the copy after the confirms.
//! If it crashes before, the copy becomes due, and another process publishes the tasks that no worker has seen.
//! A [debounced](super::debounce) task is such a copy from the start, and so is a [changed](super::edit) one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::{TryFutureExt, future::join_all};
use postrider_core::{
    Capabilities, Env, Envelope, Error, ErrorKind, Escaped, Publisher, PublisherExt, Result,
    Transport,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Tasks, edit::copy_of, marks, record::Record, records::Records};
use crate::{
    background::renewing,
    error::HandlerError,
    io::{TtlPublisher, protect_delay},
    store::{
        BATCH, Changes, Duty, Expected, Item, ItemChange, Lane, Next, Store, Tenant, decode,
        decode_envelope, encode, encode_envelope,
        kinds::{TASK, TASK_DISPATCH},
        with_clock_of,
    },
};

pub(super) const LEASE: Duration = Duration::from_secs(30);
/// Precedes the queue in the lane of changed tasks. Their copies are needed even if the task has started.
const CHANGED: &str = "postrider.changed/";

/// The copies that are published at the same time.
const MAX_RESUMED: usize = 16;

/// The stored form.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Messages {
    /// From when their delays count.
    pub(super) time: DateTime<Utc>,
    pub(super) envelopes: Vec<Bytes>,
    /// When the maximum wait of a debounced task ends. `None` once a process has tried to publish it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) latest: Option<DateTime<Utc>>,
}

impl Messages {
    pub(super) fn decode_envelopes(&self) -> Result<Vec<Envelope>> {
        self.envelopes.iter().map(|it| decode_envelope(it)).collect()
    }
}

/// A stored task that is about to be submitted.
#[derive(Debug, Clone, Copy)]
pub(in crate::work_queue) struct Submission<'a>(pub(in crate::work_queue) &'a Envelope);

impl Submission<'_> {
    pub(in crate::work_queue) fn id(&self) -> &str {
        self.0.message.message_id.as_deref().unwrap_or_default()
    }

    /// Returns the change that creates the record.
    pub(in crate::work_queue) fn record(self, tenant: &Tenant) -> Result<ItemChange> {
        let copy = if self.0.delay.is_zero() { None } else { copy_of(self.0) };
        self.record_with(tenant, copy)
    }

    /// As [`record`](Self::record), for a task that waits in the store. The search for lost tasks does not watch it yet.
    pub(super) fn unwatched_record(self, tenant: &Tenant) -> Result<ItemChange> {
        self.queued(tenant).put(self.id(), None)
    }

    fn queued(self, tenant: &Tenant) -> Record {
        let Envelope { address, message, .. } = self.0;
        Record::queued(
            message,
            tenant,
            address.routing_key(),
            message.timestamp.unwrap_or_default(),
        )
    }

    fn record_with(self, tenant: &Tenant, copy: Option<Bytes>) -> Result<ItemChange> {
        Record { copy, ..self.queued(tenant) }.expected_after(self.0.delay).put(self.id(), None)
    }
}

pub(super) fn changed_lane(tenant: &Tenant, queue: &str) -> Lane {
    Lane::new(tenant.clone(), format!("{CHANGED}{queue}"))
}

/// Returns the queue of the items of the kind [`TASK_DISPATCH`] in a lane.
#[must_use]
pub fn queue_of_lane(lane: &Lane) -> &str {
    lane.name.strip_prefix(CHANGED).unwrap_or(&lane.name)
}

/// Gives a submission the ID of the earlier task that stands for it.
pub(super) fn with_id(mut task: Envelope, id: &str) -> Envelope {
    if task.message.correlation_id == task.message.message_id {
        task.message.correlation_id = Some(id.to_owned().into());
    }
    task.message.message_id = Some(id.to_owned().into());
    task
}

/// Recorded tasks of one queue that are being published.
#[derive(Debug)]
pub(in crate::work_queue) struct Dispatch<'a> {
    store: &'a dyn Store,
    key: String,
    owner: Uuid,
    time: DateTime<Utc>,
    envelopes: &'a [Envelope],
    /// Whether other submitters may already have been told that they are duplicates of its task.
    has_key: bool,
}

impl<'a> Dispatch<'a> {
    pub(in crate::work_queue) const MAX_TASKS: usize = BATCH;
    pub(in crate::work_queue) const MAX_BYTES: usize = 4 * 1024 * 1024;

    /// `key` is committed together with the records. With middleware, a [`CopyKeeper`](super::CopyKeeper) completes those.
    pub(in crate::work_queue) async fn begin(
        transport: &dyn Transport,
        tasks: &'a Tasks,
        lane: Lane,
        (envelopes, key): (&'a [Envelope], Option<Changes>),
        has_middleware: bool,
    ) -> Result<Self> {
        let (Records { store, .. }, has_key) = (tasks.records(), key.is_some());
        let mut changes = key.unwrap_or_default();
        for envelope in envelopes {
            envelope.check("submit", transport.capabilities())?;
            changes = changes.item(match has_middleware {
                true => Submission(envelope).record_with(&lane.tenant, None)?,
                false => Submission(envelope).record(&lane.tenant)?,
            });
        }
        let (owner, time) = (transport.env().new_id(), tasks.records().now());
        let dispatch =
            Self { store: &**store, key: owner.to_string(), owner, time, envelopes, has_key };
        let copy = dispatch.copy(envelopes.iter())?.due_at(time + LEASE);
        store
            .commit(changes.item(copy.owned_by(owner).in_lane(lane).expect(Expected::Absent)))
            .await?;
        Ok(dispatch)
    }

    fn copy<'e>(&self, envelopes: impl Iterator<Item = &'e Envelope>) -> Result<ItemChange> {
        let envelopes = envelopes.map(|envelope| encode_envelope(envelope).map(Bytes::from));
        let envelopes = envelopes.collect::<Result<_>>()?;
        let messages = Messages { time: self.time, envelopes, latest: None };
        Ok(ItemChange::put(TASK_DISPATCH, &*self.key, encode(&messages)?))
    }

    /// Keeps other processes from publishing the tasks while `publishing` waits for the broker.
    pub(in crate::work_queue) async fn during<F: Future>(&self, publishing: F) -> F::Output {
        let renew = || self.store.renew(TASK_DISPATCH, self.owner, LEASE).map_ok(drop);
        renewing(LEASE, "lease of a submission not renewed", renew, publishing).await
    }

    /// Deletes the records of refused tasks, and leaves those with an unknown verdict to [`resume`]. Returns the first
    /// error of `verdicts`, which has one for each task.
    pub(in crate::work_queue) async fn end(self, verdicts: Vec<Result<()>>) -> Result<()> {
        let (mut changes, mut unknown, mut first) = (Changes::new(), Vec::new(), None);
        for (envelope, verdict) in self.envelopes.iter().zip(verdicts) {
            let Err(mut error) = verdict else { continue };
            let task = Submission(envelope);
            if self.has_key && error.kind() != ErrorKind::Unknown {
                error = published_later(error);
            }
            if error.kind() == ErrorKind::Unknown {
                unknown.push(envelope);
            } else {
                changes = changes.item(ItemChange::delete(TASK, task.id()));
            }
            first.get_or_insert_with(|| error.with_context("task", task.id()));
        }
        let ended = self.store.commit(changes.item(self.rest(unknown, self.time)?)).await;
        match (first, ended) {
            (None, Ok(())) => Ok(()),
            (None, Err(error)) => {
                tracing::warn!(error = %Escaped(&error), "submission not closed; its tasks may be queued twice");
                Ok(())
            }
            (Some(error), Ok(())) => Err(error),
            (Some(error), Err(_)) => Err(published_later(error)),
        }
    }

    fn rest(&self, envelopes: Vec<&Envelope>, due: DateTime<Utc>) -> Result<ItemChange> {
        if envelopes.is_empty() {
            return Ok(ItemChange::delete(TASK_DISPATCH, &*self.key));
        }
        Ok(self.copy(envelopes.into_iter())?.due_at(due))
    }

    /// Whether a message is the current one of its task, and may never have reached a worker.
    fn is_needed(&self, task: &Envelope, record: &Record) -> bool {
        match marks::generation(&task.message) {
            _ if record.is_outdated(&task.message) => false,
            0 => record.is_untouched(),
            _ => {
                (record.is_waiting() || record.is_lost())
                    && record.started_at.is_none_or(|it| it <= self.time)
            }
        }
    }

    async fn resume(
        &self,
        publisher: &dyn Publisher,
        broker: &Capabilities,
        records: &Records,
        clock: &Env,
    ) -> Result<()> {
        let (mut rest, mut envelopes) = (Vec::new(), self.envelopes.iter());
        let mut result = Ok(());
        while let Some(envelope) = envelopes.next() {
            let task = Submission(envelope);
            if !records
                .read(task.id())
                .await?
                .is_some_and(|it| self.is_needed(envelope, &it.record))
            {
                continue;
            }
            let waited = (records.now() - self.time).to_std().unwrap_or_default();
            let copy = envelope.clone().after(envelope.delay.saturating_sub(waited));
            match publisher.publish(protect_delay(copy, broker)).await {
                Ok(()) => tracing::debug!(task = task.id(), "task published from the store"),
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    let error = HandlerError::from(error);
                    let redrives = marks::redrives(&envelope.message);
                    records
                        .update(task.id(), |record, now| record.fail(&error, redrives, now))
                        .await?;
                }
                Err(error) => {
                    rest.push(envelope);
                    // Each further task would wait for the broker as long, and then overtake this one.
                    if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unknown) {
                        rest.extend(envelopes.by_ref());
                    }
                    result = Err(error.with_context("task", task.id()));
                }
            }
        }
        let rest = self.rest(rest, clock.timestamp_after(LEASE))?;
        self.store.commit(Changes::new().item(rest)).await.and(result)
    }
}

fn published_later(cause: Error) -> Error {
    let why = "the task is recorded, but not published; it will be published later";
    Error::new(ErrorKind::Unknown, "submit", why).with_source(cause)
}

/// One round that publishes the interrupted submissions to `queue`, and its debounced tasks that are due.
pub(super) async fn resume(
    duty: &Duty<'_>,
    transport: &Arc<dyn Transport>,
    records: &Records,
    queue: &str,
) -> Result<Next> {
    let store = &*records.store;
    let tenant = Tenant::of(transport);
    let lanes = [changed_lane(&tenant, queue), Lane::new(tenant, queue)];
    let clock = &with_clock_of(&records.store, transport.env());
    // A new one, so that a copy which has failed is not renewed with the next ones.
    let owner = clock.new_id();
    let due = duty.claim(Some(&lanes), owner, LEASE, MAX_RESUMED).await?;
    if due.is_empty() {
        return Ok(Next::Idle);
    }
    let publisher = &*TtlPublisher::open(transport, clock).await?;
    let resumed = due.into_iter().map(|item| async move {
        let decoded = decode::<Messages>(&item.data);
        let decoded = decoded.and_then(|it| Ok((it.time, it.decode_envelopes()?)));
        let Some((time, envelopes)) = duty.readable(&item, decoded) else { return Ok(()) };
        let dispatch =
            Dispatch { store, key: item.key, owner, time, envelopes: &envelopes, has_key: false };
        dispatch.during(dispatch.resume(publisher, transport.capabilities(), records, clock)).await
    });
    join_all(resumed).await.into_iter().collect::<Result<()>>().map(|()| Next::Now)
}

/// Returns the messages in an item of the kind [`TASK_DISPATCH`].
pub(crate) fn dispatched_envelopes(item: &Item) -> Result<Vec<Envelope>> {
    decode::<Messages>(&item.data)?.decode_envelopes()
}
