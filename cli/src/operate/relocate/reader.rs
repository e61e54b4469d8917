//! Reads the messages of the file in the order in which they are copied.

use std::collections::VecDeque;

use postrider::{
    core::{Envelope, Queue, Target, Topology, matching::matches},
    transport_sqlite::snapshot::{Cursor, Snapshot, Waiting},
};

use super::digest;
use crate::Result;

pub(super) struct Source {
    pub(super) file: Snapshot,
    pub(super) topology: Topology,
}

/// A message in the file.
pub(super) struct Found<'a> {
    /// The queue that receives it.
    pub(super) queue: &'a Queue,
    /// It stays the same when the message becomes due, or returns from a consumer.
    pub(super) id: u128,
    pub(super) envelope: Envelope,
    /// Whether it is a dead letter that no queue takes. `queue` is then the one that keeps it.
    pub(super) is_stranded: bool,
}

impl<'a> Found<'a> {
    pub(super) fn new(queue: &'a Queue, waiting: &Waiting) -> Self {
        let envelope = waiting.envelope.clone();
        let id =
            digest(blake3::Hasher::new().update(&waiting.identity).update(&envelope.message.body));
        Self { queue, id, envelope, is_stranded: false }
    }
}

pub(super) struct Reader<'a> {
    source: &'a Source,
    cursors: VecDeque<(&'a Queue, Cursor)>,
    routed: Vec<Found<'a>>,
}

impl Source {
    /// The delayed messages of all queues come last, because no later attempt can delete them from the broker.
    pub(super) fn messages(&self) -> Reader<'_> {
        let queues = &self.topology.queues;
        let ready = queues.iter().map(|it| (it, Cursor::ready(&it.name)));
        let later = queues.iter().map(|it| (it, Cursor::later(&it.name)));
        Reader { source: self, cursors: ready.chain(later).collect(), routed: Vec::new() }
    }

    fn route(&self, Envelope { address, message, .. }: &Envelope) -> Vec<&Queue> {
        let Topology { exchanges, queues, bindings } = &self.topology;
        let key = address.routing_key();
        let mut targets = vec![match address.exchange_name() {
            "" => Target::Queue(key.to_owned().into()),
            name => Target::Exchange(name.to_owned().into()),
        }];
        let mut visited = 0;
        while let Some(target) = targets.get(visited) {
            visited += 1;
            let Target::Exchange(name) = target else { continue };
            let Some(exchange) = exchanges.iter().find(|it| it.name == *name) else { continue };
            let bound = bindings.iter().filter(|it| {
                it.exchange == exchange.name && matches(exchange.kind, it, key, &message.headers)
            });
            let mut next: Vec<_> = bound.map(|it| it.target.clone()).collect();
            if next.is_empty() {
                next.extend(exchange.alternate.clone().map(Target::Exchange));
            }
            next.retain(|it| !targets.contains(it));
            targets.extend(next);
        }
        queues.iter().filter(|it| targets.contains(&Target::Queue(it.name.clone()))).collect()
    }
}

impl<'a> Reader<'a> {
    pub(super) fn read(&mut self) -> Result<Option<Found<'a>>> {
        while self.routed.is_empty() {
            let Some((queue, cursor)) = self.cursors.front_mut() else { return Ok(None) };
            let Some(waiting) = self.source.file.next(cursor)? else {
                self.cursors.pop_front();
                continue;
            };
            if !waiting.is_dead {
                return Ok(Some(Found::new(queue, &waiting)));
            }
            // Routed here, so that it is checked and counted like the other messages of its dead-letter queue.
            let targets = self.source.route(&waiting.envelope);
            if targets.is_empty() {
                return Ok(Some(Found { is_stranded: true, ..Found::new(queue, &waiting) }));
            }
            self.routed.extend(targets.into_iter().map(|it| Found::new(it, &waiting)));
        }
        Ok(self.routed.pop())
    }
}
