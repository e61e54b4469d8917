//! Builds a bus, and publishes its events.

mod subscribing;

use std::{borrow::Cow, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Envelope, Error, ErrorKind, Exchange, Message, Publisher, PublisherOptions, Result,
    Topology, Transport,
};
use serde::Serialize;
use uuid::Uuid;

use super::{
    CloudEventsMode, Event, EventSet, EventVariant, partitions,
    wire::{EventBody, Metadata},
};
use crate::{
    codec::{Codec, Enclosed, Limits},
    consumer::{Bulk, Context, Outgoing},
    error::PublishError,
    io::{ExchangeWatch, Need, OutboxOnly, SentRoutes, UNDECLARED, declare, to_outbox},
    message::{MessageId, Naming, RouteKind, headers, time_text},
    middleware::{
        Defaults, InstrumentedPublisher, PublisherMiddleware, around_publisher, before_commit,
    },
    store::{Changes, Tenant},
    telemetry, version,
};

/// Publishes events and starts subscriptions. Clones share one publisher.
///
/// Prefer the client `Postrider`. Its method `event_bus` returns this type.
#[derive(Debug, Clone)]
pub struct EventBus {
    /// `None` only in [`ABSENT`](Self::ABSENT).
    inner: Option<Arc<Inner>>,
}

#[derive(Debug)]
pub(super) struct Inner {
    transport: Arc<dyn Transport>,
    /// Publishes events, through the middleware.
    publisher: InstrumentedPublisher,
    /// Publishes dead letters, without middleware.
    plain_publisher: Arc<dyn Publisher>,
    middleware: Vec<Arc<dyn PublisherMiddleware>>,
    exchange: String,
    watch: Arc<ExchangeWatch>,
    naming: Naming,
    codec: Codec,
    limits: Limits,
    source: Option<String>,
    cloud_events: Option<CloudEventsMode>,
    tenant: Tenant,
    sent: Arc<SentRoutes>,
    is_declared: bool,
}

/// What identifies an event.
#[derive(Clone, Copy)]
pub(crate) struct Identity<'a> {
    pub(crate) id: Uuid,
    pub(crate) time: DateTime<Utc>,
    /// Replaces a missing [`Event::aggregate_id`].
    pub(crate) aggregate_id: Option<&'a str>,
}

impl EventBus {
    /// Stands in for the bus of a repository that has none, so that it cannot save an event without publishing it.
    pub(crate) const ABSENT: Self = Self { inner: None };

    fn inner(&self) -> Result<&Arc<Inner>> {
        let why = "`configure_repository` publishes the events of this entity, but `Repository::new` has no event bus; use \
                   `Postrider::entities` or `Repository::with_bus`";
        self.inner.as_ref().ok_or_else(|| Error::new(ErrorKind::Invalid, "save", why))
    }

