//! The state of a transport that outlives its sessions.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use postrider_core::{
    Capabilities, ConnectionState, Error, ErrorKind, EventSender, Health, Result, TransportEvent,
    connection::{History, MissingResources},
    flush::Unconfirmed,
    sync::lock,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    consumer::Consumer,
    holdings::End,
    options::Options,
    outbox::Outbox,
    record::Record,
    session::{Lane, Session},
    subscription::Subscription,
};

/// Settlements may fail for long, on a full disk. Purging must then still work.
const MAX_FLUSH: Duration = Duration::from_secs(5);

/// A session that is ready for use.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) session: Arc<Session>,
    pub(crate) outbox: Arc<Outbox>,
}

impl Link {
    pub(crate) fn node(&self) -> &str {
        &self.session.connection(Lane::Control).node
    }
}

#[derive(Debug)]
pub(crate) enum Status {
    Up(Link),
    Down,
    Closed,
}

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) url: String,
    pub(crate) options: Options,
    pub(crate) capabilities: Capabilities,
    pub(crate) events: EventSender,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) record: Mutex<Record>,
    pub(crate) history: Mutex<History>,
    pub(crate) missing: Mutex<MissingResources>,
    /// A consumer needs a new subscription.
    pub(crate) interrupted: Notify,
    pub(crate) unconfirmed: Unconfirmed,
    is_closing: AtomicBool,
    consumers: Mutex<Vec<Arc<Consumer>>>,
    /// Includes those of dropped consumers with unsettled deliveries.
    subscriptions: Mutex<Vec<Arc<Subscription>>>,
}

impl Client {
    pub(crate) fn new(
        url: String,
        options: Options,
        capabilities: Capabilities,
        link: Link,
    ) -> Self {
        let mut history = History::new(url.clone(), options.refusal_timeout);
        history.connected(Some(link.node()));
        let events = EventSender::default();
        let missing = Mutex::new(MissingResources::new(url.clone(), events.clone()));
        Self {
            url,
            options,
            capabilities,
            events,
            status: watch::Sender::new(Status::Up(link)),
            record: Mutex::default(),
            history: Mutex::new(history),
            missing,
            interrupted: Notify::new(),
            unconfirmed: Unconfirmed::default(),
            is_closing: AtomicBool::new(false),
            consumers: Mutex::default(),
            subscriptions: Mutex::default(),
        }
    }

    pub(crate) fn current_link(&self) -> Option<Link> {
        match &*self.status.borrow() {
            Status::Up(link) if !link.session.is_lost() => Some(link.clone()),
            _ => None,
        }
    }

    /// Waits for a session, also while the transport is closing.
    pub(crate) async fn link(&self, operation: &'static str, deadline: Instant) -> Result<Link> {
        let mut status = self.status.subscribe();
        loop {
            match &*status.borrow_and_update() {
                Status::Up(link) if !link.session.is_lost() => return Ok(link.clone()),
                Status::Closed => return Err(closed(operation)),
                _ => {}
            }
            if timeout_at(deadline, status.changed()).await.is_err() {
                let why = "the connection was not restored in time";
                let error = Error::new(ErrorKind::Unavailable, operation, why);
                return Err(lock(&self.history).explain(error));
            }
        }
    }

    pub(crate) fn check_open(&self, operation: &'static str) -> Result<()> {
        if self.is_closing.load(Ordering::Acquire) { Err(closed(operation)) } else { Ok(()) }
    }

    /// Waits for a session in which the earlier settlements and cancellations have taken effect.
    pub(crate) async fn session(
        &self,
        operation: &'static str,
        deadline: Instant,
    ) -> Result<Arc<Session>> {
        self.check_open(operation)?;
        let link = self.link(operation, deadline).await?;
        let _still_failing = timeout(MAX_FLUSH, self.flush()).await;
        Ok(link.session)
    }

