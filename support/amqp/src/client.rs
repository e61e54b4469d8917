mod health;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use postrider_core::{
    Capabilities, Env, Envelope, Error, ErrorKind, EventSender, Result, TransportEvent,
    connection::{History, MissingResources},
    flush::Unconfirmed,
    sync::WeakList,
};
use tokio::{
    sync::{Notify, broadcast, watch},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Connection, ConnectionStatus, Connector, ConsumerState, Options, Subscription, closed,
    delay::queues::DelayQueues, is_about_limit, lent_link::LentLinks, lock, protocol::Call,
    record::TopologyRecord,
};

/// The minimum time for sending acknowledgements while closing.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// If more queues are removed at once, their consumers wait for the answer of the broker.
const MAX_REMOVED: usize = 64;

#[derive(Debug, Clone)]
enum Phase {
    Connected(Arc<dyn Connection>),
    Reconnecting,
    /// Consumers are stopped. Messages can be published until all deliveries are settled.
    Closing(Option<Arc<dyn Connection>>),
    Closed,
}

#[derive(Debug, Clone)]
struct State {
    phase: Phase,
    blocked: Option<Arc<str>>,
}

impl State {
    fn publishing(&self) -> Option<&Arc<dyn Connection>> {
        match &self.phase {
            Phase::Connected(connection) | Phase::Closing(Some(connection)) => {
                Some(connection).filter(|it| self.blocked.is_none() && !it.status().is_lost())
            }
            Phase::Reconnecting | Phase::Closing(None) | Phase::Closed => None,
        }
    }

    fn is_final(&self) -> bool {
        match &self.phase {
            Phase::Connected(_) | Phase::Reconnecting => false,
            Phase::Closing(Some(connection)) => connection.status().is_lost(),
            Phase::Closing(None) | Phase::Closed => true,
        }
    }
}

/// The state shared by a transport, its publishers and its consumers, across reconnects.
pub struct Client {
    url: String,
    options: Options,
    connector: Arc<dyn Connector>,
    capabilities: Capabilities,
    state: watch::Sender<State>,
    history: Mutex<History>,
    events: EventSender,
    record: Mutex<TopologyRecord>,
    consumers: WeakList<ConsumerState>,
    /// Includes those of dropped consumers with unsettled deliveries.
    subscriptions: WeakList<Subscription>,
    unconfirmed: Unconfirmed,
    /// Notified when a delivery is settled.
    settled: Notify,
    delay_queues: DelayQueues,
    links: LentLinks,
    missing: Mutex<MissingResources>,
    /// The number of tasks that restore each resource; zero if they were interrupted by a lost connection.
    restoring: Mutex<BTreeMap<String, usize>>,
    /// Notified when the application has declared topology.
    declared: Notify,
    /// The names of the queues that the application has removed.
    removed: broadcast::Sender<String>,
    /// Whether consumers get separate connections; see `isolation.rs`.
    isolates_consumers: AtomicBool,
    /// Missing resources are reported after a grace period.
    reports_missing: AtomicBool,
    shutdown: CancellationToken,
    disconnected: CancellationToken,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("url", &self.url).finish_non_exhaustive()
    }
}

impl Client {
    pub(crate) fn new(
        url: String,
        options: Options,
        connector: Arc<dyn Connector>,
        connection: Arc<dyn Connection>,
    ) -> Arc<Self> {
        let mut capabilities = connection.capabilities();
        capabilities.provisioned = options.provisioned && capabilities.topology;
        capabilities.max_message_size = options.max_message_size.or(capabilities.max_message_size);
        let mut history = History::new(url.clone(), options.refusal_timeout);
        history.connected(connection.status().node());
        let events = EventSender::default();
        let missing = Mutex::new(MissingResources::new(url.clone(), events.clone()));
        let state = State { phase: Phase::Connected(connection), blocked: None };
        Arc::new(Self {
            url,
            options,
            connector,
            capabilities,
            state: watch::Sender::new(state),
            history: Mutex::new(history),
            events,
            record: Mutex::default(),
            consumers: WeakList::default(),
            subscriptions: WeakList::default(),
            unconfirmed: Unconfirmed::default(),
            settled: Notify::new(),
            delay_queues: DelayQueues::default(),
            links: LentLinks::default(),
            missing,
            restoring: Mutex::default(),
            declared: Notify::new(),
            removed: broadcast::Sender::new(MAX_REMOVED),
            isolates_consumers: AtomicBool::new(false),
            reports_missing: AtomicBool::new(true),
            shutdown: CancellationToken::new(),
            disconnected: CancellationToken::new(),
        })
    }

