use std::{fmt, sync::Arc, time::Duration};

use postrider_core::Queue;

use super::{
    Event, EventSet, Gap, RawEvent,
    gap::GapHandler,
    handler::{Handler, RegisteredHandler},
    ordering::KeyFailure,
};
use crate::{
    consumer::{Batching, Context, Middleware, MiddlewareStack, RetryPolicy, Settings},
    decoder::{Decoder, Decoding},
    error::{HandlerError, codes},
    store::Store,
};

/// Event handlers of a service, with their retry policy and concurrency.
///
/// Events are handled concurrently, and therefore in no fixed order. If they have a [key](Event::aggregate_id), a durable
/// subscription must choose [`ordered_by_key`](Self::ordered_by_key) or [`unordered`](Self::unordered).
///
/// If several handlers match an event, they run in the order in which they were added. If one fails, the next attempt continues
/// with it. Of handlers for several [versions](crate::version) of a type, only those of one version run. The subscription does
/// not start if one handler converts the events of another.
///
/// Prefer `ServiceBuilder::event`, which creates the subscription. `ServiceBuilder::subscription` sets the options of this
/// type.
#[must_use = "pass it to EventBus::subscribe"]
pub struct Subscription {
    pub(super) kind: Kind,
    pub(super) handlers: Vec<RegisteredHandler>,
    pub(super) batching: Batching,
    pub(super) settings: Settings,
    pub(super) retry: RetryPolicy,
    pub(super) delivery_limit: u32,
    pub(super) ignores_unknown: bool,
    pub(super) decoding: Decoding,
    pub(super) shares_queue: bool,
    pub(super) on_gap: Option<GapHandler>,
    pub(super) middleware: MiddlewareStack,
    /// Number of queues over which events are distributed by key.
    pub(super) partitions: Option<u32>,
    pub(super) is_unordered: bool,
    pub(super) key_failure: KeyFailure,
}

pub(super) enum Kind {
    Durable { service: String, name: String },
    Ephemeral { name: String },
}

impl Subscription {
    /// Creates a subscription with a queue that stores events while no instance is connected. All instances with the same
    /// `service` and `name` share the queue. `service` must not contain a dot.
    pub fn durable(service: impl Into<String>, name: impl Into<String>) -> Self {
        Self::new(Kind::Durable { service: service.into(), name: name.into() })
    }

    /// Creates a subscription of this instance, which receives its own copy of each event while it is connected.
    ///
    /// Events that are published during a lost connection are missed; see [`on_gap`](Self::on_gap). Events that
    /// wait for a retry stay in the process and count towards the concurrency. Failed events go to the dead-letter
    /// queue of `name`.
    ///
    /// Events with the same [key](Event::aggregate_id) are handled one at a time, in the order of their arrival, unless the
    /// subscription is [`unordered`](Self::unordered). Waiting events count towards the [prefetch](Self::prefetch). A dead letter
    /// blocks no key.
    pub fn ephemeral(name: impl Into<String>) -> Self {
        Self::new(Kind::Ephemeral { name: name.into() })
    }

    fn new(kind: Kind) -> Self {
        let ignores_unknown = matches!(kind, Kind::Ephemeral { .. });
        Self {
            kind,
            handlers: Vec::new(),
            batching: Batching::default(),
            settings: Settings::default(),
            retry: RetryPolicy::default(),
            delivery_limit: Queue::DEFAULT_DELIVERY_LIMIT,
            ignores_unknown,
            decoding: Decoding::default(),
            shares_queue: false,
            on_gap: None,
            middleware: MiddlewareStack::default(),
            partitions: None,
            is_unordered: false,
            key_failure: KeyFailure::default(),
        }
    }

    /// Adds a handler for one event type.
    pub fn on<E, F, Fut>(self, handler: F) -> Self
    where
        E: Event,
        F: Fn(E, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.on_any(handler)
    }

    /// Adds a handler for all event types that match `pattern`. `*` matches one word, `#` any number of words.
    ///
    /// Such events can have a key, so a durable subscription must choose [`ordered_by_key`](Self::ordered_by_key) or
    /// [`unordered`](Self::unordered).
    pub fn on_pattern<F, Fut>(mut self, pattern: impl Into<String>, handler: F) -> Self
    where
        F: Fn(RawEvent, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let handler: Handler = Arc::new(move |raw, context| {
            let handler = Arc::clone(&handler);
            Box::pin(async move { handler(raw, context).await })
        });
        self.handlers.push(RegisteredHandler::of_pattern::<F>(pattern.into(), handler));
        self
    }

