//! The temporary queue in which one instance receives the messages to all instances.

use std::sync::Arc;

use postrider_core::{Consumer, ConsumerOptions, Result, Target, Topology, Transport};

use super::{SharedQueue, declare, declare_quietly};
use crate::message::Naming;

/// A queue of its own, or a share of a [`SharedQueue`].
#[derive(Debug, Clone)]
pub(crate) struct InstanceQueue {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) naming: Naming,
    /// The queue, and all that it needs.
    pub(super) topology: Topology,
    pub(super) own_name: String,
    pub(super) is_addressed: bool,
    shared: Option<Arc<SharedQueue>>,
}

impl InstanceQueue {
    pub(crate) fn new(
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        topology: Topology,
        name: &str,
    ) -> Self {
        let (transport, naming, own_name) =
            (Arc::clone(transport), naming.clone(), name.to_owned());
        Self { transport, naming, topology, own_name, is_addressed: false, shared: None }
    }

    /// The keys of its bindings must have no wildcards.
    pub(crate) fn within(self, shared: Option<Arc<SharedQueue>>) -> Self {
        Self { shared, ..self }
    }

    /// Makes a share also receive the messages that are sent to its [`name`](Self::name).
    pub(crate) fn addressed(self) -> Self {
        Self { is_addressed: true, ..self }
    }

    /// The name on the broker, after [`open`](Self::open). Deliveries have the name that it was created with.
    pub(crate) fn name(&self) -> &str {
        self.shared.as_deref().and_then(SharedQueue::name).unwrap_or(&self.own_name)
    }

    /// Declares and consumes it. Cancellation safe.
    pub(crate) async fn open(&self, options: ConsumerOptions) -> Result<Consumer> {
        if let Some(shared) = &self.shared {
            return shared.open(self).await;
        }
        declare(&*self.transport, &self.naming, &self.topology).await?;
        self.transport.consumer(&self.own_name, options).await
    }

    /// Declares the topology again, except the queue itself.
    pub(crate) async fn rebind(&self) -> Result<()> {
        declare_quietly(&*self.transport, &self.naming, &self.bound_to(self.name())).await
    }

    /// Returns the topology without the queue, and with its bindings moved to the queue `name`.
    pub(super) fn bound_to(&self, name: &str) -> Topology {
        let (mut topology, own) =
            (self.topology.clone(), Target::Queue(self.own_name.clone().into()));
        topology.queues.retain(|it| it.name != self.own_name);
        for binding in topology.bindings.iter_mut().filter(|it| it.target == own) {
            binding.target = Target::Queue(name.to_owned().into());
        }
        topology
    }
}
