//! Notices and restores a missing dead-letter queue, exchange or binding.
//!
//! A dead-letter queue has no consumer, so RabbitMQ does not report its deletion. A policy with `expires` deletes it for
//! the same reason, and declaring a quorum queue again does not postpone that.

use std::sync::Arc;

use futures_util::StreamExt;
use postrider_core::{Address, Capability, ErrorKind, Escaped, Result, Topology, Transport};
use tokio::{sync::Mutex, time::sleep};
use tokio_util::sync::DropGuard;

use super::{Counters, Defaults};
use crate::{
    background::{self, Failures},
    io::declare_quietly,
    message::{Naming, dead_letter_topology},
};

/// Where the dead letters of one queue go.
#[derive(Debug)]
pub(super) struct DeadLetterTarget {
    pub(super) queue: String,
    pub(super) source_queue: String,
    transport: Arc<dyn Transport>,
    naming: Naming,
    topology: Topology,
    counters: Arc<Counters>,
    /// A concurrent check would report a half-restored topology as another loss.
    checking: Mutex<()>,
}

impl DeadLetterTarget {
    pub(super) fn new(
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        source_queue: &str,
        counters: &Arc<Counters>,
    ) -> Self {
        Self {
            queue: naming.dead_letter_queue(source_queue),
            source_queue: source_queue.to_owned(),
            transport: Arc::clone(transport),
            naming: naming.clone(),
            topology: dead_letter_topology(naming, source_queue),
            counters: Arc::clone(counters),
            checking: Mutex::default(),
        }
    }

    /// Whether the topology can only be checked, and its binding not even that.
    pub(super) fn is_unmanaged(&self) -> bool {
        !self.transport.capabilities().topology
    }

    pub(super) fn address(&self) -> Address {
        if self.is_unmanaged() {
            Address::queue(self.queue.clone())
        } else {
            Address::exchange(self.naming.dead_letter_exchange(), self.queue.clone())
        }
    }

    /// Checks in the background until the guard is dropped.
    pub(super) fn watch(self: Arc<Self>) -> DropGuard {
        let interval = Defaults::of(&self.transport).check_interval();
        let mut deletions = self.transport.deletions();
        let (failures, failure) =
            (Failures::default(), format!("queue '{}' not checked", self.queue));
        background::spawn(async move {
            loop {
                sleep(interval).await;
                let checked = self.check().await;
                if checked.as_ref().is_err_and(|error| error.kind() == ErrorKind::Closed) {
                    return;
                }
                // Polling would make a month of virtual time take seconds.
                if let Some(((), deletions)) =
                    failures.check(&failure, checked).zip(deletions.as_mut())
                {
                    deletions.next().await.unwrap_or_default();
                }
            }
        })
    }

    /// Reports and declares what is missing. Fails unless the topology is known to be complete afterwards.
    pub(super) async fn check(&self) -> Result<()> {
        let _checking = self.checking.lock().await;
        let (vanished, queue) = (&self.counters.vanished, &*self.queue);
        let known = vanished.missing_entity(queue);
        if let Some(entity) = self.find_missing().await? {
            if known.as_ref() != Some(&entity) {
                tracing::error!(
                    queue,
                    entity,
                    "destination of dead letters has vanished, and some may be lost; exempt it from \
                     policies with `expires`"
                );
                vanished.set_missing(queue, &entity, "it was deleted or has expired".to_owned());
            }
            if let Err(error) = self.declare().await {
                tracing::error!(queue, entity, error = %Escaped(&error), "dead-letter queue not declared");
                vanished.set_missing(queue, &entity, error.to_string());
                return Err(error);
            }
        } else if known.is_none() {
            return Ok(());
        }
        vanished.set_restored(queue);
        tracing::info!(queue, "destination of dead letters restored");
        Ok(())
    }

    async fn declare(&self) -> Result<()> {
        declare_quietly(&*self.transport, &self.naming, &self.topology).await
    }

    /// Does not declare the queue: that fails first for an existing queue with other arguments, and each failure uses up a channel
    /// number of AMQP 0.9.1.
    async fn find_missing(&self) -> Result<Option<String>> {
        let queue = format!("queue '{}'", self.queue);
        if self.is_unmanaged() || !self.transport.capabilities().has(Capability::QueueCounts) {
            return match self.declare().await {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Some(queue)),
                checked => checked.map(|()| None),
            };
        }
        if self.transport.capabilities().provisioned {
            return match self.transport.queue_info(&self.queue).await {
                Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(None),
                info => Ok(info?.is_none().then_some(queue)),
            };
        }
        let exchange = self.naming.dead_letter_exchange();
        let binding = Topology { bindings: self.topology.bindings.clone(), ..Topology::new() };
        if self.transport.plan(&binding).await.is_ok_and(|plan| !plan.is_up_to_date()) {
            // A plan can also list it because one of its ends is missing.
            return Ok(Some(if self.transport.queue_info(&self.queue).await?.is_none() {
                queue
            } else if self.transport.has_exchange(&exchange).await.is_ok_and(|exists| !exists) {
                format!("exchange '{exchange}'")
            } else {
                format!("binding of {queue}")
            }));
        }
        // RabbitMQ's plan does not show whether a binding exists, so it is created in any case. That fails
        // without the queue or the exchange.
        let Err(error) = self.transport.declare(&binding).await else { return Ok(None) };
        if self.transport.queue_info(&self.queue).await?.is_none() {
            Ok(Some(queue))
        } else if error.kind() == ErrorKind::NotFound {
            Ok(Some(format!("exchange '{exchange}'")))
        } else {
            Err(error)
        }
    }
}
