use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Escaped, Exchange, Result, Topology, Transport, watch};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::{Notify, OnceCell};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    instance::Instance,
    intake::Intake,
    requests,
    running::RunningSagas,
    sagas_handle::{self, SagasHandle},
    slots::Samples,
    steps::{Channels, StepRunner},
    verify::verify,
};
use crate::{
    consumer::{ConsumerPlan, Counters, Settings},
    error::HandlerError,
    io::Need,
    middleware::Defaults,
    outbox::{Hold, LocalRelays, OutboxRelay},
    pubsub::{self, Event, Subscription},
    saga::{
        client::{InputKeys, SagaClient},
        format::{Lanes, SagaInfo, first_name},
        function::{MAX_HOLD_TIME, Saga, SagaFunction, SagaInput},
        steps::StepSaga,
    },
    store::{Alarms, Store, Tenant, Use, admit, with_clock_of},
};

/// It covers a weekend, and ends before a service may have forgotten the key of a call.
const HOLD_TIME: Duration = Duration::from_secs(3 * 24 * 60 * 60);

/// The saga functions of a program.
///
/// Several instances of a program can use the same store. Each saga runs in one of them. If it crashes, another one
/// continues the saga when the [lease](Self::lease) has expired. An instance claims only the sagas of its [`Tenant`] whose
/// functions it has, so other programs can use the store too.
///
/// Prefer `ServiceBuilder::saga_fn` to add a function. `ServiceBuilder::sagas` sets the options of this type.
#[must_use = "call start"]
pub struct Sagas {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    functions: BTreeMap<String, SagaFunction>,
    duplicate: Option<String>,
    events: BTreeSet<&'static str>,
    /// Those of the subscriptions that offer the events.
    event_queues: Vec<String>,
    options: Options,
    outbox_grace: Duration,
    /// Whether another part of its service publishes the outbox.
    shares_relay: bool,
    keys: InputKeys,
    started: watch::Sender<Option<RunningSagas>>,
}

#[derive(Debug, Clone)]
pub(super) struct Options {
    pub(super) lease: Duration,
    pub(super) max_active: usize,
    pub(super) retention: Duration,
    pub(super) hold_time: Duration,
    pub(super) publishes_events: bool,
    /// Whether the program has asked for those events.
    requires_events: bool,
    pub(super) accepts_requests: bool,
}

