//! Takes the snapshot of a service.

use super::{
    health::{PartState, ServiceHealth, ServiceMonitor},
    inventory::{PartEntry, QueueEntry},
    remote::Pauses,
    sampling::Sample,
    snapshot::{LastError, PartSnapshot, QueueSnapshot, ServiceSnapshot},
};
use crate::consumer::{Gauge, RunStats};

impl ServiceMonitor {
    /// Returns what the service does and how it is doing, without I/O.
    ///
    /// The numbers of the broker and the stores are read every 4 seconds. They are unknown right after the start, and
    /// after the service has begun to stop.
    #[must_use]
    pub fn snapshot(&self) -> ServiceSnapshot {
        let (health, inventory, env) = (self.health(), self.inventory(), self.env());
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
            parts: inventory.parts.iter().map(|entry| part(entry, &health, &self.pauses)).collect(),
            sends: inventory.sent.list(),
            outbox: None,
            problems: health.problems,
        }
    }
}

fn part(entry: &PartEntry, health: &ServiceHealth, pauses: &Pauses) -> PartSnapshot {
    let pause = pauses.switch(&entry.name);
    let loops = || health.parts.iter().filter(|it| it.part == entry.name);
    let state = loops().map(|it| &it.state).find(|it| !matches!(it, PartState::Consuming));
    let working = if pause.is_paused() { "paused" } else { PartState::Consuming.as_str() };
    // The relay of sagas would count their events as sagas.
    let stats = loops().filter(|it| entry.name != "sagas" || it.queue != "outbox");
    let stats = stats.map(|it| it.stats).fold(RunStats::default(), RunStats::plus);
    let last_error = entry.gauges.iter().filter_map(|it| it.counters.last_failure.get()).max();
    let queues: Vec<_> = entry.queues.iter().map(queue).collect();
    let waiting = queues.iter().map(|queue| queue.waiting).sum::<Option<u64>>();
    PartSnapshot {
        name: entry.name.clone(),
        state: state.map_or(working, PartState::as_str).to_owned(),
        is_paused: pause.is_paused(),
        pause_refusal: pause.refusal().map(str::to_owned),
        handles: entry.handles.clone(),
        declares: entry.declares.clone(),
        last_error: last_error.map(|(at, message)| LastError { at, message }),
        backlog: waiting.filter(|_| !queues.is_empty()),
        projection_lag: None,
        stuck_sagas: None,
        counters: stats.by_name().into_iter().map(|(name, n)| (name.to_owned(), n)).collect(),
        queues,
    }
}

fn queue(entry: &QueueEntry) -> QueueSnapshot {
    let unsettled = |Gauge { counters, .. }: &Gauge| counters.unsettled(&counters.stats());
    QueueSnapshot {
        name: entry.queue.name.clone(),
        waiting: entry.waiting.value(),
        unsettled: entry.gauge.as_ref().map_or(0, unsettled),
        dead_letter_queue: entry.queue.dead_letter_queue.clone(),
        dead_letters: entry.dead_letters.as_ref().and_then(Sample::value),
    }
}
