use std::{fmt, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Message, PublisherOptions, Result, Transport};
use tokio_util::sync::CancellationToken;

use super::{
    aggregator_process::{AggregatorProcess, listen},
    field::Field,
    flow::{Flow, FlowCounters},
    forwarder::Forwarder,
    groups::{Bounds, Groups},
    inbound::Inbound,
    input_queues::InputQueues,
    route::Route,
};
use crate::{
    background,
    consumer::{ConsumerPlan, RetryMode},
    error::HandlerError,
    io::{Need, SentRoutes},
    message::headers,
    middleware::Defaults,
    telemetry::System,
};

type Combine = Arc<dyn Fn(&Group) -> Result<Message, HandlerError> + Send + Sync>;
type Ready = Arc<dyn Fn(&[Arc<Inbound>]) -> bool + Send + Sync>;

/// Messages that are combined into one.
#[derive(Debug)]
#[non_exhaustive]
pub struct Group {
    /// The common key. For [`Completion::Parts`]: the parent's queue, a null character and the parent's ID.
    pub key: String,
    /// The messages by part number, if any, or else by arrival.
    pub parts: Vec<Arc<Inbound>>,
    /// Whether the group is complete.
    pub complete: bool,
}

/// When a group is complete.
#[derive(Clone)]
#[non_exhaustive]
pub enum Completion {
    /// When all parts of a [`Splitter`](super::Splitter) have arrived, according to the header `postrider-parts`.
    Parts,
    /// When it has this number of messages.
    Count(usize),
    /// When the function returns `true`. It runs after each message and must not block. Panics dead-letter the group.
    When(Ready),
}

impl Completion {
    /// Returns a completion that is computed from the messages in the order in which they have joined the group. Messages
    /// that arrive at the same time can join in any order.
    pub fn when(ready: impl Fn(&[Arc<Inbound>]) -> bool + Send + Sync + 'static) -> Self {
        Self::When(Arc::new(ready))
    }

    pub(super) fn is_reached(&self, parts: &[Arc<Inbound>]) -> bool {
        match self {
            Self::Count(count) => parts.len() >= *count,
            Self::When(ready) => ready(parts),
            Self::Parts => {
                let part_count = |part: &Arc<Inbound>| part.int(headers::PARTS);
                let first = parts.first().and_then(part_count);
                let count = first.and_then(|count| usize::try_from(count).ok());
                // A part with a different count belongs to a different message.
                count.is_some_and(|count| parts.len() >= count)
                    && parts.iter().all(|part| part_count(part) == first)
            }
        }
    }
}

impl fmt::Debug for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Parts => f.write_str("Parts"),
            Self::Count(count) => f.debug_tuple("Count").field(count).finish(),
            Self::When(_) => f.write_str("When"),
        }
    }
}

/// What happens to incomplete groups, after their timeout or when memory is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Incomplete {
    /// Its messages are dead-lettered with the code [`INCOMPLETE`](crate::codes::INCOMPLETE).
    #[default]
    DeadLetter,
    /// Its messages are combined, with the header `postrider-incomplete`.
    Publish,
}

/// Combines related messages into one.
///
/// Messages stay unacknowledged until the combined message is stored. After a crash, they are delivered again, and the
/// combined message has the same ID. If a crash interrupts the acknowledgement, the remaining messages form an
/// incomplete group. Stopping requeues incomplete groups.
///
/// Messages of a group with the same message ID, or part number for [`Completion::Parts`], are duplicates. The later
/// one replaces the earlier one.
///
/// Each queue has a single active consumer. Use a [`Partitioner`](super::Partitioner) to distribute the work. If
/// the messages of a group arrive in several queues, run only one instance. The [timeout](Self::timeout) must be
/// shorter than the consumer timeout of the broker, which is 30 minutes for RabbitMQ.
///
/// # Example: combine the lines of an order
///
/// ```
/// use postrider::routing::{Aggregator, Completion, Route};
///
/// let _aggregator = Aggregator::new("picked_lines", Completion::Parts, Route::queue("picked_orders"));
/// ```
#[must_use = "call start"]
pub struct Aggregator {
    pub(super) input: InputQueues,
    pub(super) by: Field,
    pub(super) completion: Completion,
    pub(super) combine: Option<Combine>,
    pub(super) to: Route,
    pub(super) timeout: Duration,
    pub(super) incomplete: Incomplete,
    pub(super) bounds: Bounds,
}

impl Aggregator {
    /// Creates an aggregator that combines bodies into a list.
    pub fn new(input: impl Into<InputQueues>, completion: Completion, to: Route) -> Self {
        Self {
            input: input.into(),
            by: part_of(),
            completion,
            combine: None,
            to,
            timeout: Duration::from_secs(60),
            incomplete: Incomplete::default(),
            bounds: Bounds { groups: 1_000, parts: 1_000, bytes: 64 * 1024 * 1024 },
        }
    }

    /// Sets the field by which messages are grouped. Messages without it are dead-lettered. Default: the header
    /// `postrider-part-of`.
    pub fn by(mut self, key: Field) -> Self {
        self.by = key;
        self
    }

