//! Submits stored tasks with one commit, if the broker is in the database of the store. They then need no [copy](super::dispatch).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use postrider_core::{
    Env, Envelope, ErrorKind, PublisherOptions, Result, Transport, Verdict,
    recording::{DatabaseId, NewItem, Recording},
};

use super::Submission;
use crate::{
    io::TtlPublisher,
    middleware::InstrumentedPublisher,
    store::{ItemChange, Store, Tenant},
};

#[derive(Debug)]
struct TaskRecords {
    database: DatabaseId,
    tenant: Tenant,
}

impl Recording for TaskRecords {
    fn database(&self) -> DatabaseId {
        self.database
    }

    fn record(&self, envelope: &Envelope) -> Result<NewItem> {
        let ItemChange { kind, key, data, index_keys, .. } =
            Submission(envelope).record(&self.tenant)?;
        let index_keys = index_keys.all().map(|key| key.map(<[u8]>::to_vec));
        Ok(NewItem { kind, key, data: data.unwrap_or_default(), index_keys })
    }
}

/// Whether the broker is in the database of the store, and nothing decorates either.
pub(crate) fn is_one_database(transport: &Arc<dyn Transport>, store: &dyn Store) -> bool {
    Direct::new(transport, store, transport.env().clone()).is_some()
}

/// Publishes tasks together with their records.
#[derive(Debug)]
pub(in crate::work_queue) struct Direct {
    transport: Arc<dyn Transport>,
    records: Arc<TaskRecords>,
    clock: Env,
    /// Replaced after a refusal, because it then refuses all tasks.
    publisher: Mutex<Arc<InstrumentedPublisher>>,
}

impl Direct {
    /// Returns `None` if the broker is not in the database of the store.
    pub(in crate::work_queue) fn new(
        transport: &Arc<dyn Transport>,
        store: &dyn Store,
        clock: Env,
    ) -> Option<Self> {
        let records =
            Arc::new(TaskRecords { database: store.database_id()?, tenant: Tenant::of(transport) });
        let publisher = Mutex::new(open(transport, &records, &clock)?);
        Some(Self { transport: Arc::clone(transport), records, clock, publisher })
    }

    /// Returns the refused tasks in their order. Nothing of those is stored.
    pub(in crate::work_queue) async fn submit(
        &self,
        tasks: Vec<Envelope>,
    ) -> Result<Vec<Envelope>> {
        tasks.iter().try_for_each(|it| it.check("submit", self.transport.capabilities()))?;
        let publisher = Arc::clone(&self.publisher());
        let (verdicts, mut refused) = (publisher.publish_all(&tasks).await, Vec::new());
        for (task, verdict) in tasks.into_iter().zip(verdicts) {
            let Err(error) = verdict else { continue };
            if !matches!(error.kind(), ErrorKind::Rejected | ErrorKind::Unroutable) {
                return Err(error.with_context("task", Submission(&task).id()));
            }
            refused.push(task);
        }
        if !refused.is_empty()
            && let Some(next) = open(&self.transport, &self.records, &self.clock)
        {
            *self.publisher() = next;
        }
        Ok(refused)
    }

    fn publisher(&self) -> MutexGuard<'_, Arc<InstrumentedPublisher>> {
        self.publisher.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn open(
    transport: &Arc<dyn Transport>,
    records: &Arc<TaskRecords>,
    clock: &Env,
) -> Option<Arc<InstrumentedPublisher>> {
    let publisher = transport.recording_publisher(PublisherOptions::default(), records.clone())?;
    let publisher = TtlPublisher::around(publisher, transport, clock);
    Some(Arc::new(InstrumentedPublisher::new(publisher, &**transport, Verdict::into_result)))
}