    /// Runs an idempotent operation, and repeats it if the session is lost meanwhile.
    pub(crate) async fn run<T, F: Future<Output = Result<T>>>(
        &self,
        operation: &'static str,
        attempt: impl Fn(Arc<Session>) -> F,
    ) -> Result<T> {
        let deadline = self.options.env.deadline(self.options.operation_timeout);
        loop {
            let session = self.session(operation, deadline).await?;
            let result = attempt(session.clone()).await;
            if !session.is_lost() || self.options.env.now() >= deadline {
                return result;
            }
        }
    }

    pub(crate) fn subscriptions(&self) -> Vec<Arc<Subscription>> {
        lock(&self.subscriptions).clone()
    }

    pub(crate) async fn flush(&self) {
        join_all(self.subscriptions().iter().map(|subscription| subscription.flush())).await;
    }

    pub(crate) async fn flush_pending(&self, deadline: Duration) -> Result<()> {
        let subscriptions = self.subscriptions();
        let cancelled = subscriptions.iter().filter(|it| it.is_cancelled());
        let ends = cancelled.map(|it| (it.queue.clone(), it.flush()));
        self.unconfirmed.flush(ends.collect(), deadline).await
    }

    /// Those that have not ended.
    pub(crate) fn consumers(&self) -> Vec<Arc<Consumer>> {
        let mut consumers = lock(&self.consumers);
        consumers.retain(|consumer| consumer.subscription().is_some());
        consumers.clone()
    }

    pub(crate) fn add_consumer(&self, consumer: &Arc<Consumer>) {
        let mut consumers = lock(&self.consumers);
        consumers.push(consumer.clone());
        if self.is_closing.load(Ordering::Acquire) {
            consumer.end(None);
        }
    }

    /// Ends all consumers. Returns `false` if the transport was closing already.
    pub(crate) fn begin_closing(&self) -> bool {
        let was_closing = self.is_closing.swap(true, Ordering::AcqRel);
        for consumer in self.consumers() {
            consumer.end(None);
        }
        !was_closing
    }

    /// Runs a subscription in a task of its own.
    pub(crate) fn start(
        self: &Arc<Self>,
        consumer: Arc<Consumer>,
        subscription: Arc<Subscription>,
    ) {
        lock(&self.subscriptions).push(subscription.clone());
        let client = self.clone();
        tokio::spawn(async move {
            let end = subscription.run().await;
            lock(&client.subscriptions).retain(|other| !Arc::ptr_eq(other, &subscription));
            if end == End::Deleted {
                let error = Error::new(ErrorKind::NotFound, "consume", "the queue was deleted");
                client.cancel(&consumer, error.with_context("queue", &*consumer.queue));
            }
            let is_consumed = client.consumers().iter().any(|other| other.queue == consumer.queue);
            if !is_consumed && (end == End::Deleted || subscription.is_auto_delete) {
                lock(&client.record).remove_unless_newer(&consumer.queue, subscription.queue_id);
            }
            client.interrupted.notify_one();
        });
    }

    /// Ends a consumer with an error.
    pub(crate) fn cancel(&self, consumer: &Consumer, error: Error) {
        let (queue, cause) = (consumer.queue.to_string(), error.message().to_owned());
        if consumer.end(Some(error)) {
            self.events.send(TransportEvent::ConsumerCancelled { queue, cause });
        }
    }

    pub(crate) fn health(&self) -> Health {
        let consumers = self.consumers().iter().filter_map(|consumer| consumer.health()).collect();
        let mut health = Health::new(ConnectionState::Reconnecting, consumers);
        match &*self.status.borrow() {
            Status::Up(link) if !link.session.is_lost() => {
                health.state = ConnectionState::Connected;
                health.obstacle = link.session.obstruction.cause();
            }
            Status::Up(_) | Status::Down => {}
            Status::Closed => health.state = ConnectionState::Closed,
        }
        health.missing = lock(&self.missing).list();
        lock(&self.history).add_to(health)
    }
}

fn closed(operation: &'static str) -> Error {
    Error::new(ErrorKind::Closed, operation, "the transport is closed")
}
