//! A client's copy of the catalog, and the queues that it routes a message to.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, atomic::AtomicBool},
};

use async_nats::Subject;
use postrider_core::{Binding, Envelope, Queue, Target, Topology, matching::matches};

use crate::{
    names::Names,
    record::{ConsumerRecord, ExchangeRecord, QueueRecord, Record, Source},
};

#[derive(Debug)]
pub(crate) struct KnownQueue {
    pub(crate) record: QueueRecord,
    pub(crate) queue: Queue,
    pub(crate) subject: Subject,
    pub(crate) stream: String,
    /// When it was last counted.
    pub(crate) was_empty: AtomicBool,
}

#[derive(Debug, Default)]
pub(crate) struct View {
    /// By their subjects, with their first sequence numbers.
    pub(crate) records: HashMap<String, (u64, Record)>,
    /// Includes those that are being deleted.
    pub(crate) queues: HashMap<String, Arc<KnownQueue>>,
    pub(crate) exchanges: HashMap<String, ExchangeRecord>,
    /// By the ID of their queue, and in the order of their start.
    consumers: HashMap<String, BTreeMap<u64, ConsumerRecord>>,
    /// By the ID of their exchange.
    bindings: OnceCell<HashMap<String, Vec<Binding>>>,
}

fn binding(source: &Source, target: &Target) -> Binding {
    let mut binding = source.to_queue("");
    binding.target = target.clone();
    binding
}

impl View {
    pub(crate) fn apply(
        &mut self,
        names: &Names,
        subject: String,
        mut sequence: u64,
        record: Record,
    ) {
        if let Some((sequence, old)) = self.records.remove(&subject) {
            self.forget(sequence, &old);
        }
        match &record {
            Record::Deleted { .. } => return,
            Record::Consumer(consumer) => {
                sequence = consumer.stopped.unwrap_or(sequence);
                self.consumers
                    .entry(consumer.queue_id.clone())
                    .or_default()
                    .insert(sequence, consumer.clone());
            }
            Record::Exchange(exchange) => {
                self.bindings.take();
                self.exchanges.insert(exchange.name.clone(), exchange.clone());
            }
            Record::Queue(record) => {
                let (name, queue) = (&record.arguments.name, record.arguments.queue());
                let (subject, stream) =
                    (names.queue_subject(name).into(), names.queue_stream(name));
                self.bindings.take();
                self.queues.insert(
                    name.clone(),
                    Arc::new(KnownQueue {
                        record: (**record).clone(),
                        queue,
                        subject,
                        stream,
                        was_empty: false.into(),
                    }),
                );
            }
        }
        self.records.insert(subject, (sequence, record));
    }

    fn forget(&mut self, sequence: u64, record: &Record) {
        match record {
            Record::Consumer(ConsumerRecord { queue_id, .. }) => {
                let mut others = self.consumers.remove(queue_id).unwrap_or_default();
                others.remove(&sequence);
                return self
                    .consumers
                    .extend((!others.is_empty()).then(|| (queue_id.clone(), others)));
            }
            // The name may have passed between an exclusive and a durable queue, whose changes have no common order.
            Record::Queue(queue)
                if self
                    .queues
                    .get(&queue.arguments.name)
                    .is_some_and(|it| it.record.id == queue.id) =>
            {
                self.queues.remove(&queue.arguments.name);
            }
            Record::Exchange(exchange) => _ = self.exchanges.remove(&exchange.name),
            _ => {}
        }
        self.bindings.take();
    }

    pub(crate) fn queue(&self, name: &str) -> Option<Arc<KnownQueue>> {
        self.queues.get(name).filter(|it| it.record.remover.is_none()).cloned()
    }

    pub(crate) fn has_queue(&self, name: &str, id: &str) -> bool {
        self.queue(name).is_some_and(|it| it.record.id == id)
    }

    pub(crate) fn consumers(
        &self,
        queue_id: &str,
    ) -> impl Iterator<Item = (&u64, &ConsumerRecord)> {
        self.consumers.get(queue_id).into_iter().flatten()
    }

    /// Whether a consumer has outlived its queue. Relays have none.
    pub(crate) fn has_orphans(&self, is_relay: impl Fn(&str) -> bool) -> bool {
        let queues: HashSet<_> = self.queues.values().map(|it| &it.record.id).collect();
        self.consumers.keys().any(|id| !queues.contains(id) && !is_relay(id))
    }

