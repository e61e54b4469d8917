use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::{
    Capabilities, ConnectionState, ConsumerHealth, ConsumerOptions, Delay, Env, Error, ErrorKind,
    Escaped, EventSender, Health, ReplyMode, Result, TransportEvent, flush::Unconfirmed,
    sync::WeakList,
};
use tokio::{runtime::Handle, sync::Notify, task::AbortHandle, time::timeout};

use crate::{
    broker::{Broker, Shared},
    consumer::{ConsumerState, Subscription},
    phase::{AtomicPhase, ConnectionPhase},
    record::TopologyRecord,
    strictness::Strictness,
};

const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

/// In bytes; the default of RabbitMQ.
const MAX_MESSAGE_SIZE: u64 = 16 * 1024 * 1024;

pub(crate) struct Connection {
    id: u64,
    url: String,
    env: Env,
    broker: Broker,
    capabilities: Capabilities,
    strictness: Option<Strictness>,
    phase: AtomicPhase,
    /// Held while consumers are added, detached, reattached or ended.
    change: Mutex<()>,
    changed: Notify,
    epoch: AtomicU64,
    events: EventSender,
    record: Mutex<TopologyRecord>,
    consumers: WeakList<ConsumerState>,
    /// Includes those of dropped consumers with unsettled deliveries.
    subscriptions: WeakList<Subscription>,
    settled: Notify,
    pub(crate) unconfirmed: Unconfirmed,
    timer_task: AbortHandle,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("id", &self.id)
            .field("url", &self.url)
            .finish_non_exhaustive()
    }
}

