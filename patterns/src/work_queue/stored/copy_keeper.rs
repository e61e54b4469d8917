//! Puts the [copy](super::edit) of a delayed task into its record after the publisher's middleware, which runs only once.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_core::{Confirm, Env, Envelope, Escaped, Publisher, Result};

use super::{edit::copy_of, marks::stored_id, record::Record, records::Records};
use crate::store::Store;

#[derive(Debug)]
pub(in crate::work_queue) struct CopyKeeper {
    inner: Arc<dyn Publisher>,
    records: Records,
}

impl CopyKeeper {
    pub(in crate::work_queue) fn around(
        inner: Arc<dyn Publisher>,
        store: &Arc<dyn Store>,
        env: &Env,
    ) -> Arc<dyn Publisher> {
        Arc::new(Self { inner, records: Records::new(store, env) })
    }

    async fn keep(&self, task: &Envelope) {
        let id = stored_id(&task.message).unwrap_or_default();
        let add = |record: &Record, _| {
            let is_new = record.is_untouched() && record.is_waiting() && record.edit.is_none();
            is_new.then(|| Record { copy: copy_of(task), ..record.clone() })
        };
        if let Err(error) = self.records.update(id, add).await {
            tracing::warn!(task = %Escaped(&id), error = %Escaped(&error), "copy of a delayed task not stored; it cannot run earlier");
        }
    }
}

// `async_trait` would add an allocation to all other messages.
impl Publisher for CopyKeeper {
    fn send<'s: 'f, 'f>(&'s self, envelope: Envelope) -> BoxFuture<'f, Result<Confirm>>
    where
        Self: 'f,
    {
        if envelope.delay.is_zero() || stored_id(&envelope.message).is_none() {
            return self.inner.send(envelope);
        }
        Box::pin(async move {
            self.keep(&envelope).await;
            self.inner.send(envelope).await
        })
    }

    /// No pattern sends tasks with it.
    fn send_batch<'s: 'f, 'f>(
        &'s self,
        envelopes: Vec<Envelope>,
    ) -> BoxFuture<'f, Result<Vec<Confirm>>>
    where
        Self: 'f,
    {
        self.inner.send_batch(envelopes)
    }

    fn flush<'s: 'f, 'f>(&'s self) -> BoxFuture<'f, Result<()>>
    where
        Self: 'f,
    {
        self.inner.flush()
    }
}
