use std::{
    mem,
    ops::Deref,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Escaped, Result, Transport, sync::lock, watch};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{instance::Instance, watch::SagaWatch};
use crate::{
    background::spawn_boxed,
    consumer::{Flush, Gauge, Running, State, StopReport},
    error::SagaError,
    outbox::{Hold, HoldExtension},
    saga::{
        client::{SagaClient, result_of},
        format::UNFINISHED,
    },
    store::{Changes, Store},
};

/// The time in which tasks end after they were aborted, unless they block their thread.
const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

/// It can follow the deadline of a stop, so it must fit into the rest of a grace period.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts and executes sagas. It dereferences to [`SagaClient`], which observes and controls them.
///
/// When the last clone is dropped, its sagas are interrupted at once, and other instances continue them after the lease.
/// Use [`stop`](Self::stop) to hand them over without a delay.
#[derive(Debug, Clone)]
#[must_use = "dropping it stops the sagas"]
pub struct RunningSagas {
    client: SagaClient,
    instance: Arc<Instance>,
    state: watch::Sender<State>,
    _abort: Arc<DropGuard>,
    /// The outbox relay and the consumer of requests, until a stop.
    tasks: Arc<Mutex<Vec<Running>>>,
    hold: Hold,
}

impl RunningSagas {
    pub(super) fn new(instance: Arc<Instance>, tasks: Vec<Running>, hold: Hold) -> Self {
        let (client, state) = (instance.client(), watch::Sender::default());
        spawn_boxed(run(Arc::clone(&instance)));
        let abort = instance.abort.clone().drop_guard();
        let tasks = Arc::new(Mutex::new(tasks));
        Self { client, instance, state, _abort: Arc::new(abort), tasks, hold }
    }

    /// As [`SagaClient::starting_for`].
    #[doc(hidden)]
    pub fn starting_for(
        mut self,
        handler: Option<&crate::consumer::Context>,
        metadata: Option<Arc<serde_json::Value>>,
    ) -> Self {
        self.client = self.client.starting_for(handler, metadata);
        self
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let sagas = Gauge {
            queue: "sagas".into(),
            counters: Arc::clone(&self.instance.counters),
            state: self.state.subscribe(),
            capacity: None,
        };
        [sagas].into_iter().chain(lock(&self.tasks).iter().map(Running::gauge)).collect()
    }

    pub(crate) fn watch(&self) -> SagaWatch {
        SagaWatch::new(&self.instance)
    }

