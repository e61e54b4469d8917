use std::{fmt, sync::Arc, time::Duration};

use postrider_core::{
    Address, Capabilities, ConsumerOptions, Error, ErrorKind, PublisherOptions, Result, Topology,
    Transport,
};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::{
    Task, TaskWithResult,
    cancellation::{self, CancelledTasks},
    expiry::Expiry,
    handler::{self, Registered},
    held_keys::HeldKeys,
    limit::{self, Limit, Limited, Limiter, Rules},
    processor::TaskProcessor,
    queue_watch::QueueWatch,
    reporter::Reports,
    stored::{self, Recorder},
    topology::{QueueLimits, task_topology},
};
use crate::{
    background::spawn_boxed,
    consumer::{
        Batching, ConsumerPlan, Context, Counters, DeadLetterWriter, HandlerRunner, Middleware,
        MiddlewareStack, RetryMode, RetryPolicy, Runner, Running, Settings,
    },
    decoder::{Decoder, Decoding},
    error::HandlerError,
    idempotency::{
        DurableIdempotencyStore, IdempotencyStore, InMemoryIdempotencyStore, Reaches, of_tenant,
    },
    io::{BackgroundPublisher, Need, declare, if_permitted},
    message::{Naming, Route, RouteKind},
    middleware::Defaults,
    store::{Store, Tenant, with_clock_of},
    version::{Accepts, HandlerTable, Versions},
};

/// Handles tasks. Each goes to one of the workers of its queue.
///
/// Prefer `ServiceBuilder::task`, which creates the worker. `ServiceBuilder::worker` sets the options of this type.
#[must_use = "call start"]
pub struct Worker {
    queue: String,
    pub(super) middleware: MiddlewareStack,
    pub(super) settings: Settings,
    pub(super) retry: RetryPolicy,
    queue_limits: QueueLimits,
    idempotency_store: Option<Arc<dyn IdempotencyStore>>,
    pub(super) store: Option<Arc<dyn Store>>,
    /// Whether the store is only the default of its service, which then reports the demand for it.
    is_store_default: bool,
    max_result_bytes: usize,
    pub(super) handlers: HandlerTable<Registered>,
    pub(super) batching: Batching,
    decoding: Decoding,
    shares_queue: bool,
    rules: Rules,
    problems: Vec<String>,
    /// A type that needs the store.
    stored_type: Option<&'static str>,
}

impl Worker {
    /// Creates a worker for `queue`.
    pub fn new(queue: impl Into<String>) -> Self {
        Self {
            queue: queue.into(),
            middleware: MiddlewareStack::default(),
            settings: Settings::default(),
            retry: RetryPolicy::default(),
            queue_limits: QueueLimits::default(),
            idempotency_store: None,
            handlers: HandlerTable::new(),
            store: None,
            is_store_default: false,
            max_result_bytes: usize::MAX,
            batching: Batching::default(),
            decoding: Decoding::default(),
            shares_queue: false,
            rules: Rules::default(),
            problems: Vec::new(),
            stored_type: None,
        }
    }

    /// Adds the handler for a task type. Each [version](crate::version) can have its own.
    pub fn on<T, F, Fut>(self, handler: F) -> Self
    where
        T: Task,
        F: Fn(T, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.add::<T, (), F, Fut>(handler)
    }

