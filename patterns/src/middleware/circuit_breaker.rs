//! An open circuit holds messages instead of cancelling the consumer, because one of them serves as the probe.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Env, clamp_setting};
use tokio::{
    sync::{Notify, watch},
    time::sleep_until,
};

use super::{
    CircuitState, Middleware, Next,
    circuit::{Admission, CallOutcome, Circuit, Permit, Threshold},
};
use crate::{
    consumer::Context,
    error::{ErrorClass, HandlerError},
};

/// Longer than a process runs, and short enough to add to any instant.
const MAX_DURATION: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

type Counts = Arc<dyn Fn(&HandlerError) -> bool + Send + Sync>;

/// Pauses handlers while a dependency fails. Clones share one circuit for several workers.
///
/// Too many failures open the circuit. Messages then wait, up to the prefetch, without being counted as failed.
/// After [some time](Self::open_for), one message is handled as a probe. Its result closes or reopens the circuit.
///
/// Waiting messages are requeued when the worker stops and after [`MAX_WAIT`](super::MAX_WAIT). RPC requests are
/// rejected shortly before their deadline.
///
/// Failures are retryable errors, panics and timeouts, except [`Conflict`](ErrorClass::Conflict) and
/// [`Cancelled`](ErrorClass::Cancelled). Other errors do not affect the circuit. Set a `handler_timeout`, because
/// all messages wait for the probe.
///
/// # Example: protect a database
///
/// ```
/// use std::time::Duration;
/// use postrider::{Worker, middleware::{CircuitBreaker, CircuitState}};
///
/// let database = CircuitBreaker::after_failures(5).open_for(Duration::from_secs(20));
/// let reports = Worker::new("reports").with(database.clone());
/// let imports = Worker::new("imports").with(database.clone());
/// assert_eq!(database.state(), CircuitState::Closed);
/// # drop((reports, imports));
/// ```
#[derive(Clone)]
pub struct CircuitBreaker {
    shared: Arc<Shared>,
    counts: Counts,
}

struct Shared {
    circuit: Mutex<Circuit>,
    state: watch::Sender<CircuitState>,
    probe_ended: Notify,
}

impl CircuitBreaker {
    /// Creates a circuit that opens after this number of consecutive failures, at least 1.
    #[must_use]
    pub fn after_failures(failures: u32) -> Self {
        let failures = clamp_setting("CircuitBreaker::after_failures", failures, 1..=u32::MAX);
        Self::new(Threshold::Consecutive(failures))
    }

    /// Creates a circuit that opens when the fraction `failed` (0 to 1) of the calls in the last `window` has
    /// failed. It stays closed while the window has fewer than `min_calls` calls.
    #[must_use]
    pub fn at_ratio(failed: f64, window: Duration, min_calls: u32) -> Self {
        // A fraction above 1 is never reached, so the circuit stays closed.
        let failed = if failed > 1.0 {
            failed
        } else {
            clamp_setting("CircuitBreaker::at_ratio", failed, 0.0..=1.0)
        };
        Self::new(Threshold::Ratio { failed, window: window.min(MAX_DURATION), min_calls })
    }

    fn new(threshold: Threshold) -> Self {
        let circuit = Circuit::new(threshold, Duration::from_secs(30));
        let shared = Shared {
            state: watch::Sender::new(circuit.state()),
            circuit: Mutex::new(circuit),
            probe_ended: Notify::new(),
        };
        Self { shared: Arc::new(shared), counts: Arc::new(is_failure) }
    }

    /// Sets how long the circuit stays open before a probe, for all clones. Default: 30 seconds.
    #[must_use]
    pub fn open_for(self, time: Duration) -> Self {
        self.shared.circuit().set_open_for(time.min(MAX_DURATION));
        self
    }

    /// Sets which errors count as failures, for this clone only.
    #[must_use]
    pub fn counting(
        mut self,
        is_failure: impl Fn(&HandlerError) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.counts = Arc::new(is_failure);
        self
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> CircuitState {
        *self.shared.state.borrow()
    }

    /// Returns a receiver of state changes.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<CircuitState> {
        self.shared.state.subscribe()
    }
}

fn is_failure(error: &HandlerError) -> bool {
    let class = error.class();
    class.is_retryable() && !matches!(class, ErrorClass::Conflict | ErrorClass::Cancelled)
}

#[async_trait]
impl Middleware for CircuitBreaker {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let mut admitted = next.wait_for(self.shared.pass(context.env())).await?;
        let result = next.run(context).await;
        admitted.outcome = match &result {
            Ok(()) => CallOutcome::Success,
            Err(error) if error.postponed().is_some() => CallOutcome::Unrelated,
            Err(error) if !error.is_unhandled() && (self.counts)(error) => CallOutcome::Failure,
            Err(_) => CallOutcome::Unrelated,
        };
        result
    }

    /// If a message passed the same circuit twice, a probe would wait for itself.
    fn resource_id(&self) -> Option<usize> {
        Some(Arc::as_ptr(&self.shared).addr())
    }
}

impl Shared {
    fn circuit(&self) -> MutexGuard<'_, Circuit> {
        self.circuit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Circuit) -> T) -> T {
        let mut circuit = self.circuit();
        let result = change(&mut circuit);
        // Published under the lock, so that receivers see the states in order.
        let now = circuit.state();
        let has_changed = self.state.send_if_modified(|state| std::mem::replace(state, now) != now);
        drop(circuit);
        if has_changed {
            tracing::warn!(state = ?now, "circuit breaker changed its state");
        }
        result
    }

    async fn pass(&self, env: &Env) -> AdmittedCall<'_> {
        loop {
            // Created before the check, so that no notification is missed.
            let probe_ended = self.probe_ended.notified();
            match self.change(|circuit| circuit.admit(env.now())) {
                Admission::Admitted(permit) => {
                    let env = env.clone();
                    return AdmittedCall {
                        shared: self,
                        permit,
                        env,
                        outcome: CallOutcome::Unrelated,
                    };
                }
                Admission::WaitUntil(moment) => sleep_until(moment).await,
                Admission::WaitForProbe => probe_ended.await,
            }
        }
    }
}

struct AdmittedCall<'a> {
    shared: &'a Shared,
    permit: Permit,
    env: Env,
    outcome: CallOutcome,
}

impl Drop for AdmittedCall<'_> {
    fn drop(&mut self) {
        let now = self.env.now();
        self.shared.change(|circuit| circuit.record(self.permit, self.outcome, now));
        self.shared.probe_ended.notify_waiters();
    }
}

impl fmt::Debug for CircuitBreaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CircuitBreaker").field("state", &self.state()).finish_non_exhaustive()
    }
}
