use std::{iter::once, sync::Arc, time::Duration};

use postrider_core::{
    Address, ConnectionState, Env, Envelope, Error, ErrorKind, Exchange, Publisher, Result,
    Topology, Transport, Verdict,
};

use super::late_subscribers::LateSubscribers;
use crate::{
    consumer::Defaults,
    io::{
        ExchangeWatch, SentRoutes, TtlPublisher, UNDECLARED, declare_quietly, ignore_unroutable,
        to_broker,
    },
    message::{Naming, RouteKind, headers::AGGREGATE_ID},
    store::{GuardedStore, OutboxMessage, Store},
    work_queue::default_topology,
};

/// How long a missing queue blocks the messages of a key.
const MAX_MISSING_TIME: Duration = Duration::from_secs(10 * 60);

/// Publishes for a relay.
#[derive(Debug)]
pub(super) struct Outlet {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    publisher: Arc<dyn Publisher>,
    watches: [Arc<ExchangeWatch>; 5],
    sent: Arc<SentRoutes>,
    /// Set if the relay has found a backlog at the start of its service.
    late_subscribers: Option<LateSubscribers>,
}

impl Outlet {
    pub(super) async fn new(
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
        publisher: Arc<dyn Publisher>,
        clock: &Env,
        late_subscribers: Option<LateSubscribers>,
    ) -> Self {
        let publisher = TtlPublisher::around(publisher, transport, clock);
        let defaults = Defaults::of(transport);
        let naming = &defaults.naming;
        let exchanges = [
            naming.event_exchange(),
            naming.event_store_exchange(),
            naming.command_exchange(),
            naming.query_exchange(),
            naming.saga_exchange(),
        ];
        let watches = exchanges.map(|exchange| defaults.watch(transport, &exchange));
        // The others are rarely used, and are remembered with their first message.
        watches[0].remember().await;
        Self {
            transport: Arc::clone(transport),
            store: Arc::clone(store),
            publisher,
            watches,
            sent: SentRoutes::of(transport),
            late_subscribers,
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.transport.health().state != ConnectionState::Reconnecting
    }

    /// Whether [`publish`] would send this new event without any wait, and accept that no queue gets it.
    pub(super) fn passes_now(&self, event: &Envelope) -> bool {
        let watch = &self.watches[0];
        event.address.exchange_name() == watch.name()
            && watch.check().is_ok()
            && GuardedStore::passes_events_now(&*self.store)
            && self.transport.health().state == ConnectionState::Connected
    }

    async fn declare(&self, topology: impl FnOnce(&Naming) -> Topology) -> Result<()> {
        let naming = Defaults::of(&self.transport).naming;
        declare_quietly(&*self.transport, &naming, &topology(&naming)).await.map(drop)
    }

    /// Returns whether a queue has received the message.
    async fn send(&self, watch: &ExchangeWatch, envelope: Envelope) -> Result<bool> {
        watch.check()?;
        let confirm =
            self.publisher.send(envelope).await.inspect_err(|error| watch.report(error))?;
        let verdict = confirm.await;
        let is_routed = verdict != Verdict::Unroutable;
        watch.check_verdict(verdict)?;
        watch.remember().await;
        Ok(is_routed)
    }

    /// Leaves out replies, and the messages of event buses and work queues. Those count as sent by the service that has
    /// stored them, which may be another one with the same store.
    fn record_route(&self, envelope: &Envelope) {
        let Envelope { address, message, .. } = envelope;
        let is_reply = matches!(address, Address::Exchange { exchange, .. } if exchange.is_empty());
        let is_of_client = message.message_type.is_some()
            && message.message_id.is_some()
            && message.timestamp.is_some();
        if !is_reply && !is_of_client {
            self.sent.add_envelope(RouteKind::Message, envelope);
        }
    }
}

/// The result of publishing messages with the same key.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) key: String,
    pub(super) published: Vec<u64>,
    pub(super) failure: Option<Failure>,
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) error: Error,
    /// The IDs of the messages that were not published, beginning with the one that failed.
    pub(super) unpublished: Vec<u64>,
}