    /// Adds the handler for a task type with a result, which is sent to the submitter's
    /// [`TaskHandle`](super::TaskHandle).
    ///
    /// If the result cannot be sent, the task counts as completed, but the handle reports the code
    /// [`RESULT_UNSENDABLE`](crate::codes::RESULT_UNSENDABLE). A stored task fails if its result cannot be stored.
    pub fn on_result<T, F, Fut>(self, handler: F) -> Self
    where
        T: TaskWithResult,
        F: Fn(T, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<T::Output, HandlerError>> + Send + 'static,
    {
        self.add::<T, T::Output, F, Fut>(handler)
    }

    fn add<T, R, F, Fut>(self, handler: F) -> Self
    where
        T: Task,
        R: Serialize + Send + Sync + 'static,
        F: Fn(T, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
    {
        self.register::<T>(Registered { handler: handler::handler(handler), is_batched: false })
    }

    pub(super) fn register<T: Task>(mut self, handler: Registered) -> Self {
        // Tasks may still wait in the queue of a former name.
        if T::QUEUE != self.queue && !T::FORMER_NAMES.contains(&&*self.queue) {
            let problem = format!(
                "tasks of type '{}' go to queue '{}'; use that queue, or set the task's QUEUE",
                T::TYPE,
                T::QUEUE
            );
            self.problems.push(problem);
        }
        self.stored_type = self.stored_type.or(T::IS_STORED.then_some(T::TYPE));
        if let Err(name) = self.handlers.insert(Accepts::of(Versions::<T>::of_task()), handler) {
            self.problems.push(format!("tasks of type '{name}' have two handlers"));
        }
        self
    }

    /// For the crate `postrider`: declares where the handler of `T` can have effects.
    #[doc(hidden)]
    pub fn reach<T: Task>(mut self, reach: crate::store::Reach) -> Self {
        if let Some(accepts) = self.handlers.accepts_mut(T::TYPE, T::PARAMS_VERSION) {
            accepts.reach = reach;
        }
        self
    }

    /// For the crate `postrider`: declares the type of entity of the kept command `T`.
    #[doc(hidden)]
    pub fn for_entity<T: Task>(mut self, entity_type: Option<&'static str>) -> Self {
        if let Some(accepts) = self.handlers.accepts_mut(T::TYPE, T::PARAMS_VERSION) {
            accepts.entity_type = entity_type;
        }
        self
    }

    /// For `ServiceBuilder::decide`: declares that the handler of `T` has no effect except for the commit with its result.
    #[doc(hidden)]
    pub fn pure<T: Task>(mut self) -> Self {
        if let Some(accepts) = self.handlers.accepts_mut(T::TYPE, T::PARAMS_VERSION) {
            accepts.is_pure = true;
        }
        self
    }

    /// Sets the decoder for tasks in the format of another system, such as [`Celery`](crate::decoder::Celery). Default:
    /// none.
    pub fn decoder(mut self, decoder: impl Decoder) -> Self {
        self.decoding = Decoding::new(decoder);
        self
    }

    /// Sets how long a task of an unknown type or version waits for an instance that has a handler, such as the next release
    /// in a rolling deploy. It is then dead-lettered with the code [`UNKNOWN_TASK`](crate::codes::UNKNOWN_TASK) or
    /// [`UNKNOWN_VERSION`](crate::codes::UNKNOWN_VERSION), and with zero at once. Default: 10 minutes in which no instance takes
    /// such tasks.
    ///
    /// The task waits in [a queue of its own](crate::consumer::Unhandled), so other tasks go on. With 30 seconds or less, it
    /// circulates in its usual queue instead. No failure is counted.
    ///
    /// During the wait, the health of a [`Service`](crate::Service) has a
    /// problem that names the type.
    pub fn wait_for_handler(mut self, time: Duration) -> Self {
        (self.settings.handler_wait, self.settings.is_handler_wait_set) = (time, true);
        self
    }

    /// Leaves tasks without a handler to the other consumers of the queue. They [wait](Self::wait_for_handler) without a
    /// time limit, and are no problem in the health. Default: the worker expects to have a handler for each task.
    ///
    /// The worker leaves a task that a [limit](Self::limit) has parked in the store if it has no handler for that task. It skips at
    /// most 127 such tasks of one key. Later tasks with that key wait until other workers have taken the skipped ones.
    pub fn share_queue(mut self) -> Self {
        self.shares_queue = true;
        self
    }

    /// Adds a middleware. The first one added is the outermost. Middleware runs for each attempt.
    pub fn with(mut self, middleware: impl Middleware) -> Self {
        self.middleware.push(middleware);
        self
    }

    /// Sets the maximum number of tasks that are handled concurrently. Default: 16, or two [batches](Self::on_batch).
    ///
    /// A worker starts its next [stored](crate::SubmitOptions::stored) task while it is still storing the previous result. A crash
    /// can therefore repeat more tasks than this number. With a concurrency of 1, the worker stores each result first.
    pub fn concurrency(mut self, tasks: usize) -> Self {
        (self.settings.concurrency, self.settings.is_concurrency_set) = (tasks, true);
        self
    }

    /// Adds a limit over all instances. It needs a [store](Self::store). A task starts when all of its limits allow it. Default: none.
    ///
    /// Tasks that were parked by a limit still run after it is changed or removed, as long as the worker keeps its store.
    ///
    /// Such a change reaches parked tasks within five minutes. The new limit also counts the tasks that started before it.
    ///
    /// If the limits have different keys, two parked tasks keep their order only if all their keys are equal. A task that needs two
    /// busy keys can therefore be overtaken many times. Tasks that arrive together can start or be parked in any order. Parked
    /// tasks and tasks from the queue take turns for free handlers.
    ///
    /// In a [batch](Self::on_batch), a task counts from the moment that it joins the batch.
    ///
    /// To protect other tasks, a parked task runs outside of batches after two crashes.
    pub fn limit(mut self, limit: Limit) -> Self {
        self.rules.push(limit);
        self
    }

    /// Sets the maximum number of unacknowledged tasks. Prefetched tasks are not available to other workers, and
    /// tasks with a higher priority do not overtake them. Default: three times the concurrency, at most 1,000.
    /// With a concurrency above 1, the default grows while it is about a tenth of a second of work: up to 1,000 on
    /// RabbitMQ 4.3, and 3,000 on PostgreSQL, SQLite and NATS.
    pub fn prefetch(mut self, tasks: u16) -> Self {
        self.settings.prefetch = Some(tasks);
        self
    }

    /// Sets the timeout of one attempt, as [`Subscription::handler_timeout`](crate::Subscription::handler_timeout)
    /// describes. Default: none.
    pub fn handler_timeout(mut self, limit: Duration) -> Self {
        self.settings.handler_timeout = Some(limit);
        self
    }

    /// Sets how long a task may stay unacknowledged, from 1 second to 49 days. Default: the broker's consumer timeout,
    /// 30 minutes in RabbitMQ.
    ///
    /// Time in the [prefetch](Self::prefetch) counts. After the timeout, all tasks of this worker return to the queue, and
    /// their handlers are dropped. A task that uses up the timeout is repeated as often as the [retry policy](Self::retry)
    /// allows, and then dead-lettered with the code [`CONSUMER_TIMEOUT`](crate::codes::CONSUMER_TIMEOUT).
    ///
    /// This option needs RabbitMQ 4.3, PostgreSQL, SQLite or the in-memory broker. On others, starting fails with [`ErrorKind::Unsupported`].
    ///
    /// How an attempt counts depends on how long its handler ran:
    ///
    /// - For at least 90% of the timeout: the attempt has failed. It is retried without delay, as often as the retry policy allows
    ///   for `DeadlineExceeded`. An RPC server instead replies with the code after the first failure.
    /// - For less: the message has waited in the prefetch, so its handler is only partly to blame. The attempt counts as its
    ///   fraction of the timeout, and two halves make one failure. Each process keeps these counts in memory, so restarts and
    ///   further instances add attempts.
    ///
    /// If no handler ran for the whole timeout, messages waited too long in the prefetch. Workers and unordered durable
    /// subscriptions then lower their default prefetch to their concurrency, until they restart.
    pub fn consumer_timeout(mut self, limit: Duration) -> Self {
        self.settings.consumer_timeout = Some(limit);
        self
    }

    /// Sets the retry policy. Default: [`RetryPolicy::default`].
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.retry = policy;
        self
    }

    /// Sets the delivery limit of the queue, after which the broker dead-letters a task that repeatedly crashes its
    /// process. It must be higher than the number of retries. Default: 20. An existing queue keeps its limit,
    /// with a warning, so start a worker before the first submission, which would create the queue with the default.
    pub fn delivery_limit(mut self, failures: u32) -> Self {
        self.queue_limits.delivery_limit = failures;
        self
    }

    /// Sets the time after which waiting tasks are dead-lettered, in whole milliseconds. It applies once to the wait in the
    /// queue, and once to the wait in a worker. A shorter [time to live of a
    /// task](crate::SubmitOptions::ttl) takes precedence. Default: none.
    ///
    /// If the queue exists with a longer time or none, the worker expires tasks by their timestamps when their turn comes. If it
    /// exists with a shorter one, the start fails with [`ErrorKind::Mismatch`].
    pub fn ttl(mut self, time: Duration) -> Self {
        self.queue_limits.ttl = Some(time);
        self
    }

    /// Sets the store for the keys of [unique tasks](crate::SubmitOptions::unique()). Default: the
    /// [store](Self::store) of the worker, or else an [`InMemoryIdempotencyStore`] that other workers do not share.
    ///
    /// While the store is unavailable, unique tasks wait without using up their retries. Any other error fails the attempt.
    pub fn idempotency_store(mut self, store: Arc<dyn IdempotencyStore>) -> Self {
        self.idempotency_store = Some(store);
        self
    }

    /// Sets the store in which the worker records [stored](crate::SubmitOptions::stored) tasks, limits and unique keys.
    /// Default: the first [store of its service](crate::Service::store), if any. A worker uses that default only once its
    /// queue has such tasks.
    ///
    /// While the store is unavailable, stored tasks wait without using up their retries.
    ///
    /// A worker without a store never runs a stored task. The task [waits](Self::wait_for_handler) for another worker, as if its
    /// type had no handler.
    pub fn store(mut self, store: &Arc<dyn Store>) -> Self {
        (self.store, self.is_store_default) = (Some(Arc::clone(store)), false);
        self
    }

    /// Lowers the maximum size of the encoded result of a [stored](crate::SubmitOptions::stored) task. Default: that of a
    /// [message](Defaults::limits).
    ///
    /// A task with a larger result fails with the code [`RESULT_TOO_LARGE`](crate::codes::RESULT_TOO_LARGE). If the handler passes
    /// such a result to `commit_reply`, nothing is committed.
    pub fn max_result_bytes(mut self, bytes: usize) -> Self {
        self.max_result_bytes = bytes;
        self
    }

    pub(crate) fn set_default_store(&mut self, store: &Arc<dyn Store>) {
        self.middleware.set_default_store(store);
        if self.store.is_none() {
            (self.store, self.is_store_default) = (Some(Arc::clone(store)), true);
        }
    }

    /// The store that has the keys of unique tasks, if it is another one than that of the worker.
    fn store_of_keys(&self) -> Option<Arc<dyn Store>> {
        self.idempotency_store.as_ref()?.backing_store()
    }

    fn unique_keys(&self, transport: &Arc<dyn Transport>) -> Arc<dyn IdempotencyStore> {
        let keys = match (&self.idempotency_store, &self.store) {
            (Some(keys), _) => Arc::clone(keys),
            (None, Some(store)) => {
                Arc::new(DurableIdempotencyStore::new(store).with_env(transport.env()))
            }
            (None, None) => Arc::new(InMemoryIdempotencyStore::default()),
        };
        of_tenant(keys, &Tenant::of(transport))
    }

    /// Starts the work in the store that is known to be needed.
    fn state_demand(&self, counters: &Counters, defaults: &Defaults) {
        if self.store.is_none() {
            return;
        }
        counters.demand.lane.get_or_init(|| self.queue.clone());
        let known = self.handlers.known(!defaults.is_lenient);
        counters.demand.handlers.get_or_init(|| (known, self.shares_queue));
        if !self.is_store_default || self.stored_type.is_some() {
            counters.demand.stored.cancel();
        }
        if !self.is_store_default || !self.rules.is_empty() {
            counters.demand.parked.cancel();
        }
    }

    pub(crate) fn queue(&self) -> &str {
        &self.queue
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let (defaults, capabilities) = (Defaults::of(transport), transport.capabilities());
        self.check(&defaults, &**transport)?;
        let topology = self.topology(&defaults.naming, ConsumerPlan::ID, capabilities);
        let queue = defaults.naming.task_queue(&self.queue);
        let address = Address::queue(queue.clone());
        let plan = ConsumerPlan::new(topology, vec![queue], self.settings)
            .with_retry(&self.retry)
            .handling(self.handlers.names().map(|task| Route::new(RouteKind::Task, task, &address)))
            .using(self.store_of_keys())
            .using(self.store.clone())
            .using(self.middleware.stores(&defaults.middleware));
        Ok(match RetryMode::of_durable_queue(capabilities) {
            RetryMode::ByCaller => plan,
            RetryMode::InProcess => plan.held(self.retry.max_total_delay()),
        })
    }

    fn topology(&self, naming: &Naming, id: &str, capabilities: &Capabilities) -> Topology {
        let queue = naming.task_queue(&self.queue);
        let mut topology = task_topology(naming, &queue, self.queue_limits);
        if Need::CANCELLING.is_met(capabilities) {
            topology = topology.and(cancellation::topology(naming, &self.queue, id));
        }
        if self.store.is_some() && Need::TASK_NOTICES.is_met(capabilities) {
            topology = topology.and(stored::topology(naming, &queue));
        }
        topology
    }

    fn check(&self, defaults: &Defaults, transport: &dyn Transport) -> Result<()> {
        let mut problems = self.problems.clone();
        problems.extend(self.rules.problems(&self.handlers, self.store.as_ref()));
        problems.extend(self.batching.problem(self.settings, 1));
        if let Some(name) = self.stored_type.filter(|_| self.store.is_none()) {
            problems.push(format!("tasks of type '{name}' are stored; use Postrider::connect_with_store, or Worker::store"));
        }
        if self.handlers.entries().is_empty() {
            problems.push("it has no handlers".to_owned());
        }
        if !problems.is_empty() {
            let message = format!("the worker is invalid: {}", problems.join("; "));
            return Err(Error::new(ErrorKind::Invalid, "start", message)
                .with_context("queue", self.queue.clone()));
        }
        self.settings.check()?;
        self.middleware.inside(&defaults.middleware).check("start")?;
        Need::WORKER.check(transport)?;
        RetryMode::check(&self.retry, self.queue_limits.delivery_limit, transport.capabilities())
    }

    /// Declares the queue and starts to handle its tasks. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for a worker without handlers, a task type with two handlers or another queue, a
    ///   middleware that was added twice but [must not be](crate::Middleware::resource_id), or options out of
    ///   range.
    /// - [`ErrorKind::Unsupported`] if the transport lacks a capability, or does not support the retry policy or the
    ///   consumer timeout.
    /// - [`ErrorKind::Mismatch`] if the queue exists as a stream, or with a shorter [time to live](Self::ttl).
    ///   Other existing queues are adopted.
    /// - Errors of [`Transport::declare`], [`Transport::publisher`] and [`Transport::consumer`].
    pub async fn start(mut self, transport: &Arc<dyn Transport>) -> Result<Running> {
        let capabilities = transport.capabilities();
        let defaults = Defaults::of(transport);
        self.check(&defaults, &**transport)?;
        let Defaults { naming, limits, middleware, .. } = &defaults;
        let queue = naming.task_queue(&self.queue);
        let id = transport.env().new_id().to_string();
        let tasks = task_topology(naming, &queue, self.queue_limits);
        let declared = declare(&**transport, naming, &tasks).await?;
        self.settings = self.settings.on_queue((&declared, &queue), &self.retry, capabilities);
        let own_ttl = self.queue_limits.ttl;
        let broker_ttl = match declared.foreign_queue(&queue) {
            Some(existing) => existing.found().and_then(|it| it.message_ttl),
            None => own_ttl.filter(|_| capabilities.topology),
        };
        // A decoder may delay a task by a time that only it can read.
        let unenforced_ttl =
            own_ttl.filter(|_| broker_ttl != own_ttl && !self.decoding.has_decoder());
        self.settings.dates_dead_letters = unenforced_ttl.is_some();
        let expiry = Expiry::new(own_ttl.into_iter().chain(broker_ttl).min(), capabilities)
            .enforcing(unenforced_ttl);
        let control = cancellation::topology(naming, &self.queue, &id);
        let control = Defaults::instance_queue(
            transport,
            control,
            &naming.task_instance_queue(&self.queue, &id),
        );
        let cancellations = match Need::CANCELLING.is_met(capabilities) {
            true => if_permitted(
                &**transport,
                "cancelling tasks",
                control.open(ConsumerOptions::default()).await,
            )?,
            false => None,
        };
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let env = transport.env().clone();
        let counters = Arc::new(Counters::on(&**transport, &queue));
        let cancelled_tasks = Arc::new(CancelledTasks::default());
        let background = BackgroundPublisher::start(transport).await?;
        let ended = CancellationToken::new();
        self.state_demand(&counters, &defaults);
        let recorder = match &self.store {
            Some(store) => {
                let (load, max_bytes) = (
                    (&counters, self.settings.capacity()),
                    self.max_result_bytes.min(limits.max_body_bytes),
                );
                Some(
                    Recorder::start(transport, store, &queue, &cancelled_tasks, load, max_bytes)
                        .await?,
                )
            }
            None => None,
        };
        if let Some(cancellations) = cancellations {
            let (tasks, attendee) =
                (Arc::downgrade(&cancelled_tasks), recorder.as_ref().map(Recorder::attendee));
            spawn_boxed(cancellation::listen(cancellations, tasks, attendee, ended.clone()));
        }
        let reports = Reports {
            publisher: Arc::clone(&publisher),
            background,
            env: env.clone(),
            limits: *limits,
            counters: Arc::clone(&counters),
        };
        self.settings.adapts_prefetch = self.settings.prefetch.is_none();
        self.settings.max_failures =
            self.batching.max_failures(&self.retry, self.queue_limits.delivery_limit, capabilities);
        // First, so that a start counts after the wait for a slot that batches add.
        if !self.rules.is_empty() {
            self.handlers
                .handlers_mut()
                .for_each(|it| it.handler = handler::with_permit(Arc::clone(&it.handler)));
        }
        self.start_batches();
        let dead_letters = DeadLetterWriter::new(transport, publisher, naming, &queue, &counters);
        let own_queue = (&*self.queue, self.queue_limits.delivery_limit);
        let stores = self.store.clone().into_iter().chain(self.store_of_keys());
        let idempotency_store = self.unique_keys(transport);
        // A limit counts a start, and a batch waits for its tasks.
        let allows_ahead =
            capabilities.uncounted_release && self.rules.is_empty() && !self.settings.has_batches;
        let (middleware, concurrency) =
            (self.middleware.inside(middleware).on(transport), self.settings.concurrency);
        let turns = (recorder.is_some() && concurrency > 1).then(|| {
            stored::Turns::new(concurrency, allows_ahead, &env, middleware.stopping(), &counters)
        });
        let has_door =
            self.rules.is_empty() && self.handlers.entries().iter().all(|(it, _)| it.is_pure);
        let limiting = Limiter::new(self.rules, self.store.as_ref(), transport, own_queue);
        let process = TaskProcessor {
            reaches: Reaches::new(self.store.clone(), &env),
            queue: self.queue.clone(),
            handlers: self.handlers,
            decoding: self.decoding,
            shares_queue: self.shares_queue,
            expiry,
            limits: *limits,
            middleware,
            handler_runner: HandlerRunner::new(
                self.retry,
                env.clone(),
                RetryMode::of_durable_queue(capabilities),
                self.settings.handler_timeout,
            ),
            clock: self.store.as_ref().map_or_else(|| env.clone(), |it| with_clock_of(it, &env)),
            env,
            counters,
            reports: Arc::new(reports),
            cancelled_tasks,
            recorder,
            turns,
            idempotency_store,
            held_keys: HeldKeys::default(),
            queue_watch: QueueWatch::new(transport),

            _listening: ended.drop_guard(),
        };
        let limiter = limiting.as_ref().map(|(limiter, _)| Arc::clone(limiter));
        let clock = process.clock.clone();
        let process = Limited { inner: process, limiter };
        let mut runner = Runner::new(process, dead_letters, self.settings);
        runner.stores = stores.collect();
        if has_door {
            runner.door = vec![(Address::queue(queue.clone()), (*queue).into())];
        }
        (runner.runs_tasks, runner.clock) = (true, clock);
        runner.set_aside_unhandled(naming, &queue, self.queue_limits.delivery_limit);
        if let Some(limiting) = limiting {
            runner.store_source =
                Some(Box::new(|inlet| Box::pin(limit::resume_parked(limiting, inlet))));
        }
        runner.start(transport, &queue).await
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tasks: Vec<_> = self.handlers.names().collect();
        f.debug_struct("Worker")
            .field("queue", &self.queue)
            .field("tasks", &tasks)
            .field("retry", &self.retry)
            .finish_non_exhaustive()
    }
}