    /// Creates an event bus with default options. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`EventBusBuilder::connect`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::builder(transport).connect().await
    }

    /// Returns a builder.
    pub fn builder(transport: &Arc<dyn Transport>) -> EventBusBuilder {
        EventBusBuilder {
            transport: Arc::clone(transport),
            source: None,
            cloud_events: None,
            middleware: Vec::new(),
        }
    }

    /// Publishes an event and waits until the broker has stored it in the queue of each subscription. Also succeeds
    /// if there is no subscription.
    ///
    /// After the exchange was deleted, this fails with [`Rejected`](ErrorKind::Rejected) until it is declared
    /// again and running subscriptions are bound to it, which takes about 10 seconds.
    ///
    /// Not cancellation safe: if the future is dropped, the event may have been published.
    ///
    /// Prefer `Postrider::publish`.
    ///
    /// # Errors
    ///
    /// [`PublishError`]. After [`ErrorKind::Unknown`] the event may have been
    /// published.
    pub async fn publish<E: Event>(&self, event: &E) -> Result<MessageId, PublishError> {
        self.publish_one(EventVariant::of(event), None).await
    }

    /// Publishes an event as the consequence of the message of `context`, from which it takes the causation ID and
    /// the correlation ID. A retry of that handler does not publish it again. Otherwise like [`publish`](Self::publish).
    ///
    /// Prefer `Postrider::publish` on the client that the handler takes as an argument.
    ///
    /// # Errors
    ///
    /// As [`publish`](Self::publish).
    pub async fn publish_from<E: Event>(
        &self,
        context: &Context,
        event: &E,
    ) -> Result<MessageId, PublishError> {
        self.publish_one(EventVariant::of(event), Some(context)).await
    }

    /// Publishes the event inside an [`EventSet`]. Otherwise like [`publish`](Self::publish).
    ///
    /// Prefer `Postrider::publish`, which also takes a set.
    ///
    /// # Errors
    ///
    /// As [`publish`](Self::publish).
    pub async fn publish_any<S: EventSet>(&self, event: &S) -> Result<MessageId, PublishError> {
        self.publish_one(event.variant(), None).await
    }

    /// Publishes the event inside an [`EventSet`] as the consequence of the message of `context`. Otherwise like
    /// [`publish_from`](Self::publish_from).
    ///
    /// Prefer `Postrider::publish` on the client that the handler takes as an argument.
    ///
    /// # Errors
    ///
    /// As [`publish`](Self::publish).
    pub async fn publish_any_from<S: EventSet>(
        &self,
        context: &Context,
        event: &S,
    ) -> Result<MessageId, PublishError> {
        self.publish_one(event.variant(), Some(context)).await
    }

    /// Returns changes that publish an event after their commit, through the [outbox](crate::outbox) of a store. Events
    /// with the same [aggregate ID](Event::aggregate_id) are published in order.
    ///
    /// Prefer `Postrider::publish_on_commit`, which can wait, and so also runs the publisher's middleware.
    ///
    /// # Errors
    ///
    /// [`PublishError::Codec`] if the event cannot be encoded or is too large, and [`PublishError::Transport`] if the broker
    /// would refuse it.
    pub fn outbox<E: Event>(&self, event: &E) -> Result<Changes, PublishError> {
        self.inner()?.outbox(event, None)
    }

    /// As [`outbox`](Self::outbox), for the consequence of a message: see [`publish_from`](Self::publish_from).
    ///
    /// Prefer `Postrider::publish_on_commit` on the client that the handler takes as an argument.
    ///
    /// # Errors
    ///
    /// As [`outbox`](Self::outbox).
    pub fn outbox_from<E: Event>(
        &self,
        context: &Context,
        event: &E,
    ) -> Result<Changes, PublishError> {
        self.inner()?.outbox(event, Some(context))
    }

    /// For `Postrider::publish_on_commit`: as [`outbox_from`](Self::outbox_from), through the publisher's middleware.
    #[doc(hidden)]
    pub async fn on_commit<E: Event>(
        &self,
        event: &E,
        cause: Option<&Context>,
    ) -> Result<Changes, PublishError> {
        let inner = &**self.inner()?;
        let (key, envelope) = inner.keyed_envelope(event, cause)?;
        let mut changes = Changes::new();
        for envelope in before_commit(&*inner.transport, &inner.middleware, envelope).await? {
            changes = changes.and(inner.to_outbox(key.clone(), envelope)?);
        }
        Ok(changes)
    }

    /// Returns changes that publish a message on the transport of this bus.
    pub(crate) fn to_outbox(&self, key: &str, mut envelope: Envelope) -> Result<Changes> {
        let inner = self.inner()?;
        Need::EVENTS.check(&*inner.transport)?;
        inner.mark_undeclared(&mut envelope);
        inner.sent.add_envelope(RouteKind::Event, &envelope);
        to_outbox(&*inner.transport, inner.transport.env(), &inner.tenant, key, envelope)
    }

    /// Encodes an event that has an ID already.
    pub(crate) fn identified_envelope(
        &self,
        event: EventVariant<'_>,
        identity: Identity<'_>,
        cause: Option<&Context>,
    ) -> Result<Envelope, PublishError> {
        let (_id, mut envelope) = event.envelope(self.inner()?, identity, cause)?;
        telemetry::write_current(&mut envelope.message);
        Ok(envelope)
    }

    /// Returns the name of the topic exchange of event stores.
    pub(crate) fn event_store_exchange(&self) -> Result<String> {
        Ok(self.inner()?.naming.event_store_exchange())
    }

    pub(crate) async fn declare_event_store(&self) -> Result<()> {
        let Inner { transport, naming, .. } = &**self.inner()?;
        let topology = Topology::new().exchange(Exchange::topic(naming.event_store_exchange()));
        declare(&**transport, naming, &topology).await.map(drop)
    }

    /// As [`publish`](Self::publish), but takes the type of the event at run time. `version` and `aggregate_id` are
    /// those of [`Event`].
    ///
    /// Prefer `Postrider::publish` if the event has a Rust type.
    ///
    /// # Errors
    ///
    /// As [`publish`](Self::publish).
    pub async fn publish_named<T: Serialize + Sync>(
        &self,
        event_type: &str,
        version: u32,
        aggregate_id: Option<&str>,
        data: &T,
    ) -> Result<MessageId, PublishError> {
        let identity = Identity { aggregate_id, ..self.inner()?.new_identity() };
        let kind = (event_type.to_owned().into(), version);
        let (id, envelope) = self.inner()?.named_envelope(kind, data, identity, None)?;
        self.send(event_type, id, envelope).await
    }

    async fn publish_one(
        &self,
        event: EventVariant<'_>,
        cause: Option<&Context>,
    ) -> Result<MessageId, PublishError> {
        let mut identity = self.inner()?.new_identity();
        if let Some(cause) = cause {
            cause.recall_sends().await?;
        }
        let outgoing = cause.and_then(|cause| event.outgoing(cause));
        identity.id = outgoing.as_ref().map_or(identity.id, Outgoing::id);
        let (mut id, envelope) = event.envelope(self.inner()?, identity, cause)?;
        if !outgoing.as_ref().is_some_and(Outgoing::is_confirmed) {
            id = self.send(event.event_type(), id, envelope).await?;
        }
        outgoing.into_iter().for_each(Outgoing::confirm);
        Ok(id)
    }

    /// For `Postrider::publish_with_id`.
    #[doc(hidden)]
    pub async fn publish_with_id<S: EventSet>(
        &self,
        event: &S,
        id: &MessageId,
        cause: Option<&Context>,
    ) -> Result<(), PublishError> {
        let id = id.as_str().parse().map_err(|_| {
            Error::new(ErrorKind::Invalid, "publish", "the ID of an event must be a UUID")
        })?;
        let (event, identity) = (event.variant(), Identity { id, ..self.inner()?.new_identity() });
        let (id, envelope) = event.envelope(self.inner()?, identity, cause)?;
        self.send(event.event_type(), id, envelope).await.map(drop)
    }

    async fn send(
        &self,
        event_type: &str,
        id: MessageId,
        envelope: Envelope,
    ) -> Result<MessageId, PublishError> {
        let Inner { watch, publisher, .. } = &**self.inner()?;
        let published = match watch.check() {
            Ok(()) => publisher.publish(envelope).await.inspect_err(|error| watch.report(error)),
            held => held,
        };
        published.map_err(|error| {
            PublishError::of_message(error.with_context("event", event_type.to_owned()), &id)
        })?;
        Ok(id)
    }

    /// Publishes events in order, without waiting for each confirm, and waits for all confirms at the end.
    ///
    /// Not cancellation safe: if the future is dropped, some events may have been published.
    ///
    /// Prefer `Postrider::publish_all`.
    ///
    /// # Errors
    ///
    /// The first failure. [`PublishError::partly_sent`] shows which events are stored, and has the IDs of all.
    pub async fn publish_all<'a, E: Event>(
        &self,
        events: impl IntoIterator<Item = &'a E, IntoIter: Send>,
    ) -> Result<Vec<MessageId>, PublishError> {
        self.publish_list(events.into_iter().collect(), None).await
    }

    /// For `Postrider::publish_all`.
    #[doc(hidden)]
    pub async fn publish_list<E: Event>(
        &self,
        events: Vec<&E>,
        cause: Option<&Context>,
    ) -> Result<Vec<MessageId>, PublishError> {
        let inner = &**self.inner()?;
        if let Some(cause) = cause {
            cause.recall_sends().await?;
        }
        let contents = events.iter().map(|event| content_of(*event));
        let bulk = Bulk::new(cause, contents, || inner.transport.env().new_id());
        let envelopes = bulk.pending().map(|(index, id)| {
            let time = inner.transport.env().timestamp();
            let identity = Identity { id, time, aggregate_id: None };
            let (_id, envelope) = inner.envelope(events[index], identity, cause)?;
            inner.watch.check()?;
            Ok(envelope)
        });
        let mut accepted = 0;
        let published = inner.publisher.publish_each(envelopes, &mut accepted).await;
        if let Err(PublishError::Transport(error)) = &published {
            inner.watch.report(error);
        }
        bulk.end(accepted, published)
    }
}