impl Connection {
    pub(crate) fn open(
        broker: &Broker,
        url: String,
        env: Env,
        strictness: Option<Strictness>,
        is_of_program: bool,
    ) -> Result<Arc<Self>> {
        let runtime = Handle::try_current().map_err(|source| {
            Error::new(
                ErrorKind::Invalid,
                "connect",
                "there is no Tokio runtime; connect inside one",
            )
            .with_source(source)
        })?;
        let shared = broker.shared();
        if shared.is_stopped() {
            return Err(Error::new(ErrorKind::Unavailable, "connect", "the broker is stopped")
                .with_context("url", url));
        }
        let strictness = strictness.or_else(|| shared.strictness());
        let mut capabilities = capabilities(strictness);
        capabilities.ends_with_process = is_of_program;
        let connection = Arc::new(Self {
            id: shared.next_connection(),
            url,
            env,
            broker: broker.clone(),
            capabilities,
            strictness,
            phase: AtomicPhase::new(ConnectionPhase::Up),
            change: Mutex::new(()),
            changed: Notify::new(),
            epoch: AtomicU64::new(1),
            events: EventSender::default(),
            record: Mutex::default(),
            consumers: WeakList::default(),
            subscriptions: WeakList::default(),
            settled: Notify::new(),
            unconfirmed: Unconfirmed::default(),
            timer_task: runtime.spawn(shared.clone().run_timer()).abort_handle(),
        });
        shared.connections().add(&connection);
        Ok(connection)
    }

    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) const fn env(&self) -> &Env {
        &self.env
    }

    pub(crate) const fn broker(&self) -> &Broker {
        &self.broker
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, TopologyRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) const fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    pub(crate) const fn strictness(&self) -> Option<Strictness> {
        self.strictness
    }

    pub(crate) const fn events(&self) -> &EventSender {
        &self.events
    }

    /// A closing connection accepts messages, because running handlers may publish.
    pub(crate) fn accepts_publishes(&self) -> bool {
        matches!(self.phase.get(), ConnectionPhase::Up | ConnectionPhase::Closing)
            && !self.broker.shared().flow().is_blocked()
    }

    async fn up(&self, operation: &'static str) -> Result<()> {
        loop {
            let changed = self.changed.notified();
            match self.phase.get() {
                ConnectionPhase::Up => return Ok(()),
                ConnectionPhase::Closing | ConnectionPhase::Closed => {
                    return Err(Error::new(
                        ErrorKind::Closed,
                        operation,
                        "the transport is closed",
                    ));
                }
                ConnectionPhase::Down => changed.await,
            }
        }
    }

    pub(crate) async fn ready(&self, operation: &'static str) -> Result<()> {
        timeout(OPERATION_TIMEOUT, self.up(operation)).await.unwrap_or_else(|_| {
            Err(Error::new(
                ErrorKind::Unavailable,
                operation,
                "the connection was not restored in time",
            )
            .with_context("url", &*self.url))
        })
    }

    pub(crate) async fn ready_to_publish(&self, limit: Duration) -> Result<()> {
        let flow = self.broker.shared().flow();
        let wait = async {
            loop {
                let changed = self.changed.notified();
                match self.phase.get() {
                    _ if self.accepts_publishes() => return Ok(()),
                    ConnectionPhase::Closed => return Err(closed("publish")),
                    ConnectionPhase::Down => changed.await,
                    ConnectionPhase::Up | ConnectionPhase::Closing => tokio::select! {
                        biased;
                        () = flow.unblocked() => {}
                        () = changed => {}
                    },
                }
            }
        };
        timeout(limit, wait).await.unwrap_or_else(|_| {
            let cause = flow.reason().map_or_else(
                || "the connection was not restored in time".to_owned(),
                |reason| format!("the broker takes no publishes ({reason})"),
            );
            Err(Error::new(ErrorKind::Unavailable, "publish", cause)
                .with_context("url", &*self.url))
        })
    }

    pub(crate) fn health(&self) -> Health {
        let state = match self.phase.get() {
            ConnectionPhase::Up if self.broker.shared().flow().is_blocked() => {
                ConnectionState::Blocked
            }
            ConnectionPhase::Up | ConnectionPhase::Closing => ConnectionState::Connected,
            ConnectionPhase::Down => ConnectionState::Reconnecting,
            ConnectionPhase::Closed => ConnectionState::Closed,
        };
        let consumers = self
            .consumers
            .alive()
            .iter()
            .filter_map(|consumer| consumer.health())
            .map(|(queue, unsettled, buffered)| {
                ConsumerHealth::new(queue, buffered as u64, unsettled as u64)
            })
            .collect();
        Health::new(state, consumers)
    }

    pub(crate) fn consume(
        self: &Arc<Self>,
        queue: &str,
        options: &ConsumerOptions,
    ) -> Result<Arc<ConsumerState>> {
        // Prevents attaching the consumer during a loss or close.
        let _guard = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        match self.phase.get() {
            ConnectionPhase::Up => {}
            ConnectionPhase::Down => {
                let message = "the connection was just lost";
                return Err(Error::new(ErrorKind::Unavailable, "consume", message));
            }
            ConnectionPhase::Closing | ConnectionPhase::Closed => return Err(closed("consume")),
        }
        let consumer = ConsumerState::new(queue, options);
        self.consumers.add(&consumer);
        consumer.attach(self)?;
        Ok(consumer)
    }

    /// Attaches a consumer again after its timeout. While the connection is down, restoring it does so.
    pub(crate) fn resubscribe(self: &Arc<Self>, consumer: &ConsumerState) {
        let _guard = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        if self.phase.get() == ConnectionPhase::Up {
            consumer.reattach(self);
        }
    }

    pub(crate) const fn subscriptions(&self) -> &WeakList<Subscription> {
        &self.subscriptions
    }

    fn unsettled(&self) -> usize {
        self.subscriptions.alive().iter().map(|subscription| subscription.unsettled().0).sum()
    }

    pub(crate) fn notify_settled(&self) {
        self.settled.notify_waiters();
    }

    pub(crate) fn lose(&self, cause: &'static str) {
        let _guard = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.phase.transition(ConnectionPhase::Up, ConnectionPhase::Down) {
            return;
        }
        let shared = self.broker.shared();
        self.record().prune(&shared.registry());
        let subscriptions = self.subscriptions.alive();
        for consumer in self.consumers.alive() {
            consumer.detach(&self.events);
        }
        // Before messages are requeued, so that those of exclusive queues are not dead-lettered.
        self.drop_exclusive_queues();
        requeue_all(shared, &subscriptions, true);
        shared.flow().drop_confirms(self.id, cause);
        self.events.send(TransportEvent::Lost { cause: cause.to_owned() });
    }

    pub(crate) fn restore(self: &Arc<Self>) {
        let _guard = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        if self.phase.get() != ConnectionPhase::Down || self.broker.shared().is_stopped() {
            return;
        }
        let temporary = self.record().temporary();
        for (entity, cause) in self.restore_topology(&temporary) {
            tracing::error!(%entity, cause = %Escaped(&cause), "resource not restored after reconnecting");
            self.events.send(TransportEvent::NotRestored { entity, cause });
        }
        for consumer in self.consumers.alive() {
            consumer.reattach(self);
        }
        let epoch = self.epoch.fetch_add(1, Ordering::AcqRel) + 1;
        if self.phase.transition(ConnectionPhase::Down, ConnectionPhase::Up) {
            self.changed.notify_waiters();
        }
        self.events.send(TransportEvent::Restored { epoch });
    }

    fn drop_exclusive_queues(&self) {
        let shared = self.broker.shared();
        let owned: Vec<_> = {
            let registry = shared.registry();
            registry.queues().filter(|queue| queue.owner == Some(self.id)).cloned().collect()
        };
        for queue in owned {
            shared.delete_queue(&queue);
        }
    }

    pub(crate) async fn close(&self, deadline: Duration) -> Result<()> {
        if self.phase.transition(ConnectionPhase::Down, ConnectionPhase::Closing) {
            // Its messages were requeued when the connection was lost.
            self.finish();
            return Ok(());
        }
        if !self.phase.transition(ConnectionPhase::Up, ConnectionPhase::Closing) {
            return Ok(());
        }
        self.changed.notify_waiters();
        let shared = self.broker.shared();
        self.stop_consuming();
        let drained = async {
            loop {
                let settled = self.settled.notified();
                if self.unsettled() == 0 {
                    break;
                }
                settled.await;
            }
            shared.flow().confirmed(self.id).await;
        };
        let in_time = timeout(deadline, drained).await.is_ok();
        let left = self.unsettled();
        self.finish();
        if in_time {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::TimedOut,
            "close",
            format!("closed at the deadline; {left} unsettled deliveries were requeued"),
        )
        .with_context("url", &*self.url))
    }

    /// Other deliveries can still be settled.
    fn stop_consuming(&self) {
        let _guard = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = self.broker.shared();
        let consumers = self.consumers.alive();
        let ended: Vec<_> = consumers.iter().filter_map(|consumer| consumer.end()).collect();
        // All stop first, so that none gets messages that another requeues.
        for subscription in &ended {
            subscription.stop_assigning(shared);
        }
        for subscription in &ended {
            subscription.cancel(shared);
        }
    }

    fn finish(&self) {
        let shared = self.broker.shared();
        let subscriptions = self.subscriptions.alive();
        self.stop_consuming();
        requeue_all(shared, &subscriptions, false);
        shared.flow().drop_confirms(self.id, "the transport was closed");
        self.drop_exclusive_queues();
        self.timer_task.abort();
        self.phase.set(ConnectionPhase::Closed);
        self.changed.notify_waiters();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.phase.get() != ConnectionPhase::Closed {
            self.finish();
        }
    }
}