    /// Adds a handler for all event types of an [`EventSet`].
    pub fn on_any<S, F, Fut>(mut self, handler: F) -> Self
    where
        S: EventSet,
        F: Fn(S, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let handler: Handler = Arc::new(move |mut raw: RawEvent, context| {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                match raw.checked_set().map_err(|error| HandlerError::undecodable(&error))? {
                    Some(event) => handler(event, context).await,
                    None => Err(HandlerError::unsupported(format!(
                        "the enum has no variant for events of type '{}'",
                        raw.event_type()
                    ))
                    .with_code(codes::UNKNOWN_EVENT)),
                }
            })
        });
        self.handlers.extend(RegisteredHandler::of_set::<S, F>(&handler, false));
        self
    }

    pub(crate) fn set_default_store(&mut self, store: &Arc<dyn Store>) {
        self.middleware.set_default_store(store);
    }

    /// Sets a handler that runs after each [`Gap`], for example to reload state that is built from events.
    ///
    /// It runs concurrently with event handlers. Its errors are logged. Default: gaps are logged. Only for
    /// ephemeral subscriptions.
    pub fn on_gap<F, Fut>(mut self, handler: F) -> Self
    where
        F: Fn(Gap) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.on_gap = Some(Arc::new(move |gap| Box::pin(handler(gap))));
        self
    }

    /// Sets the decoder for events in the format of another system, such as [`NestJs`](crate::decoder::NestJs). Default:
    /// none.
    ///
    /// The types of the handlers are also the routing keys that the subscription binds. If the other system uses other
    /// keys, bind them yourself.
    pub fn decoder(mut self, decoder: impl Decoder) -> Self {
        self.decoding = Decoding::new(decoder);
        self
    }

    /// Leaves events without a handler to the other consumers of the queue, as
    /// [`Worker::share_queue`](crate::Worker::share_queue) describes. Only for durable subscriptions that are not
    /// ordered, and do not [ignore](Self::ignore_unknown_events) such events.
    pub fn share_queue(mut self) -> Self {
        self.shares_queue = true;
        self
    }

    /// Adds a middleware. The first one added is the outermost. Middleware runs for each attempt.
    pub fn with(mut self, middleware: impl Middleware) -> Self {
        self.middleware.push(middleware);
        self
    }

    /// Handles events with the same [`aggregate_id`](Event::aggregate_id) one at a time, in order.
    ///
    /// Events are distributed by key over `partitions` queues (1 to 64). One instance consumes all partitions, and
    /// another takes over when it stops. Events without a key are unordered.
    ///
    /// A failed event is retried before later events of its key; other keys continue. The pauses between its
    /// retries add up to at most 15 minutes. Waiting events count towards the [prefetch](Self::prefetch) of the
    /// partition. When retries are exhausted, the event is dead-lettered, and [`key_failure`](Self::key_failure)
    /// decides about later events of that key.
    ///
    /// When the connection is lost, running handlers are cancelled, because another instance may already handle
    /// their keys. To change the number of partitions, run a [`Migration`](super::Migration).
    /// Only for durable subscriptions. The guide `docs/events.md` describes the limits of
    /// ordering.
    ///
    /// Once the pauses of an event have reached those 15 minutes, its further retries follow immediately.
    ///
    /// A partition stores about 1,000 dead letters. Above that, failed events wait, and the subscription logs an error every 30
    /// seconds.
    pub fn ordered_by_key(mut self, partitions: u32) -> Self {
        self.partitions = Some(partitions);
        self
    }

    /// Lets events with the same [key](Event::aggregate_id) overtake each other, so that all instances share the load. It has no
    /// effect together with [`ordered_by_key`](Self::ordered_by_key).
    ///
    /// A durable subscription with neither option does not start if it has a pattern, or a type with a key. If an event with a
    /// key arrives anyway, it [waits](Self::wait_for_handler) for an instance that has chosen, and is then dead-lettered with the
    /// code [`ORDER_NOT_CHOSEN`](codes::ORDER_NOT_CHOSEN).
    pub fn unordered(mut self) -> Self {
        self.is_unordered = true;
        self
    }

    /// Whether events with a key could overtake each other, although the program has not allowed that.
    pub(super) const fn lacks_order(&self) -> bool {
        matches!(self.kind, Kind::Durable { .. }) && self.partitions.is_none() && !self.is_unordered
    }

    /// Sets how the later events of a key are treated after one was dead-lettered. Default:
    /// [`KeyFailure::BlockKey`]. All instances must use the same policy. Only for subscriptions that are
    /// [ordered by key](Self::ordered_by_key).
    pub fn key_failure(mut self, policy: KeyFailure) -> Self {
        self.key_failure = policy;
        self
    }

    /// Sets the maximum number of events that are handled concurrently. Default: 16, or two [batches](Self::on_batch).
    pub fn concurrency(mut self, events: usize) -> Self {
        (self.settings.concurrency, self.settings.is_concurrency_set) = (events, true);
        self
    }

    /// Sets the maximum number of unacknowledged events, for each partition. Default: three times the concurrency,
    /// at most 1,000. The default of a durable, unordered subscription grows like a worker's.
    pub fn prefetch(mut self, events: u16) -> Self {
        self.settings.prefetch = Some(events);
        self
    }

    /// Sets the timeout of an attempt. Default: none, but see [`consumer_timeout`](Self::consumer_timeout) for ordered
    /// subscriptions.
    ///
    /// After the timeout, the handler is dropped at its next `await`, [`Context::cancellation`] is cancelled, and
    /// the attempt fails with [`DeadlineExceeded`](crate::ErrorClass::DeadlineExceeded) and the code
    /// [`HANDLER_TIMEOUT`](crate::codes::HANDLER_TIMEOUT). Independently of this option, RabbitMQ requeues a
    /// message after its [consumer timeout](Self::consumer_timeout) (30 minutes by default).
    ///
    /// If the handler is waiting for the store or broker at that moment, the time of that one call does not count, because it may
    /// be an [outage](crate::HandlerError::is_outage).
    pub fn handler_timeout(mut self, limit: Duration) -> Self {
        self.settings.handler_timeout = Some(limit);
        self
    }

    /// Sets how long an event may stay unacknowledged, as [`Worker::consumer_timeout`](crate::Worker::consumer_timeout)
    /// describes. Default: the broker's consumer timeout. Only for durable subscriptions.
    ///
    /// On RabbitMQ 4.3, PostgreSQL, SQLite and in memory, events that are [ordered by key](Self::ordered_by_key) may wait for 49 days, whatever
    /// the broker's setting. This limit is then the default [`handler_timeout`](Self::handler_timeout).
    ///
    /// If you set neither option, a hanging handler blocks its key. An instance with blocked threads keeps its partitions as long
    /// as it stays connected.
    pub fn consumer_timeout(mut self, limit: Duration) -> Self {
        self.settings.consumer_timeout = Some(limit);
        self
    }

    pub(crate) fn name(&self) -> String {
        match &self.kind {
            Kind::Durable { service, name } => format!("{service}.{name}"),
            Kind::Ephemeral { name } => name.clone(),
        }
    }

    /// Sets the retry policy. Default: [`RetryPolicy::default`].
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.retry = policy;
        self
    }

    /// Sets the delivery limit of the queue, after which the broker dead-letters an event that repeatedly crashes
    /// its process. It must be higher than the number of retries. Default: 20. An existing queue keeps its limit, with a warning. Only for
    /// durable subscriptions.
    pub fn delivery_limit(mut self, failures: u32) -> Self {
        self.delivery_limit = failures;
        self
    }

    /// Sets how long an event of an unknown type or version waits for an instance that has a handler, as
    /// [`Worker::wait_for_handler`](crate::Worker::wait_for_handler) describes. Default: 10 minutes.
    ///
    /// In an [ordered](Self::ordered_by_key) subscription, the event stays in its partition, and the later events of its
    /// key wait with it. They all count toward the prefetch. During the wait, the instance offers its partitions to the others.
    pub fn wait_for_handler(mut self, time: Duration) -> Self {
        (self.settings.handler_wait, self.settings.is_handler_wait_set) = (time, true);
        self
    }

    /// Drops events without a handler. Default: they [wait for a handler](Self::wait_for_handler), and are then
    /// dead-lettered with the code [`UNKNOWN_EVENT`](codes::UNKNOWN_EVENT). Ephemeral subscriptions always drop them.
    ///
    /// Such events arrive while a newer version of the service with more handlers shares the queue. They also
    /// arrive after a handler was removed, until its binding is deleted.
    ///
    /// [`RunStats::ignored`](crate::RunStats::ignored) counts the dropped events.
    pub fn ignore_unknown_events(mut self) -> Self {
        self.ignores_unknown = true;
        self
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (service, name) = match &self.kind {
            Kind::Durable { service, name } => (Some(service), name),
            Kind::Ephemeral { name } => (None, name),
        };
        let keys: Vec<_> = self.handlers.iter().map(|handler| &handler.key).collect();
        f.debug_struct("Subscription")
            .field("service", &service)
            .field("name", name)
            .field("events", &keys)
            .field("retry", &self.retry)
            .finish_non_exhaustive()
    }
}
