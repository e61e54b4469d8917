use std::{fmt, sync::Arc};

use async_trait::async_trait;
use postrider_core::{
    DeliveryInfo, Env, Envelope, Headers, Message, PublisherOptions, Result, Transport,
};
use tokio_util::sync::CancellationToken;

use super::{
    field::Field,
    flow::{Flow, FlowCounters},
    forwarder::Forwarder,
    inbound::Inbound,
    input_queues::InputQueues,
    route::Route,
    versions,
};
use crate::{
    consumer::{
        ConsumerPlan, Context, Disposition, HandlerRunner, Middleware, MiddlewareStack, Process,
        Received, catch_panic,
    },
    error::{HandlerError, codes},
    io::SentRoutes,
    message::{derived_id, headers},
    middleware::Defaults,
    store::Store,
};

const MAX_PARTS: usize = 10_000;

type Split = Arc<dyn Fn(&Inbound) -> Result<Vec<Message>, HandlerError> + Send + Sync>;

/// Splits a message into parts and sends them to a route.
///
/// | in each part | value |
/// |---|---|
/// | message ID | a UUID, derived from the queue, the parent's ID and the part number; the same in retries |
/// | causation ID, `postrider-part-of` | ID of the parent |
/// | correlation ID | conversation ID of the parent |
/// | `postrider-part` | part number, starting at 0 |
/// | `postrider-parts` | number of parts |
/// | `postrider-part-from` | queue of the parent |
///
/// Parts inherit the ordering key, priority, deadline, time to live, timestamp and durability of the parent. They
/// also inherit its other headers, except those that start with `x-` and those that identify duplicates.
///
/// The parent is acknowledged after all parts are stored. A retry sends all parts again. A parent without an ID is
/// dead-lettered, one without parts acknowledged.
///
/// # Example: the lines of an order
///
/// ```
/// use postrider::routing::{Field, Route, Splitter};
///
/// let _splitter = Splitter::list("orders", Field::body("lines"), Route::queue("order_lines"));
/// ```
#[must_use = "call start"]
pub struct Splitter {
    input: InputQueues,
    split: Split,
    to: Route,
    max_parts: usize,
    list: Option<Field>,
    middleware: MiddlewareStack,
}

impl Splitter {
    /// Creates a part for each item of a list in the body, with the content type of the parent.
    pub fn list(input: impl Into<InputQueues>, list: Field, to: Route) -> Self {
        let list_field = list.clone();
        let splitter = Self::by(input, to, move |inbound| {
            let items = list.value(inbound)?.and_then(super::Value::as_list).ok_or_else(|| {
                HandlerError::invalid(format!("the message has no list in {list}"))
            })?;
            let codec = inbound.codec()?;
            let part = |item| {
                let body = codec.encode_within(item, inbound.limits)?;
                Ok(Message::new(body).with_content_type(codec.content_type()))
            };
            items.iter().map(part).collect()
        });
        Self { list: Some(list_field), ..splitter }
    }

    /// Creates the parts with a function. It must not block, and must always return the same parts in the same order.
    /// Errors and panics are treated like those of a handler.
    pub fn by<F>(input: impl Into<InputQueues>, to: Route, split: F) -> Self
    where
        F: Fn(&Inbound) -> Result<Vec<Message>, HandlerError> + Send + Sync + 'static,
    {
        let (input, split, middleware) =
            (input.into(), Arc::new(split), MiddlewareStack::default());
        Self { input, split, to, max_parts: MAX_PARTS, list: None, middleware }
    }

    /// Adds a middleware. The first one added is the outermost. Middleware runs for each attempt.
    pub fn with(mut self, middleware: impl Middleware) -> Self {
        self.middleware.push(middleware);
        self
    }

    /// Sets the maximum number of parts of a message. Messages with more are dead-lettered. Default: 10,000.
    pub fn max_parts(mut self, parts: usize) -> Self {
        self.max_parts = parts;
        self
    }

    pub(crate) fn set_default_store(&mut self, store: &Arc<dyn Store>) {
        self.middleware.set_default_store(store);
    }

    pub(crate) const fn input(&self) -> &InputQueues {
        &self.input
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let defaults = Defaults::of(transport);
        self.check(&defaults, &**transport)?;
        Ok(self.input.plan(false, transport).using(self.middleware.stores(&defaults.middleware)))
    }

    fn check(&self, defaults: &Defaults, transport: &dyn Transport) -> Result<()> {
        self.input.check(transport)?;
        self.middleware.inside(&defaults.middleware).check("start")?;
        self.list.as_ref().map_or(Ok(()), Field::check)?;
        self.to.check()
    }

    /// Declares the input queues and starts splitting. Destinations are not declared. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](postrider_core::ErrorKind::Invalid) for an invalid field or route, and errors of
    /// [`Worker::start`](crate::Worker::start).
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<Flow> {
        let defaults = Defaults::of(transport);
        self.check(&defaults, &**transport)?;
        let Self { input, split, to, max_parts, middleware, .. } = self;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let counters = Arc::new(FlowCounters::default());
        let process = SplitterProcess {
            split,
            to,
            max_parts,
            middleware: middleware.inside(&defaults.middleware).on(transport),
            env: transport.env().clone(),
            handler_runner: input
                .handler_runner(transport, input.retry_mode(transport.capabilities())),
            forwarder: Forwarder {
                publisher: Arc::clone(&publisher),
                capabilities: transport.capabilities().clone(),
                max_hops: input.max_hops,
                sent: SentRoutes::of(transport),
                counters: Arc::clone(&counters),
            },
            defaults,
            is_list: self.list.is_some(),
        };
        let running = input.start(transport, &publisher, Arc::new(process), false, None).await?;
        Ok(Flow::new(running, counters, transport.env().clone()))
    }
}

