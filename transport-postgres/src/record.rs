//! The part of the topology that can vanish while a transport is disconnected.

use std::collections::HashMap;

use postrider_core::{Binding, Entity, Exchange, Target, Topology};

use crate::topology::Found;

#[derive(Debug, Default)]
pub(crate) struct Record {
    temporary: Topology,
    /// The IDs of its queues. One that is declared again after its deletion has a higher ID.
    ids: HashMap<String, i64>,
    /// The size after the last look for things that others have deleted.
    pruned: usize,
}

impl Record {
    pub(crate) fn add(&mut self, declared: &Topology, queue_ids: &[i64]) {
        let Topology { exchanges, queues, .. } = &mut self.temporary;
        for exchange in &declared.exchanges {
            exchanges.retain(|known| known.name != exchange.name);
            if exchange.auto_delete {
                exchanges.push(exchange.clone());
            }
        }
        for (queue, id) in declared.queues.iter().zip(queue_ids) {
            queues.retain(|known| known.name != queue.name);
            if queue.exclusive || queue.auto_delete || queue.expires.is_some() {
                queues.push(queue.clone());
                self.ids.insert(queue.name.to_string(), *id);
            }
        }
        for binding in &declared.bindings {
            if self.has_end_of(binding) && !self.temporary.bindings.contains(binding) {
                self.temporary.bindings.push(binding.clone());
            }
        }
    }

    fn has_end_of(&self, binding: &Binding) -> bool {
        let Topology { exchanges, queues, .. } = &self.temporary;
        exchanges.iter().any(|exchange| joins_exchange(binding, &exchange.name))
            || queues.iter().any(|queue| joins_queue(binding, &queue.name))
    }

    /// The recorded exchanges at the ends of `binding`.
    pub(crate) fn exchanges_of(&self, binding: &Binding) -> Vec<Exchange> {
        let exchanges = self.temporary.exchanges.iter();
        exchanges.filter(|exchange| joins_exchange(binding, &exchange.name)).cloned().collect()
    }

    /// Each queue that expires, with its bindings.
    pub(crate) fn expiring(&self) -> Vec<(String, Vec<Binding>)> {
        let Topology { queues, bindings, .. } = &self.temporary;
        let bound =
            |name: &str| bindings.iter().filter(|it| joins_queue(it, name)).cloned().collect();
        let expiring = queues.iter().filter(|queue| queue.expires.is_some());
        expiring.map(|queue| (queue.name.to_string(), bound(&queue.name))).collect()
    }

    pub(crate) fn remove(&mut self, removed: &Topology) {
        for exchange in &removed.exchanges {
            self.temporary.exchanges.retain(|known| known.name != exchange.name);
            self.remove_bindings(|binding| joins_exchange(binding, &exchange.name));
        }
        for queue in &removed.queues {
            self.remove_queue(&queue.name);
        }
        self.remove_bindings(|binding| removed.bindings.contains(binding));
    }

    pub(crate) fn remove_unless_newer(&mut self, queue: &str, id: i64) {
        if self.ids.get(queue).is_some_and(|known| *known <= id) {
            self.remove_queue(queue);
        }
    }

    fn remove_queue(&mut self, name: &str) {
        self.ids.remove(name);
        self.temporary.queues.retain(|known| known.name != name);
        self.remove_bindings(|binding| joins_queue(binding, name));
    }

    /// Also forgets the auto-delete exchanges that lose their last binding.
    fn remove_bindings(&mut self, is_gone: impl Fn(&Binding) -> bool) {
        let bindings = &mut self.temporary.bindings;
        let gone: Vec<_> = bindings.extract_if(.., |binding| is_gone(binding)).collect();
        let binds = |list: &[Binding], name: &str| list.iter().any(|it| it.exchange == name);
        let is_emptied = |name: &str| binds(&gone, name) && !binds(bindings, name);
        let emptied = self.temporary.exchanges.iter().filter(|it| is_emptied(&it.name));
        let exchanges: Vec<_> = emptied.cloned().collect();
        if !exchanges.is_empty() {
            self.remove(&Topology { exchanges, ..Topology::new() });
        }
    }

    /// In an order in which they can be declared.
    pub(crate) fn entities(&self) -> Vec<Entity> {
        let Topology { exchanges, queues, bindings } = self.temporary.clone();
        let queues = queues.into_iter().map(|queue| Entity::Queue(Box::new(queue)));
        let exchanges = exchanges.into_iter().map(Entity::Exchange);
        exchanges.chain(queues).chain(bindings.into_iter().map(Entity::Binding)).collect()
    }

    fn len(&self) -> usize {
        let Topology { exchanges, queues, bindings } = &self.temporary;
        exchanges.len() + queues.len() + bindings.len()
    }

    /// Returns the topology to look up for [`prune`](Self::prune), whenever it has doubled.
    pub(crate) fn overgrown(&mut self) -> Option<Topology> {
        (self.len() > 2 * self.pruned + 64).then(|| {
            self.pruned = self.len();
            self.temporary.clone()
        })
    }

    pub(crate) fn prune(&mut self, mut looked_up: Topology, found: &Found) {
        looked_up.exchanges.retain(|exchange| found.exchange(&exchange.name).is_none());
        looked_up.queues.retain(|queue| found.queue(&queue.name).is_none());
        let mut indexes = 0..;
        looked_up.bindings.retain(|_| indexes.next().is_some_and(|at| !found.has_binding(at)));
        self.remove(&looked_up);
        self.pruned = self.len();
    }
}

fn joins_exchange(binding: &Binding, name: &str) -> bool {
    binding.exchange == name || matches!(&binding.target, Target::Exchange(to) if to == name)
}

fn joins_queue(binding: &Binding, name: &str) -> bool {
    matches!(&binding.target, Target::Queue(to) if to == name)
}