/// Returns what distinguishes an event from the other sends of its handler.
pub(super) fn content_of<E: Event>(event: &E) -> impl Serialize {
    ("event", E::TYPE, event.aggregate_id(), event)
}

impl Inner {
    fn new_identity(&self) -> Identity<'static> {
        let env = self.transport.env();
        Identity { id: env.new_id(), time: env.timestamp(), aggregate_id: None }
    }

    pub(super) fn envelope<E: Event>(
        &self,
        event: &E,
        identity: Identity<'_>,
        cause: Option<&Context>,
    ) -> Result<(MessageId, Envelope), PublishError> {
        let own_id = event.aggregate_id();
        let aggregate_id = own_id.as_deref().or(identity.aggregate_id);
        if E::DECLARES_KEY == Some(true) && aggregate_id.is_none() {
            let why = "the key of this event is the ID of its entity, so only an entity can publish it; name a field with `key = field`";
            let error =
                Error::new(ErrorKind::Invalid, "publish", why).with_context("event", E::TYPE);
            return Err(PublishError::of_message(error, &identity.id.into()));
        }
        let identity = Identity { aggregate_id, ..identity };
        self.named_envelope((E::TYPE.into(), E::VERSION), event, identity, cause)
    }

    fn named_envelope<T: Serialize>(
        &self,
        (event_type, version): (Cow<'static, str>, u32),
        data: &T,
        Identity { id, time, aggregate_id }: Identity<'_>,
        cause: Option<&Context>,
    ) -> Result<(MessageId, Envelope), PublishError> {
        Need::EVENTS.check(&*self.transport)?;
        let id = MessageId::from(id);
        let mut message = Message::new("")
            .with_message_id(id.as_str().to_owned())
            .with_type(event_type.clone())
            .with_timestamp(time);
        match cause {
            Some(context) => context.mark_caused(&mut message),
            // An event without a cause starts a conversation.
            None => message.correlation_id = Some(id.as_str().to_owned().into()),
        }
        let data = &Enclosed::new(data);
        let event = &EventBody {
            event_id: id.as_str(),
            event_type: &event_type,
            aggregate_id,
            data,
            timestamp: &time_text(time),
            version,
            metadata: Metadata {
                source: self.source.as_deref(),
                correlation_id: message.correlation_id.as_deref(),
                causation_id: message.causation_id.as_deref(),
            },
        };
        let body = match self.cloud_events {
            Some(mode) => mode.encode(event, &mut message.headers, self.limits)?,
            None => data.encode(self.codec, self.limits, event)?,
        };
        if self.cloud_events.is_none() && body.content_type != self.codec.content_type() {
            version::header::write(&mut message.headers, version);
        }
        (message.content_type, message.body) = (Some(body.content_type), body.bytes);
        if let Some(key) = aggregate_id {
            message.headers.set(headers::KEY_SLOT, partitions::slot(key));
            message.key = Some(key.to_owned().into());
        }
        let address = Address::exchange(self.exchange.clone(), event_type.clone());
        self.sent.add_in(message.content_type.as_deref(), RouteKind::Event, &event_type, &address);
        Ok((id, Envelope::new(address, message)))
    }

    fn outbox<E: Event>(
        &self,
        event: &E,
        cause: Option<&Context>,
    ) -> Result<Changes, PublishError> {
        let (key, envelope) = self.keyed_envelope(event, cause)?;
        Ok(self.to_outbox(key, envelope)?)
    }

    /// Also returns the key of the event in the outbox.
    fn keyed_envelope<E: Event>(
        &self,
        event: &E,
        cause: Option<&Context>,
    ) -> Result<(String, Envelope), PublishError> {
        let (id, mut envelope) = self.envelope(event, self.new_identity(), cause)?;
        telemetry::write_current(&mut envelope.message);
        // Without an aggregate, an event waits for no other.
        Ok((event.aggregate_id().map_or_else(|| id.to_string(), Cow::into_owned), envelope))
    }

    fn to_outbox(&self, key: String, mut envelope: Envelope) -> Result<Changes> {
        self.mark_undeclared(&mut envelope);
        to_outbox(&*self.transport, self.transport.env(), &self.tenant, key, envelope)
    }

    /// Lets the relay declare the exchange, if this bus only fills the outbox.
    fn mark_undeclared(&self, envelope: &mut Envelope) {
        if !self.is_declared && !self.watch.is_known() {
            envelope.message.headers.set(UNDECLARED, true);
        }
    }
}