impl Sagas {
    /// Creates a set of saga functions. It contains only the one for [`StepSaga`].
    pub fn new(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Self {
        Self {
            transport: Arc::clone(transport),
            store: Arc::clone(store),
            functions: BTreeMap::from([(
                StepSaga::NAME.to_owned(),
                SagaFunction::new(StepSaga::run),
            )]),
            duplicate: None,
            events: BTreeSet::new(),
            event_queues: Vec::new(),
            outbox_grace: Duration::from_secs(10),
            shares_relay: false,
            keys: InputKeys::default(),
            started: watch::Sender::default(),
            options: Options {
                lease: Duration::from_secs(10),
                max_active: 1_000,
                retention: Duration::from_secs(30 * 24 * 60 * 60),
                hold_time: HOLD_TIME,
                publishes_events: true,
                requires_events: false,
                accepts_requests: false,
            },
        }
    }

    /// As [`SagaClient::with_keyring`], for the starts by these sagas. `Postrider::service` sets it.
    #[cfg(feature = "sealed")]
    pub fn keyring(mut self, keyring: &crate::sealed::Keyring) -> Self {
        self.keys = InputKeys(Some(keyring.clone()));
        self
    }

    /// Adds a saga function. Its name is stored with each saga, so keep it while there are unfinished ones.
    ///
    /// Prefer `ServiceBuilder::saga_fn`, with an input that derives `Saga`.
    pub fn on<I, T, F, Fut>(mut self, name: impl Into<String>, function: F) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        T: Serialize + 'static,
        F: Fn(Saga, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<T, HandlerError>> + Send + 'static,
    {
        let name = name.into();
        if self.functions.insert(name.clone(), SagaFunction::new(function)).is_some() {
            self.duplicate = Some(name);
        }
        self
    }

    /// Adds the function of a typed saga, under the name of its input.
    ///
    /// Prefer `ServiceBuilder::saga_fn`, whose functions can also take the state and the client.
    pub fn function<I, F, Fut>(self, function: F) -> Self
    where
        I: SagaInput,
        F: Fn(Saga, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<I::Output, HandlerError>> + Send + 'static,
    {
        let mut sagas = self.on(I::NAME, function);
        sagas.functions.get_mut(I::NAME).into_iter().for_each(SagaFunction::tag_as::<I>);
        sagas
    }

    /// States that a subscription [offers](crate::saga::SagaClient::offer_event) the events of this type. A saga that
    /// [waits](Saga::event) for any other type is stuck, instead of waiting for ever.
    pub fn expect_event<E: Event>(mut self) -> Self {
        self.events.insert(first_name::<E>());
        self
    }

    /// Names a durable subscription that [offers](crate::saga::SagaClient::offer_delivered_event) the events.
    ///
    /// Before a saga that waits for an event passes a deadline, the earlier events in the outbox and in this subscription
    /// are taken in. If that takes 15 minutes, or makes no progress for 90 seconds, the service reports a problem.
    pub fn events_from(mut self, subscription: &Subscription) -> Self {
        // An invalid subscription fails when it starts.
        let plan = pubsub::plan(subscription, &self.transport);
        self.event_queues.extend(plan.into_iter().flat_map(|it| it.queues));
        self
    }

    /// Sets the time after a crash until other instances continue its sagas. Default: 10 seconds.
    ///
    /// A shorter lease needs more writes. If an instance cannot reach the store for half of this time, other instances may
    /// repeat steps that it is executing, with the same idempotency keys.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.options.lease = lease;
        self
    }

    /// Sets the maximum number of sagas that this instance executes at once. Others wait in the store. Sagas that only
    /// sleep, or wait for a signal, child, task, event or a retry after their pivot, leave their room to others. So does a saga
    /// while one of its steps awaits the result of an independent saga in the same process. A saga keeps its room between the
    /// attempts of a step that has a limited number of retries.
    ///
    /// Default: 1,000.
    pub const fn max_active(mut self, sagas: usize) -> Self {
        self.options.max_active = sagas;
        self
    }

    /// Sets the time after which finished sagas are deleted. A new saga can then have the same ID. Default: 30 days.
    ///
    /// A child stays as long as its parent can undo it. More than 1,000 years, such as `Duration::MAX`, mean "never".
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.options.retention = retention;
        self
    }

    /// Sets how long a saga waits for a repair before a failure reaches its function, at most six days. Default: three days.
    ///
    /// This applies to a panic of the function, and to each error of a step except a refusal and the error of a child. A refusal is
    /// a handler's error of a class that is not [retryable](crate::ErrorClass::is_retryable), such as [`HandlerError::rejected`].
    /// The saga is [stuck](crate::saga::SagaStatus::Stuck) meanwhile, but its sleeps, signals and other steps go on.
    ///
    /// Calls and local steps are repeated with growing delays of up to 10 minutes, and once more at the end. Their
    /// [idempotency key](crate::Context::idempotency_key) stays the same. A failed task waits for its redrive.
    pub const fn hold_failures(mut self, time: Duration) -> Self {
        self.options.hold_time = time;
        self
    }

    /// Sets whether the events [`SagaStarted`](crate::saga::SagaStarted), [`SagaCompleted`](crate::saga::SagaCompleted),
    /// [`SagaCompensated`](crate::saga::SagaCompensated) and [`SagaStuck`](crate::saga::SagaStuck) are published. Default: true.
    /// On a plain broker without trusted bindings, the default is false, and true fails the start.
    pub const fn publish_events(mut self, publish: bool) -> Self {
        self.options.publishes_events = publish;
        self.options.requires_events = publish;
        self
    }

    /// Sets whether clients in any language can start a [`StepSaga`] by a message. Their steps can call all services.
    /// Default: false.
    ///
    /// The guide `docs/wire.md` describes the messages.
    pub const fn accept_requests(mut self, accept: bool) -> Self {
        self.options.accepts_requests = accept;
        self
    }

    /// Sets how long the relay waits if the outbox has messages at the [start](Self::start), so that the program can declare
    /// its subscriptions first. Default: 10 seconds.
    ///
    /// [`Service::sagas`](crate::Service::sagas) within this time makes the relay wait exactly until the service has
    /// declared them. Without a service, a [stop](RunningSagas::stop) within this time publishes the messages.
    pub const fn outbox_grace(mut self, grace: Duration) -> Self {
        self.outbox_grace = grace;
        self
    }

    /// Returns a handle for code that is set up before the sagas start, such as the handlers of their
    /// [service](crate::Service::with_sagas). It keeps the sagas running like a clone of [`RunningSagas`].
    #[must_use]
    pub fn handle(&self) -> SagasHandle {
        SagasHandle(self.started.subscribe())
    }

    pub(crate) fn relayed_outbox(&self) -> Option<(Arc<dyn Store>, Tenant)> {
        let has_relay = self.options.publishes_events || self.options.accepts_requests;
        has_relay.then(|| (Arc::clone(&self.store), Tenant::of(&self.transport)))
    }

    pub(crate) const fn share_relay(&mut self) {
        self.shares_relay = true;
    }

    pub(crate) fn plan(&self) -> Result<ConsumerPlan> {
        self.check()?;
        let naming = Defaults::of(&self.transport).naming;
        let mut topology = Topology::new();
        if Channels::check_events(&*self.transport).is_ok() {
            topology = topology.exchange(Exchange::topic(naming.event_exchange()));
        }
        let queues = Vec::from_iter(self.options.accepts_requests.then(|| naming.saga_queue()));
        for queue in &queues {
            topology = topology.and(requests::topology(&naming, queue));
        }
        let routes =
            Vec::from_iter(self.options.accepts_requests.then(|| requests::route(&naming)));
        let plan = ConsumerPlan::new(topology, queues, Settings::default());
        Ok(plan.handling(routes).using([Arc::clone(&self.store)]))
    }

    /// Replays all unfinished sagas of this tenant with the functions of this program, without effects. Returns those that
    /// would be stuck, with the [problem](SagaInfo::problem). Call this before a new release is deployed.
    ///
    /// It also checks what a saga will need later: the types of event that it waits for, the types of its unread signals, and
    /// its local undos, including those of children that have succeeded.
    ///
    /// The sagas of another running service are left out. An instance that shares a function with this program counts as
    /// its earlier release, so the sagas of a removed function are returned.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn verify(&self) -> Result<Vec<SagaInfo>> {
        verify(&self.transport, &self.store, &self.functions, &self.events).await
    }

