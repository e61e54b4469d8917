//! Submits stored tasks so that none is recorded without reaching its queue.
//!
//! The records are committed together with a copy of their messages. The submitter deletes the copy after the confirms.
//! If it crashes before, the copy becomes due, and another process publishes the tasks that no worker has seen.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::TryFutureExt;
use postrider_core::{
    Envelope, Error, ErrorKind, Escaped, PublisherExt, PublisherOptions, Result, Transport,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{record::Record, records::Records};
use crate::{
    background::renewing,
    error::HandlerError,
    io::shorten_ttl,
    store::{
        Changes, Expected, ItemChange, Lane, Store, Tenant, decode, decode_envelope, encode,
        encode_envelope,
        kinds::{TASK, TASK_DISPATCH},
    },
};

const LEASE: Duration = Duration::from_secs(30);

/// The stored form.
#[derive(Debug, Serialize, Deserialize)]
struct Messages {
    /// From when their delays count.
    time: DateTime<Utc>,
    envelopes: Vec<Bytes>,
}

/// A stored task that is about to be submitted.
#[derive(Debug, Clone, Copy)]
pub(in crate::work_queue) struct Submission<'a>(pub(in crate::work_queue) &'a Envelope);

impl Submission<'_> {
    fn id(&self) -> &str {
        self.0.message.message_id.as_deref().unwrap_or_default()
    }

    /// Returns the change that creates the record.
    pub(in crate::work_queue) fn record(self, tenant: &Tenant) -> Result<ItemChange> {
        let Envelope { address, message, .. } = self.0;
        let time = message.timestamp.unwrap_or_default();
        Record::queued(message, tenant, address.routing_key(), time).put(self.id(), None)
    }
}

/// Recorded tasks of one queue that are being published.
#[derive(Debug)]
pub(in crate::work_queue) struct Dispatch<'a> {
    store: &'a dyn Store,
    key: String,
    owner: Uuid,
    time: DateTime<Utc>,
    envelopes: &'a [Envelope],
}

impl<'a> Dispatch<'a> {
    /// With more items, PostgreSQL takes a slower path.
    pub(in crate::work_queue) const MAX_TASKS: usize = 200;
    pub(in crate::work_queue) const MAX_BYTES: usize = 4 * 1024 * 1024;

    pub(in crate::work_queue) async fn begin(
        transport: &dyn Transport,
        store: &'a dyn Store,
        lane: Lane,
        envelopes: &'a [Envelope],
    ) -> Result<Self> {
        let (env, mut changes) = (transport.env(), Changes::new());
        for envelope in envelopes {
            envelope.check("submit", transport.capabilities())?;
            changes = changes.item(Submission(envelope).record(&lane.tenant)?);
        }
        let owner = env.new_id();
        let dispatch =
            Self { store, key: owner.to_string(), owner, time: env.timestamp(), envelopes };
        let copy = dispatch.copy(envelopes.iter())?.due_at(env.timestamp_after(LEASE));
        store
            .commit(changes.item(copy.owned_by(owner).in_lane(lane).expect(Expected::Absent)))
            .await?;
        Ok(dispatch)
    }

    fn copy<'e>(&self, envelopes: impl Iterator<Item = &'e Envelope>) -> Result<ItemChange> {
        let envelopes = envelopes.map(|envelope| encode_envelope(envelope).map(Bytes::from));
        let messages = Messages { time: self.time, envelopes: envelopes.collect::<Result<_>>()? };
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
            let Err(error) = verdict else { continue };
            let task = Submission(envelope);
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
            (Some(error), Err(_)) => {
                let why = "the task is recorded, but not published; it will be published later";
                Err(Error::new(ErrorKind::Unknown, "submit", why).with_source(error))
            }
        }
    }

    fn rest(&self, envelopes: Vec<&Envelope>, due: DateTime<Utc>) -> Result<ItemChange> {
        if envelopes.is_empty() {
            return Ok(ItemChange::delete(TASK_DISPATCH, &*self.key));
        }
        Ok(self.copy(envelopes.into_iter())?.due_at(due))
    }

    async fn resume(&self, transport: &Arc<dyn Transport>, records: &Records) -> Result<()> {
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let mut rest = Vec::new();
        for envelope in self.envelopes {
            let task = Submission(envelope);
            if !records.read(task.id()).await?.is_some_and(|it| it.record.is_untouched()) {
                continue;
            }
            let waited = (records.now() - self.time).to_std().unwrap_or_default();
            let mut copy = envelope.clone().after(envelope.delay.saturating_sub(waited));
            shorten_ttl(&mut copy, transport.env());
            match publisher.publish(copy).await {
                Ok(()) => tracing::info!(task = task.id(), "interrupted submission completed"),
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    let error = HandlerError::from(error);
                    records.update(task.id(), |record, now| record.fail(&error, 0, now)).await?;
                }
                Err(error) => {
                    tracing::warn!(task = task.id(), error = %Escaped(&error), "task not published; retrying");
                    rest.push(envelope);
                }
            }
        }
        let rest = self.rest(rest, transport.env().timestamp_after(LEASE))?;
        self.store.commit(Changes::new().item(rest)).await
    }
}

/// Completes the interrupted submissions to `queue`.
pub(super) async fn resume(
    transport: &Arc<dyn Transport>,
    records: &Records,
    queue: &str,
) -> Result<()> {
    let (store, lanes) = (&*records.store, [Lane::new(Tenant::of(transport), queue)]);
    let owner = transport.env().new_id();
    while let Some(item) = store.claim_in(TASK_DISPATCH, &lanes, owner, LEASE, 1).await?.pop() {
        let Messages { time, envelopes } = decode(&item.data)?;
        let envelopes: Vec<_> =
            envelopes.iter().map(|it| decode_envelope(it)).collect::<Result<_>>()?;
        let dispatch = Dispatch { store, key: item.key, owner, time, envelopes: &envelopes };
        dispatch.during(dispatch.resume(transport, records)).await?;
    }
    Ok(())
}