    /// The URL of the broker, without the password.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The source of time, random numbers and IDs.
    #[must_use]
    pub const fn env(&self) -> &Env {
        &self.options.env
    }

    /// The capabilities of the broker at the first connection.
    #[must_use]
    pub const fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// A token that is cancelled when the client is closed.
    #[must_use]
    pub const fn shutdown(&self) -> &CancellationToken {
        &self.shutdown
    }
    pub(crate) fn set_disconnected(&self) {
        self.disconnected.cancel();
    }

    pub(crate) const fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) const fn connector(&self) -> &Arc<dyn Connector> {
        &self.connector
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    pub(crate) const fn events(&self) -> &EventSender {
        &self.events
    }

    pub(crate) const fn delay_queues(&self) -> &DelayQueues {
        &self.delay_queues
    }

    pub(crate) const fn links(&self) -> &LentLinks {
        &self.links
    }

    pub(crate) const fn declared(&self) -> &Notify {
        &self.declared
    }

    pub(crate) fn notify_removed(&self, queue: &str) {
        let _unobserved = self.removed.send(queue.to_owned());
    }

    /// Waits until the application next removes `queue`. Cancellation safe.
    pub(crate) async fn removed(&self, queue: &str) {
        let mut removed = self.removed.subscribe();
        while !removed.recv().await.is_ok_and(|name| name == queue) {}
    }

    /// The topology that was declared on this client.
    pub fn record(&self) -> MutexGuard<'_, TopologyRecord> {
        lock(&self.record)
    }

    pub(crate) fn add_consumer(&self, consumer: &Arc<ConsumerState>) {
        self.consumers.add(consumer);
    }

    pub(crate) fn consumers(&self) -> Vec<Arc<ConsumerState>> {
        self.consumers.alive()
    }

    pub(crate) fn add_subscription(&self, subscription: &Arc<Subscription>) {
        self.subscriptions.add(subscription);
    }

    /// Waits until the dropped consumers of a queue have returned their messages. Cancellation safe.
    pub(crate) async fn finish_stopping(&self, queue: &str) {
        let mut subscriptions = self.subscriptions.alive();
        subscriptions.retain(|subscription| &**subscription.queue() == queue);
        for subscription in subscriptions {
            subscription.finish_stopping().await;
        }
    }

    // The connection

    /// Starts a call with the operation timeout.
    #[must_use]
    pub fn call(&self, operation: &'static str) -> Call {
        Call { operation, deadline: self.env().deadline(self.options.operation_timeout) }
    }
    pub(crate) fn current_connection(&self) -> Option<Arc<dyn Connection>> {
        match &self.state.borrow().phase {
            Phase::Connected(connection) | Phase::Closing(Some(connection)) => {
                Some(connection.clone()).filter(|connection| !connection.status().is_lost())
            }
            _ => None,
        }
    }

    /// Waits for a connection. Cancellation safe.
    pub(crate) async fn connection(&self, call: Call) -> Result<Arc<dyn Connection>> {
        let mut state = self.state.subscribe();
        let ready = state.wait_for(|state| !matches!(state.phase, Phase::Reconnecting));
        let phase = timeout_at(call.deadline, ready)
            .await
            .map(|state| state.ok().map(|state| state.phase.clone()));
        match phase {
            Ok(Some(Phase::Connected(connection))) => Ok(connection),
            Ok(_) => Err(closed(call.operation)),
            Err(_) => {
                Err(self.unavailable(call.operation, "the connection was not restored in time"))
            }
        }
    }

    fn unavailable(&self, operation: &'static str, why: impl Into<String>) -> Error {
        let error = Error::new(ErrorKind::Unavailable, operation, why.into());
        let error = self.history().explain(error);
        self.name_limit(error)
    }

    fn note_limit(&self, status: &ConnectionStatus) {
        let cause = status.cause();
        if is_about_limit(&cause) {
            self.history().reached_limit(cause, self.env().now());
        }
    }

    /// See [`History::name_limit`].
    pub(crate) fn name_limit(&self, error: Error) -> Error {
        // The supervisor may not have seen the loss yet.
        let phase = self.state.borrow().phase.clone();
        if let Phase::Connected(connection) = phase {
            self.note_limit(connection.status());
        }
        self.history().name_limit(error, self.env().now())
    }

    pub(crate) fn accepts_publishes(&self) -> bool {
        self.state.borrow().publishing().is_some()
    }

    /// Handlers can still publish while the client is closing. Cancellation safe.
    pub(crate) async fn publishing_connection(
        &self,
        deadline: Instant,
    ) -> Result<Arc<dyn Connection>> {
        let mut state = self.state.subscribe();
        let ready = state.wait_for(|state| state.publishing().is_some() || state.is_final());
        match timeout_at(deadline, ready).await {
            Ok(state) => state
                .ok()
                .and_then(|state| state.publishing().cloned())
                .ok_or_else(|| closed("publish")),
            Err(_) => {
                let why = self.state.borrow().blocked.as_ref().map_or_else(
                    || "the connection was not restored in time".to_owned(),
                    |reason| format!("the broker accepts no messages: {reason}"),
                );
                Err(self.unavailable("publish", why))
            }
        }
    }

    pub(crate) fn set_blocked(&self, reason: Option<Arc<str>>) {
        let event = match &reason {
            Some(reason) => TransportEvent::Blocked { reason: reason.to_string() },
            None => TransportEvent::Unblocked,
        };
        let changed = self.state.send_if_modified(|state| {
            let changed = state.blocked.is_some() != reason.is_some();
            state.blocked = reason;
            changed
        });
        if changed {
            self.events.send(event);
        }
    }

    pub(crate) fn isolates_consumers(&self) -> bool {
        self.isolates_consumers.load(Ordering::Relaxed)
    }

    pub(crate) fn disconnected(&self, status: &ConnectionStatus) -> bool {
        let cause = &*status.cause();
        self.note_limit(status);
        // Missing resources are reported after the next connection is usable.
        self.reports_missing.store(false, Ordering::Release);
        self.isolates_consumers.store(status.is_broker_failure(), Ordering::Relaxed);
        for subscription in self.subscriptions.alive() {
            subscription.interrupt();
        }
        for consumer in self.consumers.alive() {
            consumer.detach();
        }
        let was_connected = self.state.send_if_modified(|state| {
            let phase = match &state.phase {
                Phase::Connected(_) => Phase::Reconnecting,
                Phase::Closing(Some(_)) => Phase::Closing(None),
                Phase::Reconnecting | Phase::Closing(None) | Phase::Closed => {
                    state.blocked = None;
                    return false;
                }
            };
            *state = State { phase, blocked: None };
            true
        });
        let reconnects = matches!(self.state.borrow().phase, Phase::Reconnecting);
        if reconnects && was_connected {
            tracing::warn!(
                url = self.url,
                node = status.node(),
                cause,
                "connection lost; reconnecting"
            );
            self.events.send(TransportEvent::Lost { cause: cause.to_owned() });
        }
        reconnects
    }
    pub(crate) fn reconnected(&self, connection: &Arc<dyn Connection>) {
        let is_expected = self.state.send_if_modified(|state| {
            let is_expected = matches!(state.phase, Phase::Reconnecting);
            if is_expected {
                state.phase = Phase::Connected(connection.clone());
            }
            is_expected
        });
        if !is_expected {
            return;
        }
        self.report_all_missing();
        let epoch = connection.status().epoch();
        tracing::info!(url = self.url, node = connection.status().node(), epoch, "reconnected");
        self.events.send(TransportEvent::Restored { epoch });
    }

    /// Directs a message and its replies to the replacements of queues.
    pub(crate) fn readdress(&self, envelope: &mut Envelope) {
        if let Phase::Connected(connection) | Phase::Closing(Some(connection)) =
            &self.state.borrow().phase
        {
            connection.status().replaceable().readdress(envelope);
        }
    }

    // Closing

    pub(crate) const fn unconfirmed(&self) -> &Unconfirmed {
        &self.unconfirmed
    }

    pub(crate) async fn flush_pending(&self, deadline: Duration) -> Result<()> {
        let subscriptions = self.subscriptions.alive();
        let ends = subscriptions.iter().map(|it| (it.queue().clone(), it.finish_stopping()));
        self.unconfirmed.flush(ends.collect(), deadline).await
    }

    pub(crate) fn notify_settled(&self) {
        self.settled.notify_waiters();
    }

    fn unsettled(&self) -> usize {
        self.subscriptions.alive().iter().map(|subscription| subscription.unsettled()).sum()
    }

    pub(crate) async fn close(&self, deadline: Duration) -> Result<()> {
        let end = self.env().deadline(deadline);
        let is_first = self.state.send_if_modified(|state| {
            let connection = match &state.phase {
                Phase::Connected(connection) => Some(connection.clone()),
                Phase::Reconnecting => None,
                Phase::Closing(_) | Phase::Closed => return false,
            };
            state.phase = Phase::Closing(connection);
            true
        });
        if !is_first {
            return Ok(());
        }
        for consumer in self.consumers.alive() {
            consumer.stop();
        }
        let drained = async {
            loop {
                let settled = self.settled.notified();
                if self.unsettled() == 0 {
                    return self.unconfirmed.all_resolved().await;
                }
                settled.await;
            }
        };
        let in_time = timeout_at(end, drained).await.is_ok();
        let (unsettled, unconfirmed) = (self.unsettled(), self.unconfirmed.count());
        let connection = self.current_connection();
        if let Some(connection) = &connection {
            let flushed = async {
                for subscription in self.subscriptions.alive() {
                    subscription.flushed().await;
                }
                // The broker confirms the end of a consumer after it has processed its settlements.
                if in_time {
                    connection.consumers_ended().await;
                }
            };
            let _late = timeout_at(end.max(self.env().deadline(FLUSH_TIMEOUT)), flushed).await;
        }
        self.finish();
        // If the broker does not respond, the caller must not wait much longer than the deadline.
        let closing = self.disconnected.cancelled();
        let _late = timeout_at(end.max(self.env().deadline(CLOSE_TIMEOUT)), closing).await;
        if in_time {
            return Ok(());
        }
        let why = format!(
            "closed at the deadline with {unsettled} unsettled deliveries, which will be redelivered, \
             and {unconfirmed} unconfirmed messages"
        );
        Err(Error::new(ErrorKind::TimedOut, "close", why).with_context("url", &*self.url))
    }
    pub(crate) fn finish(&self) {
        self.state.send_modify(|state| *state = State { phase: Phase::Closed, blocked: None });
        for consumer in self.consumers.alive() {
            consumer.stop();
        }
        for subscription in self.subscriptions.alive() {
            subscription.lose();
        }
        self.shutdown.cancel();
        self.delay_queues.close();
    }
}

/// Keeps a client open. Shared by the transport, publishers, consumers and unsettled deliveries.
#[derive(Debug)]
pub struct ClientHandle {
    client: Arc<Client>,
    is_internal: bool,
}

impl ClientHandle {
    pub(crate) const fn new(client: Arc<Client>) -> Self {
        Self { client, is_internal: false }
    }

    /// Creates a handle for a consumer of the client itself, which neither keeps it open nor is part of its health.
    pub(crate) const fn internal(client: Arc<Client>) -> Self {
        Self { client, is_internal: true }
    }

    pub(crate) const fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// The client.
    #[must_use]
    pub const fn client(&self) -> &Arc<Client> {
        &self.client
    }
}

impl Drop for ClientHandle {
    fn drop(&mut self) {
        if !self.is_internal {
            self.client.finish();
        }
    }
}
