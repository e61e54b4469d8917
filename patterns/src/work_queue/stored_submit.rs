//! The methods of [`WorkQueue`] for stored tasks.

use postrider_core::{Envelope, Error, ErrorKind, Result};

use super::{
    Tasks, WorkQueue,
    queue::Inner,
    stored::{Dispatch, Submission},
};
use crate::store::{Changes, Lane};

impl WorkQueue {
    /// Returns the client for the [stored](super::SubmitOptions::stored) tasks of this tenant.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the work queue has no [store](super::WorkQueueBuilder::store).
    pub fn tasks(&self) -> Result<Tasks> {
        self.inner.stored_tasks().cloned()
    }

    /// Declares the status queue of the queue `name`, and follows it from now on.
    pub(crate) async fn maintain(&self, name: &str) -> Result<()> {
        self.inner.stored_tasks()?.maintain(&self.inner.naming.task_queue(name)).await
    }
}

impl Inner {
    fn stored_tasks(&self) -> Result<&Tasks> {
        self.stored.as_ref().ok_or_else(|| {
            let why = "stored tasks need a store; set WorkQueueBuilder::store, or use Postrider::connect_with_store";
            Error::new(ErrorKind::Invalid, "submit", why)
        })
    }

    /// Records and publishes tasks of the queue `name`, in groups.
    pub(super) async fn submit_stored<E: From<Error>>(
        &self,
        name: &str,
        envelopes: impl Iterator<Item = Result<Envelope, E>>,
    ) -> Result<(), E> {
        let (tasks, queue) = (self.stored_tasks()?, self.naming.task_queue(name));
        self.declare(name).await?;
        tasks.maintain(&queue).await?;
        let (mut group, mut bytes) = (Vec::new(), 0);
        for envelope in envelopes {
            let envelope = envelope?;
            bytes += envelope.message.body.len();
            group.push(envelope);
            if group.len() == Dispatch::MAX_TASKS || bytes >= Dispatch::MAX_BYTES {
                self.dispatch(name, &group).await?;
                (group, bytes) = (Vec::new(), 0);
            }
        }
        if !group.is_empty() {
            self.dispatch(name, &group).await?;
        }
        Ok(())
    }

    async fn dispatch(&self, name: &str, envelopes: &[Envelope]) -> Result<()> {
        let lane = Lane::new(self.tenant.clone(), self.naming.task_queue(name));
        let store = self.stored_tasks()?.store();
        let dispatch = Dispatch::begin(&*self.transport, store, lane, envelopes).await;
        let dispatch = dispatch.map_err(|error| match error.kind() {
            ErrorKind::Conflict => {
                Error::new(error.kind(), "submit", "a stored task has this ID already")
            }
            _ => error,
        })?;
        let publishing = async {
            let mut verdicts = self.publisher.publish_all(envelopes).await;
            for (verdict, envelope) in verdicts.iter_mut().zip(envelopes) {
                // The queue was deleted after it was declared.
                if verdict.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unroutable) {
                    *verdict = self.publish(name, envelope.clone()).await;
                }
            }
            verdicts
        };
        let verdicts = dispatch.during(publishing).await;
        dispatch.end(verdicts).await
    }

    /// Returns the changes that record a task of the outbox.
    pub(super) fn record(&self, envelope: &Envelope) -> Result<Changes> {
        // The task may expire while no worker runs.
        if let Some(tasks) = &self.stored {
            tasks.maintain_soon(envelope.address.routing_key());
        }
        Ok(Changes::new().item(Submission(envelope).record(&self.tenant)?))
    }
}