    pub(crate) fn exchange_of(&self, source: &Source) -> Option<&ExchangeRecord> {
        self.exchanges.get(&source.exchange).filter(|it| it.id == source.exchange_id)
    }

    /// `None` if the target does not exist.
    pub(crate) fn sources(&self, target: &Target) -> Option<&[Source]> {
        match target {
            Target::Queue(name) => {
                self.queue(name).and(self.queues.get(&**name)).map(|it| &*it.record.sources)
            }
            Target::Exchange(name) => self.exchanges.get(&**name).map(|it| &*it.sources),
        }
    }

    pub(crate) fn has_binding(&self, binding: &Binding) -> bool {
        let sources = self.sources(&binding.target).unwrap_or_default();
        sources.iter().any(|it| it.is(binding) && self.exchange_of(it).is_some())
    }

    pub(crate) fn bindings(&self, exchange: &ExchangeRecord) -> &[Binding] {
        let all = self.bindings.get_or_init(|| {
            let queues = self.queues.keys().map(|it| Target::Queue(it.clone().into()));
            let mut all = HashMap::<_, Vec<_>>::new();
            for target in
                queues.chain(self.exchanges.keys().map(|it| Target::Exchange(it.clone().into())))
            {
                for source in self.sources(&target).unwrap_or_default() {
                    all.entry(source.exchange_id.clone())
                        .or_default()
                        .push(binding(source, &target));
                }
            }
            all
        });
        all.get(&exchange.id).map_or(&[], Vec::as_slice)
    }

    /// Returns the bindings of each queue and exchange whose record is older in `other`, as after a restore from a backup.
    pub(crate) fn bindings_newer_than(&self, other: &Self) -> Vec<(Target, Topology)> {
        let newer = self.records.iter().filter_map(|(subject, (sequence, record))| {
            let (_, older) = other.records.get(subject).filter(|it| it.0 < *sequence)?;
            let target = match (record, older) {
                (Record::Queue(new), Record::Queue(old))
                    if new.id == old.id && new.owner.is_none() =>
                {
                    Target::Queue(new.arguments.name.clone().into())
                }
                (Record::Exchange(new), Record::Exchange(old)) if new.id == old.id => {
                    Target::Exchange(new.name.clone().into())
                }
                _ => return None,
            };
            Some((target.clone(), self.leading_to(target)))
        });
        newer.collect()
    }

    /// Returns the exchanges and bindings through which messages reach `target`.
    fn leading_to(&self, target: Target) -> Topology {
        let (mut topology, mut open) = (Topology::new(), vec![target]);
        while let Some(target) = open.pop() {
            let falls_back = |it: &&ExchangeRecord| matches!(&target, Target::Exchange(name) if it.alternate.as_deref() == Some(name));
            let mut earlier: Vec<_> = self.exchanges.values().filter(falls_back).collect();
            for source in self.sources(&target).unwrap_or_default() {
                let Some(exchange) = self.exchange_of(source) else { continue };
                earlier.push(exchange);
                topology.bindings.push(binding(source, &target));
            }
            for exchange in earlier {
                if topology.exchanges.iter().all(|it| it.name != exchange.name) {
                    topology.exchanges.push(exchange.exchange());
                    open.push(Target::Exchange(exchange.name.clone().into()));
                }
            }
        }
        topology
    }

    /// Returns each queue that the exchange of a message leads to, once.
    pub(crate) fn route(
        &self,
        Envelope { address, message, .. }: &Envelope,
    ) -> Vec<Arc<KnownQueue>> {
        let (mut open, mut visited, mut queues) =
            (vec![address.exchange_name()], HashSet::new(), Vec::new());
        while let Some(name) = open.pop() {
            let Some(exchange) = self.exchanges.get(name).filter(|_| visited.insert(name)) else {
                continue;
            };
            let (kind, mut alternate) = (exchange.kind(), exchange.alternate.as_deref());
            for binding in self.bindings(exchange) {
                if matches(kind, binding, address.routing_key(), &message.headers) {
                    alternate = None;
                    match &binding.target {
                        Target::Queue(queue) => queues.push(&**queue),
                        Target::Exchange(next) => open.push(next),
                    }
                }
            }
            open.extend(alternate);
        }
        queues.sort_unstable();
        queues.dedup();
        queues.into_iter().filter_map(|name| self.queue(name)).collect()
    }
}
