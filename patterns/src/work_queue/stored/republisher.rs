//! Stores and publishes a new [generation](super::edit) of a task.

use std::{sync::Arc, time::Duration};

use postrider_core::{Envelope, Escaped, Publisher, PublisherExt, Result, Transport};
use tokio::{sync::OnceCell, time::timeout};

use super::{
    dispatch::{LEASE, Messages, changed_lane},
    record::Record,
    records::Records,
};
use crate::{
    io::{TtlPublisher, protect_delay},
    message::derived_id,
    store::{
        Changes, ItemChange, Tenant, encode, encode_envelope, kinds::TASK_DISPATCH, with_clock_of,
    },
};

/// After this time, the message is left to the keepers of its queue.
const PUBLISH_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Republisher {
    pub(super) transport: Arc<dyn Transport>,
    publisher: OnceCell<Arc<dyn Publisher>>,
}

impl Republisher {
    pub(super) fn new(transport: &Arc<dyn Transport>) -> Self {
        Self { transport: Arc::clone(transport), publisher: OnceCell::new() }
    }

    /// Returns one that uses this publisher, with its middleware.
    pub(super) fn through(&self, publisher: &Arc<dyn Publisher>) -> Self {
        Self { transport: Arc::clone(&self.transport), publisher: Arc::clone(publisher).into() }
    }

    async fn publish(&self, records: &Records, task: Envelope) -> Result<()> {
        let clock = with_clock_of(&records.store, self.transport.env());
        let open = || TtlPublisher::open(&self.transport, &clock);
        let publisher = self.publisher.get_or_try_init(open).await?;
        publisher.publish(protect_delay(task, self.transport.capabilities())).await
    }
}

/// Commits the record together with `along` and a copy of its message, which a keeper publishes unless `republisher` does.
///
/// # Errors
///
/// Those of the store, with `Conflict` if the record no longer has this version.
pub(super) async fn republish(
    records: &Records,
    republisher: Option<&Republisher>,
    (record, version): (&Record, u64),
    task: Envelope,
    along: Changes,
) -> Result<()> {
    let id = task.message.message_id.as_deref().unwrap_or_default().to_owned();
    let republisher = republisher.filter(|it| Tenant::of(&it.transport) == record.tenant);
    let key = format!("{}.{}", derived_id([id.as_bytes()]).simple(), record.generation);
    let time = record.updated_at;
    let messages = Messages { time, envelopes: vec![encode_envelope(&task)?.into()], latest: None };
    let copy = ItemChange::put(TASK_DISPATCH, &*key, encode(&messages)?)
        .due_at(if republisher.is_some() { time + LEASE } else { time })
        .in_lane(changed_lane(&record.tenant, &record.queue));
    records.store.commit(record.changes(&id, Some(version))?.item(copy).and(along)).await?;
    let Some(republisher) = republisher else { return Ok(()) };
    let publishing = async {
        republisher.publish(records, task).await?;
        records.store.commit(Changes::new().item(ItemChange::delete(TASK_DISPATCH, key))).await
    };
    let error = match timeout(PUBLISH_TIME, publishing).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(task = %Escaped(&id), error = %Escaped(&error), "changed task left to the workers of its queue");
    Ok(())
}