fn closed(operation: &'static str) -> Error {
    Error::new(ErrorKind::Closed, operation, "the transport is closed")
}

/// All subscriptions stop first, so that none gets messages that another requeues.
fn requeue_all(shared: &Shared, subscriptions: &[Arc<Subscription>], failed: bool) {
    for subscription in subscriptions {
        subscription.stop_assigning(shared);
    }
    for subscription in subscriptions {
        subscription.requeue_all(shared, failed);
    }
}

fn capabilities(strictness: Option<Strictness>) -> Capabilities {
    let mut capabilities = Capabilities::minimal();
    capabilities.topology = true;
    capabilities.delayed_publish = Delay::Native;
    capabilities.delayed_retry = Delay::Native;
    capabilities.priority_levels = 32;
    capabilities.delivery_limit = true;
    capabilities.uncounted_release = true;
    capabilities.exact_attempts = true;
    capabilities.max_message_size = Some(MAX_MESSAGE_SIZE);
    capabilities.reply_mode = ReplyMode::ExclusiveQueue;
    capabilities.exclusive_consumers = true;
    capabilities.nested_headers = true;
    capabilities.reject_reason = true;
    capabilities.browsing = true;
    if let Some(strictness) = strictness {
        strictness.restrict(&mut capabilities);
    }
    capabilities
}