impl fmt::Debug for Splitter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Splitter")
            .field("input", &self.input)
            .field("to", &self.to)
            .field("max_parts", &self.max_parts)
            .finish_non_exhaustive()
    }
}

struct SplitterProcess {
    defaults: Defaults,
    is_list: bool,
    split: Split,
    to: Route,
    max_parts: usize,
    middleware: MiddlewareStack,
    env: Env,
    handler_runner: HandlerRunner,
    forwarder: Forwarder,
}

#[async_trait]
impl Process for SplitterProcess {
    async fn process(&self, received: &Received<'_>) -> Disposition {
        let Received { envelope, info, .. } = *received;
        let inbound = Inbound::new(envelope, info, self.defaults.limits);
        let context = |cancelled: &CancellationToken| {
            Context::new(Arc::clone(envelope), info.clone(), self.env.clone(), cancelled)
        };
        let attempt = |_context| catch_panic(self.split(&inbound, info));
        self.handler_runner.run(received, &self.middleware, context, attempt).await
    }

    fn middleware(&self) -> Option<&MiddlewareStack> {
        Some(&self.middleware)
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        Some(&self.handler_runner)
    }
}

impl SplitterProcess {
    async fn split(&self, parent: &Inbound, info: &DeliveryInfo) -> Result<(), HandlerError> {
        let hop = self.forwarder.next_hop(parent)?;
        if parent.message().message_id.is_none() {
            let why = "the message has no ID; the IDs of its parts are derived from it";
            return Err(HandlerError::invalid(why).with_code(codes::NO_ID));
        }
        let parts = (self.split)(parent)?;
        let count = parts.len();
        if count > self.max_parts {
            let why = format!("the message has {count} parts, more than {}", self.max_parts);
            return Err(HandlerError::invalid(why).with_code(codes::TOO_MANY_PARTS));
        }
        if count == 0 {
            self.forwarder.counters.dropped.add(1);
            return Ok(());
        }
        let inherited = self.inherited(parent.message());
        let mut envelopes = Vec::with_capacity(count);
        for (number, part) in parts.into_iter().enumerate() {
            let mut part = of(parent, &inherited, part, number, count);
            versions::pass_on([parent], &mut part, self.is_list, &self.defaults)?;
            part.headers.set(headers::HOPS, hop);
            part.headers =
                inherited.republished(&part.headers, &self.forwarder.capabilities).headers;
            // Partitions read the key of the part.
            let part = Arc::new(Envelope::new(parent.address().clone(), part));
            let part_inbound = Inbound::new(&part, info, self.defaults.limits);
            let address = self.to.address(&part_inbound, &self.defaults.naming)?;
            envelopes.push(Envelope::new(address, part.message.clone()));
        }
        Ok(self.forwarder.send(envelopes.into_iter()).await?)
    }

    fn inherited(&self, whole: &Message) -> Message {
        let mut inherited = whole.republished(&Headers::new(), &self.forwarder.capabilities);
        let is_excluded = |name: &str| {
            name.starts_with("x-") || name == headers::VERSION || NOT_INHERITED.contains(&name)
        };
        inherited.headers.retain(|name, _value| !is_excluded(name));
        inherited
    }
}

/// If parts inherited these, they would be duplicates of each other.
const NOT_INHERITED: [&str; 3] = [headers::IDEMPOTENCY_KEY, headers::UNIQUE_KEY, headers::CALLER];

fn of(
    parent: &Inbound,
    whole: &Message,
    mut part: Message,
    number: usize,
    count: usize,
) -> Message {
    let parent_id = parent.message().message_id.as_deref().unwrap_or_default();
    let number_bytes = (number as u64).to_le_bytes();
    let id = derived_id([parent.queue().as_bytes(), parent_id.as_bytes(), &number_bytes]);
    part.message_id = Some(id.to_string().into());
    part.causation_id = Some(parent_id.to_owned().into());
    part.correlation_id = parent.conversation().map(|id| id.to_owned().into());
    part.key = part.key.or_else(|| whole.key.clone());
    part.priority = part.priority.or(whole.priority);
    part.deadline = part.deadline.or(whole.deadline);
    part.ttl = part.ttl.or(whole.ttl);
    part.timestamp = part.timestamp.or(whole.timestamp);
    part.durable &= whole.durable;
    let whole_number = |number| i64::try_from(number).unwrap_or(i64::MAX);
    part.headers.set(headers::PART_OF, parent_id.to_owned());
    part.headers.set(headers::PART_FROM, parent.queue().to_owned());
    part.headers.set(headers::PART, whole_number(number));
    part.headers.set(headers::PARTS, whole_number(count));
    part
}