    /// Sets the function that combines a group. It must not block, and must return the same message for the same group.
    /// The message ID, hop count and a missing correlation ID are set afterwards. Errors and panics are treated like
    /// those of a handler. Default: a list of the bodies.
    pub fn combine<F>(mut self, combine: F) -> Self
    where
        F: Fn(&Group) -> Result<Message, HandlerError> + Send + Sync + 'static,
    {
        self.combine = Some(Arc::new(combine));
        self
    }

    /// Sets the maximum time between the first message of a group and its completion. Default: 60 seconds.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.timeout = time;
        self
    }

    /// Sets what happens to incomplete groups. Default: their messages are dead-lettered.
    pub fn incomplete(mut self, incomplete: Incomplete) -> Self {
        self.incomplete = incomplete;
        self
    }

    /// Sets the maximum number of messages in memory, up to 65,534. Above it, the oldest group ends as if its timeout
    /// had passed. Parts of messages with more parts are dead-lettered with
    /// [`TOO_MANY_PARTS`](crate::codes::TOO_MANY_PARTS). Default: 1,000.
    pub fn max_parts(mut self, parts: usize) -> Self {
        self.bounds.parts = parts;
        self
    }

    /// Sets the maximum number of groups in memory. Above it, the oldest group ends as if its timeout had passed.
    /// Default: 1,000.
    pub fn max_groups(mut self, groups: usize) -> Self {
        self.bounds.groups = groups;
        self
    }

    /// Sets the maximum size of the bodies and headers in memory. Above it, the oldest group ends as if its timeout had
    /// passed. Default: 64 MiB.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.bounds.bytes = bytes;
        self
    }

    pub(crate) const fn input(&self) -> &InputQueues {
        &self.input
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let input = self.checked(&**transport)?;
        let held = self.timeout.saturating_add(input.retry.max_total_delay());
        Ok(input.plan(true, transport).held(held))
    }

    fn checked(&self, transport: &dyn Transport) -> Result<InputQueues> {
        // One message more than the maximum can arrive before the oldest group ends.
        let prefetch = u16::try_from(self.bounds.parts).ok().and_then(|parts| parts.checked_add(1));
        let bounds = self.bounds;
        let is_zero = bounds.parts == 0 || bounds.groups == 0 || bounds.bytes == 0;
        let (Some(prefetch), false) = (prefetch, is_zero) else {
            let why = "the limits must not be zero, and `max_parts` at most 65,534";
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        };
        if matches!(self.completion, Completion::Count(0)) {
            let why = "a group needs at least one message";
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        }
        if matches!(self.completion, Completion::Count(parts) if parts > bounds.parts) {
            let why = "the group size exceeds the maximum number of parts; increase `max_parts`";
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        }
        if matches!(self.completion, Completion::Parts) && self.by != part_of() {
            let why = "`Completion::Parts` requires the default key; remove the call of `by`";
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        }
        if self.timeout.is_zero() {
            let why = "the timeout must not be zero";
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        }
        let input = self.input.clone().concurrency(prefetch.into()).prefetch(prefetch);
        Need::AGGREGATOR.check(transport)?;
        input.check(transport)?;
        self.by.check()?;
        self.to.check()?;
        Ok(input)
    }

    /// Declares the input queues and starts aggregating. Destinations are not declared. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for conflicting or zero limits, an invalid field or route, and errors of
    /// [`Worker::start`](crate::Worker::start).
    pub async fn start(mut self, transport: &Arc<dyn Transport>) -> Result<Flow> {
        self.input = self.checked(&**transport)?;
        let bounds = self.bounds;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let counters = Arc::new(FlowCounters::default());
        let input = self.input.clone();
        let env = transport.env().clone();
        let groups = Groups::new(bounds);
        let task = background::spawn(listen(transport.events(), Arc::clone(&groups)));
        let process = AggregatorProcess {
            system: System::of(&**transport),
            groups,
            stopping: CancellationToken::new(),
            _listening: task,
            handler_runner: input.handler_runner(transport, RetryMode::InProcess),
            forwarder: Forwarder {
                publisher: Arc::clone(&publisher),
                capabilities: transport.capabilities().clone(),
                max_hops: input.max_hops,
                sent: SentRoutes::of(transport),
                counters: Arc::clone(&counters),
            },
            env: env.clone(),
            defaults: Defaults::of(transport),
            spec: self,
        };
        let running = input.start(transport, &publisher, Arc::new(process), true, None).await?;
        Ok(Flow::new(running, counters, env))
    }
}

fn part_of() -> Field {
    Field::header(headers::PART_OF)
}

impl fmt::Debug for Aggregator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aggregator")
            .field("input", &self.input)
            .field("by", &self.by)
            .field("completion", &self.completion)
            .field("to", &self.to)
            .field("timeout", &self.timeout)
            .field("incomplete", &self.incomplete)
            .field("bounds", &self.bounds)
            .finish_non_exhaustive()
    }
}