/// Builds an [`EventBus`].
#[derive(Debug, Clone)]
#[must_use = "call connect"]
pub struct EventBusBuilder {
    transport: Arc<dyn Transport>,
    source: Option<String>,
    cloud_events: Option<CloudEventsMode>,
    middleware: Vec<Arc<dyn PublisherMiddleware>>,
}

impl EventBusBuilder {
    /// Sets the name of the publishing service in the metadata of events. Default: none.
    pub fn source(mut self, service: impl Into<String>) -> Self {
        self.source = Some(service.into());
        self
    }

    /// Sends events as CloudEvents 1.0, also through the outbox. Default: Postrider's envelope.
    ///
    /// The data is JSON, unless its type has an [encoding](crate::codec::Encoding). The [source](Self::source) should be a
    /// URI reference, and is `postrider` if none is set. Subscriptions need no decoder for these events.
    pub const fn cloud_events(mut self, mode: CloudEventsMode) -> Self {
        self.cloud_events = Some(mode);
        self
    }

    /// Adds a middleware to the publisher. The first one added is the outermost.
    pub fn with(mut self, middleware: impl PublisherMiddleware) -> Self {
        self.middleware.push(Arc::new(middleware));
        self
    }

    /// Declares the event exchange and opens a publisher. Cancellation safe.
    ///
    /// # Errors
    ///
    /// Errors of [`Transport::declare`] and [`Transport::publisher`].
    pub async fn connect(self) -> Result<EventBus> {
        let naming = Defaults::of(&self.transport).naming;
        let topology = Topology::new().exchange(Exchange::topic(naming.event_exchange()));
        declare(&*self.transport, &naming, &topology).await?;
        let publisher = self.transport.publisher(PublisherOptions::default()).await?;
        let bus = self.build(Some(publisher));
        bus.inner()?.watch.remember().await;
        Ok(bus)
    }

