use postrider_core::{Exchange, Queue, Target, Topology};

/// The number of new resources after which deleted ones are pruned.
const PRUNE_FROM: usize = 256;

/// The topology that a client declared, for restoring it after a lost connection.
#[derive(Debug, Default)]
pub struct TopologyRecord {
    topology: Topology,
    pruned: usize,
}

impl TopologyRecord {
    fn len(&self) -> usize {
        let Topology { exchanges, queues, bindings } = &self.topology;
        exchanges.len() + queues.len() + bindings.len()
    }

    /// Adds resources, or replaces those of the same name.
    pub(crate) fn add(&mut self, topology: &Topology) {
        let Topology { exchanges, queues, bindings } = &mut self.topology;
        for exchange in &topology.exchanges {
            exchanges.retain(|it| it.name != exchange.name);
            exchanges.push(exchange.clone());
        }
        for queue in &topology.queues {
            queues.retain(|it| it.name != queue.name);
            queues.push(queue.clone());
        }
        for binding in &topology.bindings {
            if !bindings.contains(binding) {
                bindings.push(binding.clone());
            }
        }
    }

    /// Adds a queue that the client cannot declare, and therefore does not restore.
    pub(crate) fn add_foreign_queue(&mut self, queue: &Queue) {
        let mut queue = queue.clone();
        (queue.auto_delete, queue.expires) = (false, None);
        self.add(&Topology::new().queue(queue));
    }

    /// Whether the record has more than doubled.
    pub(crate) fn needs_pruning(&self) -> bool {
        self.len() > 2 * self.pruned + PRUNE_FROM
    }
    pub(crate) fn set_pruned(&mut self) {
        self.pruned = self.len();
    }
    pub(crate) fn remove(&mut self, topology: &Topology) {
        self.topology.bindings.retain(|it| !topology.bindings.contains(it));
        for exchange in &topology.exchanges {
            self.remove_exchange(&exchange.name);
        }
        for queue in &topology.queues {
            self.remove_queue(&queue.name);
        }
    }
    pub(crate) fn remove_exchange(&mut self, name: &str) {
        let Topology { exchanges, bindings, .. } = &mut self.topology;
        exchanges.retain(|it| it.name != name);
        bindings.retain(|it| {
            it.exchange != name && !matches!(&it.target, Target::Exchange(target) if target == name)
        });
    }
    pub(crate) fn remove_queue(&mut self, name: &str) {
        let Topology { queues, bindings, .. } = &mut self.topology;
        queues.retain(|it| it.name != name);
        bindings.retain(|it| !matches!(&it.target, Target::Queue(target) if target == name));
    }

    /// Returns a queue as it was declared.
    #[must_use]
    pub fn queue(&self, name: &str) -> Option<&Queue> {
        self.topology.queues.iter().find(|it| it.name == name)
    }

    #[must_use]
    pub(crate) const fn topology(&self) -> &Topology {
        &self.topology
    }
}

/// Whether the broker may delete a queue after a lost connection.
#[must_use]
pub(crate) const fn is_temporary_queue(queue: &Queue) -> bool {
    queue.exclusive || queue.auto_delete || queue.expires.is_some()
}

/// Whether the broker may delete an exchange after a lost connection or a restart.
#[must_use]
pub const fn is_temporary_exchange(exchange: &Exchange) -> bool {
    exchange.auto_delete || !exchange.durable
}

#[cfg(test)]
mod tests {
    use postrider_core::Binding;

    use super::*;

    #[test]
    fn removes_bindings_with_their_queue_or_exchange() {
        let mut record = TopologyRecord::default();
        let topology = Topology::new()
            .exchange(Exchange::topic("x"))
            .exchange(Exchange::topic("y"))
            .queue(Queue::durable("q"))
            .bind(Binding::queue("x", "q", "k"))
            .bind(Binding::exchange("x", "y", "k"));
        record.add(&topology);
        record.add(&topology);
        assert_eq!(record.topology(), &topology);
        record.remove_queue("q");
        assert_eq!(record.topology().bindings.len(), 1);
        record.remove_exchange("y");
        assert!(record.topology().bindings.is_empty());
        record.remove(&topology);
        assert_eq!(record.topology(), &Topology::new());
    }
}
