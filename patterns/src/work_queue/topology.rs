//! The queues of tasks, and their declaration by a submitter.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::FutureExt;
use postrider_core::{Capability, ErrorKind, Queue, Result, Topology, Transport};

use crate::{
    io::{Declarations, declare_quietly},
    message::{Naming, dead_letter_topology, dead_lettering_queue},
};

const MAX_QUEUES: usize = 1_024;

/// An existing queue keeps its own limits.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueLimits {
    pub(super) delivery_limit: u32,
    pub(super) ttl: Option<Duration>,
}

impl Default for QueueLimits {
    fn default() -> Self {
        Self { delivery_limit: Queue::DEFAULT_DELIVERY_LIMIT, ttl: None }
    }
}

pub(super) fn task_topology(naming: &Naming, queue: &str, limits: QueueLimits) -> Topology {
    let mut tasks = dead_lettering_queue(naming, queue).with_delivery_limit(limits.delivery_limit);
    tasks.message_ttl = limits.ttl;
    dead_letter_topology(naming, queue).queue(tasks)
}

/// What a submitter declares for a queue that has no worker yet.
pub(crate) fn default_topology(naming: &Naming, queue: &str) -> Topology {
    task_topology(naming, queue, QueueLimits::default())
}

/// The queues that a submitter has found or declared.
#[derive(Debug)]
pub(super) struct KnownQueues {
    transport: Arc<dyn Transport>,
    naming: Naming,
    declarations: Declarations,
    declared: Mutex<HashSet<String>>,
    /// Queues with a logged warning.
    without_worker: Mutex<HashSet<String>>,
}

impl KnownQueues {
    pub(super) fn new(transport: &Arc<dyn Transport>, naming: &Naming) -> Arc<Self> {
        let (transport, naming) = (Arc::clone(transport), naming.clone());
        let (declarations, declared, without_worker) = Default::default();
        Arc::new(Self { transport, naming, declarations, declared, without_worker })
    }

    pub(super) async fn declare(self: &Arc<Self>, name: &str) -> Result<()> {
        if self.declared().contains(name) {
            return Ok(());
        }
        let declare = || {
            let (this, name) = (Arc::clone(self), name.to_owned());
            async move { this.find_or_declare(&name).await }.boxed()
        };
        self.declarations.run(self.transport.env(), name, declare).await
    }

    /// An existing queue may have other limits, which its worker has set.
    async fn find_or_declare(&self, name: &str) -> Result<()> {
        let queue = self.naming.task_queue(name);
        let capabilities = self.transport.capabilities();
        let lacks_worker = if capabilities.has(Capability::QueueCounts) {
            match self.transport.queue_info(&queue).await {
                // The permission to publish does not cover the queue. A missing one makes tasks unroutable.
                Err(error)
                    if error.kind() == ErrorKind::Unauthorized && capabilities.provisioned =>
                {
                    false
                }
                Err(error) => return Err(error),
                Ok(Some(info)) => info.consumers == 0,
                Ok(None) => {
                    let topology = default_topology(&self.naming, &queue);
                    declare_quietly(&*self.transport, &self.naming, &topology).await?;
                    true
                }
            }
        } else if capabilities.topology {
            // An existing queue with other limits is adopted.
            let topology = default_topology(&self.naming, &queue);
            declare_quietly(&*self.transport, &self.naming, &topology).await?;
            false
        } else {
            // This only checks that the queue exists. Its consumers are unknown.
            let topology = Topology::new().queue(Queue::durable(queue.clone()));
            declare_quietly(&*self.transport, &self.naming, &topology).await?;
            false
        };
        let warned = || self.without_worker.lock().unwrap_or_else(PoisonError::into_inner);
        if lacks_worker && warned().insert(name.to_owned()) {
            tracing::warn!(
                queue,
                "no worker is running for this queue; tasks wait for one with the same naming"
            );
        }
        let mut declared = self.declared();
        if declared.len() < MAX_QUEUES {
            declared.insert(name.to_owned());
        }
        Ok(())
    }

    /// Makes the next submission check whether the queue exists.
    pub(super) fn forget(&self, name: &str) {
        self.declared().remove(name);
    }

    fn declared(&self) -> MutexGuard<'_, HashSet<String>> {
        self.declared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
