use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

use postrider_core::{Error, Transport, watch};
use tokio::{task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{Counters, Flush, RunStats};
use crate::background::spawn_boxed;

const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

/// A running server, subscription or worker.
///
/// Dropping it aborts the handlers, and their messages return to the queue. Use
/// [`stop`](Self::stop) to let them finish.
#[derive(Debug)]
#[must_use = "dropping it aborts the handlers"]
pub struct Running {
    gauge: Gauge,
    stop: CancellationToken,
    abort: CancellationToken,
    task: Option<JoinHandle<()>>,
    /// Set if it consumes from a broker. The wrapper keeps this type unwind safe.
    transport: Option<AssertUnwindSafe<Arc<dyn Transport>>>,
    /// The results at an early stop.
    before_stop: Option<RunStats>,
    requests_ended: Arc<OnceLock<CancellationToken>>,
}

/// The live status of a consume loop.
#[derive(Debug, Clone)]
pub(crate) struct Gauge {
    pub(crate) queue: Arc<str>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) state: watch::Receiver<State>,
    /// `None` if unknown.
    pub(crate) capacity: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub(crate) enum State {
    #[default]
    Running,
    /// Waiting for a condition before consuming.
    #[cfg_attr(not(feature = "routing"), expect(dead_code, reason = "only routers wait"))]
    Held,
    Ended(Option<Arc<Error>>),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct LoopControl {
    pub(crate) state: watch::Sender<State>,
    pub(crate) stop: CancellationToken,
    pub(crate) abort: CancellationToken,
}

/// The messages that were being handled when a stop began.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct StopReport {
    /// The number of messages that were handled to the end.
    pub finished: u64,
    /// Messages that returned to the queue without counting a failure: their handlers were aborted, or they were still
    /// waiting, for example in a middleware or behind another event of their key.
    pub released: u64,
    /// The IDs of the [`released`](Self::released) messages that have one.
    pub unfinished: Vec<String>,
    /// Messages whose handlers block their threads and could not be aborted. Each is settled when
    /// its handler ends or reaches an await.
    pub still_running: u64,
    /// What the broker has not confirmed, as sentences, for example after a lost connection. Finished messages may then be
    /// delivered again. The parts of a service have this in [one list](crate::service::ServiceReport::unconfirmed) instead.
    pub unconfirmed: Vec<String>,
    /// Whether messages were left at the deadline.
    is_interrupted: bool,
}

impl StopReport {
    /// Returns whether all handlers ended before the deadline, and nothing is [unconfirmed](Self::unconfirmed). Messages that
    /// were only waiting do not count, although they are [`released`](Self::released).
    #[must_use]
    pub const fn is_clean(&self) -> bool {
        !self.is_interrupted && self.unconfirmed.is_empty()
    }

    /// `before` are the results when the stop began. `at_deadline` are those when it aborted the rest, if it had to.
    pub(crate) fn new(
        counters: &Counters,
        before: RunStats,
        at_deadline: Option<RunStats>,
    ) -> Self {
        let after = counters.stats();
        let finished =
            |stats: RunStats| stats.acked + stats.retried + stats.dead_lettered + stats.postponed;
        let still_running = counters.unsettled(&after);
        Self {
            finished: finished(after) - finished(before),
            released: after.released - before.released,
            unfinished: counters.take_unfinished(),
            still_running,
            unconfirmed: Vec::new(),
            is_interrupted: counters.unrecorded.load(Ordering::Relaxed) > 0
                || at_deadline
                    .is_some_and(|then| after.released > then.released || still_running > 0),
        }
    }

    #[cfg(feature = "routing")]
    pub(crate) fn plus(mut self, other: Self) -> Self {
        self.finished += other.finished;
        self.released += other.released;
        self.unfinished.extend(other.unfinished);
        self.still_running += other.still_running;
        self.is_interrupted |= other.is_interrupted;
        self
    }
}

impl Running {
    pub(crate) fn spawn(
        queue: &str,
        counters: Arc<Counters>,
        capacity: Option<u64>,
        control: &LoopControl,
        consume_loop: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let state = control.state.subscribe();
        Self {
            gauge: Gauge { queue: queue.into(), counters, state, capacity },
            stop: control.stop.clone(),
            abort: control.abort.clone(),
            task: Some(spawn_boxed(consume_loop)),

            transport: None,
            before_stop: None,
            requests_ended: Arc::default(),
        }
    }

    /// Sets the transport that must have the settlements of the loop before a stop returns.
    pub(crate) fn on(mut self, transport: Arc<dyn Transport>) -> Self {
        self.transport = Some(AssertUnwindSafe(transport));
        self
    }

    /// Passes the token of an [early stop](Self::stop_early) to the loop.
    pub(super) fn serving_awaited(
        mut self,
        requests_ended: Arc<OnceLock<CancellationToken>>,
    ) -> Self {
        self.requests_ended = requests_ended;
        self
    }

    pub(crate) fn transport(&self) -> Option<Arc<dyn Transport>> {
        self.transport.as_deref().cloned()
    }

    pub(crate) fn gauge(&self) -> Gauge {
        self.gauge.clone()
    }

    /// The consumed queue. A server of commands has several, and returns `commands_{service}`.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.gauge.queue
    }

    /// Whether it consumes messages, or will do so.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !matches!(*self.gauge.state.borrow(), State::Ended(_))
    }

    #[cfg(feature = "routing")]
    pub(crate) fn is_held(&self) -> bool {
        matches!(*self.gauge.state.borrow(), State::Held)
    }

    /// Returns the results so far.
    #[must_use]
    pub fn stats(&self) -> RunStats {
        self.gauge.counters.stats()
    }

    /// Waits until it stops consuming, for example because the queue was deleted. Cancellation
    /// safe.
    ///
    /// # Errors
    ///
    /// The error that ended the consumer.
    pub async fn ended(&self) -> Result<(), Arc<Error>> {
        let mut state = self.gauge.state.clone();
        match state.wait_for(|state| matches!(state, State::Ended(_))).await.as_deref() {
            Ok(State::Ended(Some(error))) => Err(Arc::clone(error)),
            _ => Ok(()),
        }
    }

    /// Stops consuming and waits until the running handlers have finished. After `deadline`, or if
    /// the future is dropped, they are aborted and their messages return to the queue.
    ///
    /// It then waits until the broker has the acknowledgements, until the deadline and for at least two seconds. What is still
    /// missing is [`unconfirmed`](StopReport::unconfirmed). The transport stays open.
    ///
    /// A handler that blocks its thread cannot be aborted. It is reported as
    /// [`still_running`](StopReport::still_running) half a second after the deadline.
    pub async fn stop(self, deadline: Duration) -> StopReport {
        let flush = Flush::begin(self.transport());
        flush.after(deadline, self.stop_or(deadline, &CancellationToken::new())).await
    }

    /// Stops consuming, and lets the handlers go on. A worker still runs the tasks that this process awaits, until
    /// `requests_ended` is cancelled. A later stop waits for that.
    pub(crate) fn stop_early(&mut self, requests_ended: &CancellationToken) {
        self.before_stop = self.before_stop.or(Some(self.stats()));
        self.requests_ended.get_or_init(|| requests_ended.clone());
        self.stop.cancel();
    }

    /// `hurry` ends the deadline early. The caller needs a [`Flush`].
    pub(crate) async fn stop_or(
        mut self,
        deadline: Duration,
        hurry: &CancellationToken,
    ) -> StopReport {
        let (before, mut at_deadline) = (self.before_stop.unwrap_or_else(|| self.stats()), None);
        self.stop.cancel();
        if let Some(mut task) = self.task.take()
            && !matches!(
                hurry.run_until_cancelled(timeout(deadline, &mut task)).await,
                Some(Ok(_ended))
            )
        {
            at_deadline = Some(self.stats());
            self.abort.cancel();
            let _ended = timeout(ABORT_TIMEOUT, task).await;
        }

        StopReport::new(&self.gauge.counters, before, at_deadline)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.cancel();
        self.abort.cancel();
    }
}