    /// Creates an event bus that only fills the outbox, and so needs no broker now. For the crate `postrider`.
    #[doc(hidden)]
    #[must_use]
    pub fn for_outbox(self) -> EventBus {
        self.build(None)
    }

    fn build(self, publisher: Option<Arc<dyn Publisher>>) -> EventBus {
        let Defaults { naming, codec, limits, .. } = Defaults::of(&self.transport);
        let (exchange, is_declared) = (naming.event_exchange(), publisher.is_some());
        let plain_publisher = publisher.unwrap_or_else(|| Arc::new(OutboxOnly));
        let inner = Arc::clone(&plain_publisher);
        let publisher = around_publisher(&*self.transport, &self.middleware, inner);
        let watch = Defaults::of(&self.transport).watch(&self.transport, &exchange);
        let checker = Arc::clone(&watch);
        let check = move |verdict| checker.check_verdict(verdict);
        let publisher = InstrumentedPublisher::new(publisher, &*self.transport, check);
        EventBus {
            inner: Some(Arc::new(Inner {
                tenant: Tenant::of(&self.transport),
                sent: SentRoutes::of(&self.transport),
                watch,
                transport: self.transport,
                publisher,
                plain_publisher,
                middleware: self.middleware,
                exchange,
                naming,
                codec,
                limits,
                source: self.source,
                cloud_events: self.cloud_events,
                is_declared,
            })),
        }
    }
}