    /// Starts to execute sagas, including those of instances that have crashed.
    /// Also starts an [`OutboxRelay`], unless
    /// [no events](Self::publish_events) are published and no [requests](Self::accept_requests) are accepted. Tasks and
    /// events of steps then need another relay.
    ///
    /// Local steps, children and signals work on any transport. A saga whose step needs a missing
    /// [capability](postrider_core::Capability), such as temporary queues for a call, is stuck before that step.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if two functions have the same name, or if an option is out of range
    /// - [`ErrorKind::Unsupported`] if requests are accepted, but the transport cannot make calls
    /// - the errors of [`RpcClient::new`](crate::RpcClient::new) and [`EventBus::new`](crate::EventBus::new), and
    ///   of [`Transport::declare`] if requests are accepted
    pub async fn start(self) -> Result<RunningSagas> {
        self.check()?;
        let Self { transport, store, functions, mut options, .. } = self;
        if options.accepts_requests {
            Need::SAGA_REQUESTS.check(&*transport)?;
        }
        if options.requires_events {
            Need::SAGA_EVENTS.check(&*transport)?;
        }
        let channels = Channels::open(&transport).await?;
        let accepts_requests = options.accepts_requests;
        let (mut tasks, hold) = (Vec::new(), Hold::new(self.outbox_grace));
        let lanes = Lanes::new(Tenant::of(&transport), functions.keys());
        let has_relay = options.publishes_events || accepts_requests;
        if let Some(error) = channels.bus().err().filter(|_| options.publishes_events) {
            let feature = "events about the status of sagas";
            tracing::warn!(feature, error = %Escaped(&error), "feature disabled");
            options.publishes_events = false;
        }
        admit(&store, &transport, Use::Write).await?;
        if has_relay && !self.shares_relay {
            tasks.push(OutboxRelay::new(&store).start_after(&transport, hold.clone()).await?);
        }
        let env = with_clock_of(&store, transport.env());
        let abort = CancellationToken::new();
        let counters = Arc::new(Counters::new("sagas"));
        let steps = StepRunner::new(
            channels,
            SagaClient::new(&store).on(&transport),
            &counters,
            self.events,
        );
        let instance = Arc::new(Instance {
            local_relays: LocalRelays::of(&transport, &*store),
            store,
            owner: env.new_id(),
            lanes,
            samples: Samples::new(&functions),
            functions,
            options,
            keys: self.keys,
            steps,
            alarms: Alarms::new(&env),
            env,
            transport: Channels::in_json(&transport),
            work_queue: OnceCell::new(),
            slots: Arc::default(),
            has_child: Notify::new(),
            has_inbox_messages: Notify::new(),
            intake: Intake::new(self.event_queues),

            outcomes: Arc::default(),
            tasks: TaskTracker::new(),
            counters,
            stop: abort.child_token(),
            abort,
        });
        if accepts_requests {
            tasks.push(requests::consume(&instance, &transport).await?);
        }
        let running = RunningSagas::new(instance, tasks, hold);
        sagas_handle::share(self.started, &running);
        Ok(running)
    }

    fn check(&self) -> Result<()> {
        let Options { lease, max_active, retention, .. } = &self.options;
        let reason = if let Some(name) = &self.duplicate {
            format!("two saga functions have the name '{name}'")
        } else if lease.is_zero() || *max_active == 0 || retention.is_zero() {
            "the lease, the maximum number of sagas and the retention must not be zero".to_owned()
        } else if self.options.hold_time > MAX_HOLD_TIME {
            "failures can be held for at most six days, because services forget keys after seven"
                .to_owned()
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "start", reason))
    }
}

impl From<&Sagas> for SagasHandle {
    fn from(sagas: &Sagas) -> Self {
        sagas.handle()
    }
}

impl fmt::Debug for Sagas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sagas")
            .field("functions", &self.functions.keys())
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
