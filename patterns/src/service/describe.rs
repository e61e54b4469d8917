//! Takes the snapshot of a service.

use postrider_core::ConsumerHealth;

use super::{
    health::{PartState, ServiceHealth, ServiceMonitor},
    inventory::{Inventory, PartEntry, QueueEntry, StoreEntry, is_relay},
    part::Phase,
    remote::Pauses,
    sampling::{Progress, Sample, prefetched},
    snapshot::{
        LastError, OutboxSnapshot, PartSnapshot, QueueSnapshot, RunningMessage, ServiceSnapshot,
    },
};
use crate::{
    consumer::{Gauge, RunStats},
    error::truncate,
};

/// A snapshot must fit into one message.
const MAX_RUNNING: usize = 20;
const MAX_NAME_BYTES: usize = 255;

impl ServiceMonitor {
    /// Returns what the service does and how it is doing, without I/O.
    ///
    /// The numbers of the broker and the stores are read every 4 seconds. They are unknown right after the start, and
    /// after the service has begun to stop.
    #[must_use]
    pub fn snapshot(&self) -> ServiceSnapshot {
        let (health, inventory, env) = (self.health(), self.inventory(), self.env());
        let consumers = self.transport.health().consumers;
        ServiceSnapshot {
            version: ServiceSnapshot::VERSION,
            service: self.service().to_owned(),
            instance: inventory.instance.clone(),
            host: env.host().to_owned(),
            started_at: inventory.started_at,
            taken_at: env.timestamp(),
            phase: health.phase.as_str().to_owned(),
            live: health.is_live(),
            ready: health.is_ready(),
            parts: inventory
                .parts
                .iter()
                .map(|entry| part(entry, inventory, &health, &self.pauses, &consumers))
                .collect(),
            sends: inventory.sent.list(),
            outbox: outbox(inventory.stores.iter()),
            problems: health.problems,
        }
    }
}

/// Adds up the outboxes of the stores. `None` without a store, or if one is unknown.
fn outbox<'a>(stores: impl Iterator<Item = &'a StoreEntry>) -> Option<OutboxSnapshot> {
    let outboxes: Option<Vec<_>> = stores.map(|store| store.outbox.value()).collect();
    outboxes?.into_iter().reduce(|sum, next| OutboxSnapshot {
        waiting: sum.waiting + next.waiting,
        oldest_age_seconds: sum.oldest_age_seconds.max(next.oldest_age_seconds),
        unpublished: sum.unpublished + next.unpublished,
    })
}

fn part(
    entry: &PartEntry,
    inventory: &Inventory,
    health: &ServiceHealth,
    pauses: &Pauses,
    consumers: &[ConsumerHealth],
) -> PartSnapshot {
    let pause = pauses.switch(&entry.name);
    let working = if pause.is_paused() { "paused" } else { PartState::Consuming.as_str() };
    let mut states = health.parts.iter().filter(|it| it.part == entry.name).map(|it| &it.state);
    let state = states.find(|it| !matches!(it, PartState::Consuming));
    // The relay of sagas or a scheduler would count messages as sagas or ticks.
    let is_counted = |it: &&Gauge| entry.gauges.len() == 1 || !is_relay(entry.phase, it);
    let stats = entry.gauges.iter().filter(is_counted).map(|it| it.counters.stats());
    let stats = stats.fold(RunStats::default(), RunStats::plus);
    let last_error = entry.gauges.iter().filter_map(|it| it.counters.last_failure.get()).max();
    let dead = entry.gauges.iter().filter_map(|it| it.counters.last_dead_letter.get()).max();
    let (running, count) = running(entry);
    let mut part = PartSnapshot {
        name: entry.name.clone(),
        state: state.map_or(working, PartState::as_str).to_owned(),
        is_paused: pause.is_paused(),
        pause_refusal: pause.refusal().map(str::to_owned),
        handles: entry.handles.clone(),
        queues: entry.queues.iter().map(|it| queue(it, consumers)).collect(),
        declares: entry.declares.clone(),
        last_error: last_error.map(|(at, message)| LastError { at, message }),
        last_dead_letter: dead.map(|(at, message)| LastError { at, message }),
        counters: stats.by_name().into_iter().map(|(name, n)| (name.to_owned(), n)).collect(),
        parked_tasks: entry.gauges.iter().find_map(|it| it.counters.parked()),
        running,
        running_count: Some(count),
        ..PartSnapshot::default()
    };
    match entry.progress.as_ref().map(Sample::value) {
        Some(Some(Progress::Projection { lag })) => {
            (part.backlog, part.projection_lag) = (Some(lag), Some(lag));
        }
        Some(Some(Progress::Sagas { unfinished, stuck })) => {
            (part.backlog, part.stuck_sagas) = (Some(unfinished), Some(stuck));
        }
        None if entry.phase == Phase::Relays => {
            let stores = inventory.stores.iter().filter(|store| store.parts.contains(&entry.name));
            part.backlog = outbox(stores).map(|outbox| outbox.waiting);
        }
        None if !part.queues.is_empty() => {
            let waiting: Option<u64> = part.queues.iter().map(|queue| queue.waiting).sum();
            part.backlog = waiting.map(|waiting| waiting + part.parked_tasks.unwrap_or(0));
        }
        _ => {}
    }
    part
}

/// Returns the oldest messages in the handlers of a part, and the number of all.
fn running(entry: &PartEntry) -> (Vec<RunningMessage>, u64) {
    let mut all: Vec<_> =
        entry.gauges.iter().flat_map(|it| it.counters.in_progress.list()).collect();
    all.sort_by_key(|started| started.at);
    let cut = |text: &str| truncate(text, MAX_NAME_BYTES).into_owned();
    let oldest = all.iter().take(MAX_RUNNING).map(|started| {
        let (message, address) = (&started.envelope.message, &started.envelope.address);
        RunningMessage {
            id: message.message_id.as_deref().or(message.correlation_id.as_deref()).map(cut),
            message_type: cut(message
                .message_type
                .as_deref()
                .unwrap_or_else(|| address.routing_key())),
            attempt: started.attempt,
            age_ms: started.at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        }
    });
    (oldest.collect(), all.len() as u64)
}

fn queue(entry: &QueueEntry, consumers: &[ConsumerHealth]) -> QueueSnapshot {
    let unsettled = |Gauge { counters, .. }: &Gauge| counters.unsettled(&counters.stats());
    let letters = entry.dead_letters.as_ref().and_then(Sample::value);
    QueueSnapshot {
        name: entry.queue.name.clone(),
        waiting: entry.waiting.value(),
        unsettled: entry.gauge.as_ref().map_or(0, unsettled),
        prefetched: prefetched(consumers, &entry.queue.name, entry.gauge.as_ref()),
        dead_letter_queue: entry.queue.dead_letter_queue.clone(),
        dead_letters: letters.map(|it| it.count),
        dead_letters_removed_at: letters.and_then(|it| it.removed_at),
        uncounted_dead_letters: letters
            .zip(entry.gauge.as_ref())
            .map(|(it, gauge)| it.added_by(gauge))
            .filter(|count| *count > 0),
    }
}