/// Publishes messages with the same key, each after the confirm of the last one, until one fails.
pub(super) async fn publish_in_order(
    outlet: Arc<Outlet>,
    env: Env,
    key: String,
    messages: Vec<OutboxMessage>,
) -> Report {
    let mut published = Vec::with_capacity(messages.len());
    let mut messages = messages.into_iter();
    while let Some(message) = messages.next() {
        if let Err(error) = publish(&outlet, &env, &message).await {
            let unpublished = once(message.id).chain(messages.map(|message| message.id)).collect();
            return Report { key, published, failure: Some(Failure { error, unpublished }) };
        }
        published.push(message.id);
    }
    Report { key, published, failure: None }
}

async fn publish(outlet: &Outlet, env: &Env, message: &OutboxMessage) -> Result<()> {
    let envelope = message.envelope()?;
    // An exchange drops what no queue is bound for. Only replies use the default one.
    let is_event =
        matches!(&envelope.address, Address::Exchange { exchange, .. } if !exchange.is_empty());
    let is_intact = async || GuardedStore::check_message(&*outlet.store, is_event).await;
    let silent = || {
        Error::new(
            ErrorKind::Unavailable,
            "publish",
            "the broker has not shown that it still has its queues",
        )
    };
    if !is_intact().await? && outlet.transport.health().is_ready() {
        return Err(silent());
    }
    send(outlet, env, envelope).await?;
    // The message may have waited for a connection, and reached an emptied broker.
    if !is_event || is_intact().await? { Ok(()) } else { Err(silent()) }
}

async fn send(outlet: &Outlet, env: &Env, envelope: Envelope) -> Result<()> {
    let is_known =
        |exchange| outlet.watches.iter().any(|watch| watch.name() == exchange && watch.is_known());
    if envelope.message.headers.get(UNDECLARED).is_some()
        && !is_known(envelope.address.exchange_name())
    {
        let exchange = Exchange::topic(envelope.address.exchange_name().to_owned());
        Box::pin(outlet.declare(|_| Topology::new().exchange(exchange))).await?;
    }
    let envelope = to_broker(envelope, env, &*outlet.transport);

    outlet.record_route(&envelope);
    // Including the default exchange, so that replies to clients that are gone are dropped.
    let is_to_exchange = matches!(envelope.address, Address::Exchange { .. });
    let exchange = envelope.address.exchange_name();
    let Some(watch) = outlet.watches.iter().find(|it| it.name() == exchange) else {
        // A command is kept also for a service that has never run.
        let is_command = !is_to_exchange && envelope.message.headers.get(AGGREGATE_ID).is_some();
        let command = is_command.then(|| Box::new(envelope.clone()));
        let mut verdict = outlet.publisher.send(envelope).await?.await;
        if let Some(command) = command.filter(|_| verdict == Verdict::Unroutable) {
            Box::pin(
                outlet.declare(|naming| default_topology(naming, command.address.routing_key())),
            )
            .await?;
            verdict = outlet.publisher.send(*command).await?.await;
        }

        return if is_to_exchange { ignore_unroutable(verdict) } else { verdict.into_result() };
    };
    let is_event = watch.name() == outlet.watches[0].name();
    let late = outlet.late_subscribers.as_ref().filter(|_| is_event);
    while let Some(late) = late.filter(|it| it.may_await(&envelope.message)) {
        Box::pin(late.first_services()).await;
        let next_service = Box::pin(late.next_service());
        if Box::pin(outlet.send(watch, envelope.clone())).await? {
            return Ok(());
        }
        next_service.await;
    }
    outlet.send(watch, envelope).await.map(drop)
}

/// How long a message is retried that fails only with such errors. `None`: without a limit.
pub(super) const fn retry_limit(error: ErrorKind) -> Option<Duration> {
    match error {
        ErrorKind::Invalid | ErrorKind::Unsupported => Some(Duration::ZERO),
        ErrorKind::Unroutable | ErrorKind::NotFound | ErrorKind::Internal => Some(MAX_MISSING_TIME),
        _ => None,
    }
}
