//! Prepares the [commit](crate::saga::engine::Engine::changes) of a saga, and encodes its tasks and events.

use std::{collections::BTreeSet, time::Duration};

use postrider_core::{ConnectionState, Escaped, Result};
use serde_json::Value;
use tokio::time::timeout;

use super::{chosen_ids::ChosenIds, instance::Instance};
use crate::{
    consumer::Context,
    saga::{
        engine::{Encoder, Engine, Terms},
        format::{Route, SagaInfo, SagaStatus, status_events},
    },
    store::Changes,
    work_queue::WorkQueue,
};

const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

impl Instance {
    /// Opens the work queue if there are any queues, and declares them, so that tasks can wait for a worker.
    async fn prepare_tasks(&self, queues: BTreeSet<&'static str>) -> Result<()> {
        for name in queues {
            let open = || WorkQueue::builder(&self.transport).store(&self.store).connect();
            // Boxed, because this future is part of that of each saga.
            let queue = Box::pin(self.work_queue.get_or_try_init(open)).await?;
            if self.transport.health().state == ConnectionState::Connected
                && let Ok(Err(error)) =
                    timeout(DECLARE_TIMEOUT, Box::pin(queue.declare(name))).await
            {
                tracing::warn!(queue = name, error = %Escaped(&error), "queue of a saga's task not declared");
            }
        }
        Ok(())
    }

    /// Returns the next commit of a saga, after the I/O that it needs first.
    #[expect(clippy::needless_pass_by_ref_mut, reason = "the saga is not `Sync`")]
    pub(super) async fn changes(&self, saga: &mut Engine) -> Result<Changes> {
        self.prepare_tasks(saga.task_queues()).await?;
        let chosen = ChosenIds::of(saga);
        let taken =
            if chosen.is_empty() { BTreeSet::new() } else { Box::pin(chosen.taken(self)).await? };
        saga.changes(&Terms {
            owner: self.owner,
            tenant: &self.lanes.tenant,
            env: &self.env,
            lease: self.options.lease,
            retention: self.options.retention,
            taken: &taken,
            encoder: self,
        })
    }
}

impl Encoder for Instance {
    fn message(&self, route: &Route, id: String, data: &Value, cause: &Context) -> Result<Changes> {
        match route {
            Route::Event(publish) => publish(self.steps.channels.bus()?, data, cause),
            task => task.submit(self.work_queue.get().expect("it was prepared"), id, data, cause),
        }
    }

    fn status_event(&self, status: SagaStatus, info: &SagaInfo) -> Result<Changes> {
        match self.options.publishes_events {
            true => {
                let cause = info.cause(info.run_id().to_string(), &self.env);
                let mut event =
                    status_events::publish(self.steps.channels.bus()?, status, info, &cause)?;
                self.local_relays.iter().for_each(|relays| relays.mark(&mut event));
                Ok(event)
            }
            false => Ok(Changes::new()),
        }
    }
}
