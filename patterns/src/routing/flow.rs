use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{join_all, select_all};
use postrider_core::Env;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{table::RoutingTable, tap::Tap};
use crate::{
    background,
    consumer::{Flush, Gauge, RunStats, Running, State, StopReport},
};

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, number: u64) {
        self.0.fetch_add(number, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(super) struct FlowCounters {
    pub(super) sent: Counter,
    pub(super) dropped: Counter,
    pub(super) tapped: Counter,
    pub(super) tap_dropped: Counter,
    pub(super) duplicates: Counter,
    pub(super) complete: Counter,
    pub(super) incomplete: Counter,
}

/// Counters of a router, splitter or aggregator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct FlowStats {
    /// Outcomes of the consumed messages.
    pub run: RunStats,
    /// Outcomes of requests to list or change the rules, while the router is [controlled](super::Router::controlled).
    pub control: Option<RunStats>,
    /// Messages that were sent and confirmed by the broker, without those of the wire tap.
    pub sent: u64,
    /// Messages that rules dropped, or without parts.
    pub dropped: u64,
    /// Copies that the wire tap sent.
    pub tapped: u64,
    /// Copies that the wire tap dropped, because its buffer was full or publishing failed.
    pub tap_dropped: u64,
    /// Duplicate messages in an aggregator.
    pub duplicates: u64,
    /// Groups of an aggregator that were completed.
    pub complete: u64,
    /// Groups of an aggregator that ended incomplete.
    pub incomplete: u64,
}

/// A running router, splitter or aggregator. Dropping it stops it at once and requeues unfinished messages.
#[must_use = "dropping the flow stops it at once"]
pub struct Flow {
    running: Vec<Running>,
    control: Option<Control>,
    counters: Arc<FlowCounters>,
    table: Option<watch::Receiver<Arc<RoutingTable>>>,
    tap: Option<Tap>,
    env: Env,
}

struct Control {
    /// Dropped before the server, so that a requested stop is not logged.
    watched: DropGuard,
    running: Running,
}

impl Flow {
    pub(super) fn new(running: Vec<Running>, counters: Arc<FlowCounters>, env: Env) -> Self {
        Self { running, control: None, counters, table: None, tap: None, env }
    }

    pub(super) fn showing(mut self, table: watch::Receiver<Arc<RoutingTable>>) -> Self {
        self.table = Some(table);
        self
    }

    pub(super) fn tapped(mut self, tap: Option<Tap>) -> Self {
        self.tap = tap;
        self
    }

    pub(super) fn controlled(mut self, running: Running) -> Self {
        let watched = background::spawn(log_end_of_control(running.gauge()));
        self.control = Some(Control { watched, running });
        self
    }

    fn loops(&self) -> impl Iterator<Item = &Running> {
        self.running.iter().chain(self.control.as_ref().map(|control| &control.running))
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        self.loops().map(Running::gauge).collect()
    }

    /// Returns the consumed queues.
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        self.running.iter().map(Running::queue)
    }

    /// Returns whether all queues are consumed, including the one for changes of the rules. A router that
    /// [waits](Self::is_held) for its first rules counts as running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.loops().all(Running::is_running)
    }

    /// Returns whether a controlled router waits for its first rules.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.running.iter().any(Running::is_held)
    }

    /// Returns whether the rules can be changed at run time. If the control server of a
    /// [controlled](super::Router::controlled) router has ended, the router keeps its rules until it is restarted.
    #[must_use]
    pub fn is_controlled(&self) -> bool {
        self.control.as_ref().is_some_and(|control| control.running.is_running())
    }

    /// Waits until the consumer of a queue ends, for example because the queue was deleted. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The error that ended the consumer.
    pub async fn ended(&self) -> Result<(), Arc<postrider_core::Error>> {
        select_all(self.loops().map(|running| Box::pin(running.ended()))).await.0
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> FlowStats {
        let counters = &*self.counters;
        FlowStats {
            run: self.running.iter().map(Running::stats).fold(RunStats::default(), RunStats::plus),
            control: self
                .control
                .as_ref()
                .filter(|control| control.running.is_running())
                .map(|control| control.running.stats()),
            sent: counters.sent.get(),
            dropped: counters.dropped.get(),
            tapped: counters.tapped.get(),
            tap_dropped: counters.tap_dropped.get(),
            duplicates: counters.duplicates.get(),
            complete: counters.complete.get(),
            incomplete: counters.incomplete.get(),
        }
    }

    /// Returns the current rules, or `None` for splitters, aggregators and [computed
    /// recipients](super::Router::recipients).
    #[must_use]
    pub fn table(&self) -> Option<Arc<RoutingTable>> {
        self.table.as_ref().map(|table| Arc::clone(&table.borrow()))
    }

    /// Stops consuming and finishes the received messages and the copies of the wire tap. After `deadline`, or if the
    /// future is dropped, the remaining messages are requeued. It waits for the broker as [`Running::stop`] does.
    pub async fn stop(self, deadline: Duration) -> StopReport {
        let flush = Flush::begin(self.loops().filter_map(Running::transport));
        flush.after(deadline, self.stop_or(deadline, &CancellationToken::new())).await
    }

    /// Like [`stop`](Self::stop), but ends at once when `abort` is cancelled.
    pub(crate) async fn stop_or(self, deadline: Duration, abort: &CancellationToken) -> StopReport {
        let until = self.env.deadline(deadline);
        let Self { running, control, tap, .. } = self;
        let control = control.map(|Control { watched, running }| {
            drop(watched);
            running
        });
        let stops =
            running.into_iter().chain(control).map(|running| running.stop_or(deadline, abort));
        let reports = join_all(stops).await;
        if let Some(tap) = tap {
            let _rest = abort.run_until_cancelled(tap.stop(until)).await;
        }
        reports.into_iter().fold(StopReport::default(), StopReport::plus)
    }
}

async fn log_end_of_control(mut control: Gauge) {
    let ended = control.state.wait_for(|state| matches!(state, State::Ended(_))).await;
    let error = match ended.as_deref() {
        Ok(State::Ended(Some(error))) => error.to_string(),
        _ => "the queue was deleted".to_owned(),
    };
    tracing::error!(
        queue = &*control.queue,
        error,
        "control of the router ended; its rules cannot be changed"
    );
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flow")
            .field("queues", &self.queues().collect::<Vec<_>>())
            .field("stats", &self.stats())
            .finish_non_exhaustive()
    }
}