    pub(crate) fn check_function(&self, name: &str) -> Result<()> {
        self.instance.function_named(name).map(drop)
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.instance.store)
    }

    /// Keeps the relay waiting, unless it has begun to publish.
    pub(crate) fn hold_outbox(&self) -> HoldExtension {
        self.hold.extend()
    }

    /// Interrupts all sagas when the guard is dropped.
    pub(crate) fn abort_guard(&self) -> DropGuard {
        self.instance.abort.clone().drop_guard()
    }

    /// Runs a saga and returns its result.
    ///
    /// The saga is identified by its ID. If it was started before, also by another instance, this waits for its result or
    /// returns it at once.
    ///
    /// Cancellation safe: the saga continues if the future is dropped.
    ///
    /// Prefer `Postrider::saga` with [`SagaRef::run`](crate::saga::SagaRef::run), whose types the compiler checks.
    ///
    /// # Errors
    ///
    /// - [`SagaError::Failed`] if the saga has failed and its steps were undone
    /// - [`SagaError::Stuck`] if the saga needs an operator or a new release
    /// - [`SagaError::Other`] with the errors of [`start_saga`](Self::start_saga), if the result cannot be decoded, or if
    ///   this instance is stopped. The saga may be running. To continue waiting, call this again
    pub async fn run<T: DeserializeOwned>(
        &self,
        name: &str,
        saga_id: &str,
        input: &impl Serialize,
    ) -> Result<T, SagaError> {
        let start = self.start_of(name, saga_id, input)?;
        let outcome = self.instance.outcomes.subscribe(saga_id);
        let is_new = self.instance.start_once(&start, None).await?;
        result_of(self.outcome(saga_id, Some(outcome), is_new).await?)
    }

    /// Starts a saga. When it returns, the saga is stored. Does nothing if the saga was started before.
    ///
    /// Cancellation safe: the saga may have been started if the future is dropped.
    ///
    /// Prefer `Postrider::saga` with [`SagaRef::start`](crate::saga::SagaRef::start), whose input the compiler checks.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Mismatch`] if a saga with this ID has another name, input or [tenant](crate::store::Tenant). Only
    ///   sets in the input may have another order
    /// - [`ErrorKind::Invalid`] if there is no function with this name, if the ID is empty or exceeds 1,019 bytes, if the
    ///   input cannot be encoded or the function cannot decode it, or if the function
    ///   [breaks a rule](crate::saga::StuckReason) at its start
    /// - the errors of the store. After [`ErrorKind::Unknown`], the saga may have been started
    pub async fn start_saga(
        &self,
        name: &str,
        saga_id: &str,
        input: &impl Serialize,
    ) -> Result<()> {
        self.instance.start_once(&self.start_of(name, saga_id, input)?, None).await.map(drop)
    }

    /// Returns the changes that start a saga, to commit them together with others: in a transaction of your own, or with
    /// the reply of a [handler](crate::Context::completion). After their commit, any instance runs the saga.
    ///
    /// The changes are empty if the saga was started before. If it is started between this call and the commit, the
    /// commit fails with [`ErrorKind::Conflict`] and changes nothing; call this again then.
    ///
    /// The function runs until its first steps, which are not sent. Its time and its first sleeps count from now.
    /// Cancellation safe.
    ///
    /// Prefer `Postrider::saga` with [`SagaRef::start_on_commit`](crate::saga::SagaRef::start_on_commit).
    ///
    /// # Errors
    ///
    /// As [`start_saga`](Self::start_saga), but nothing is stored.
    pub async fn prepare_start(
        &self,
        name: &str,
        saga_id: &str,
        input: &impl Serialize,
    ) -> Result<Changes> {
        self.instance.prepare_start(&self.start_of(name, saga_id, input)?).await
    }

    /// Hands all sagas over to other instances, after their running closures have finished. After `deadline`, closures are
    /// interrupted and repeated there. Calls in progress are always repeated there, under the same idempotency keys.
    ///
    /// Sagas that are started later run in other instances. The relay of their events stops too.
    pub async fn stop(&self, deadline: Duration) {
        let flush = Flush::begin(self.transport());
        flush.after(deadline, self.stop_or(deadline, &CancellationToken::new())).await;
    }

    /// Returns the transport from which it consumes requests.
    pub(crate) fn transport(&self) -> Option<Arc<dyn Transport>> {
        lock(&self.tasks).iter().find_map(Running::transport)
    }

    /// `hurry` ends the deadline early.
    pub(crate) async fn stop_or(
        &self,
        deadline: Duration,
        hurry: &CancellationToken,
    ) -> StopReport {
        let Instance { tasks, counters, stop, abort, store, owner, env, .. } = &*self.instance;
        let (before, end) = (counters.stats(), env.deadline(deadline));
        stop.cancel();
        self.state.send_replace(State::Ended(None));
        tasks.close();
        let finished = hurry.run_until_cancelled(timeout(deadline, tasks.wait())).await;
        let at_deadline = (finished != Some(Ok(()))).then(|| counters.stats());
        abort.cancel();
        let _is_aborted = timeout(ABORT_TIMEOUT, tasks.wait()).await;
        let handing_over =
            timeout(HANDOVER_TIMEOUT, store.renew(UNFINISHED, *owner, Duration::ZERO));
        let silent =
            |_| Err(Error::new(ErrorKind::TimedOut, "renew", "the store does not respond"));
        if let Some(Err(error)) =
            hurry.run_until_cancelled(handing_over).await.map(|it| it.unwrap_or_else(silent))
        {
            tracing::warn!(
                error = %Escaped(&error),
                "sagas not handed over; other instances continue them after the lease"
            );
        }
        // The relay, which publishes the last events, is the first.
        let running = mem::take(&mut *lock(&self.tasks));
        for task in running.into_iter().rev() {
            task.stop_or(end.saturating_duration_since(env.now()), hurry).await;
        }

        StopReport::new(counters, before, at_deadline)
    }
}

async fn run(instance: Arc<Instance>) {
    instance.abort.run_until_cancelled(Arc::clone(&instance).run()).await;
}

impl Deref for RunningSagas {
    type Target = SagaClient;

    fn deref(&self) -> &SagaClient {
        &self.client
    }
}
