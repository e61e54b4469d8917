//! The broker that connections share.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc, LazyLock, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::{
    Env, Envelope, QueueKind, Settlement, TransportEvent, Verdict, clamp_setting,
    deaths::DeathHistory, sync::WeakList, watch,
};

use crate::{
    connection::Connection,
    flow_control::{FlowChange, FlowControl},
    queue::{Admission, DeadMessage, Effects, Queue, QueueState, Settled},
    recorder::Recorder,
    registry::Registry,
    strictness::Strictness,
    timer::Timer,
};

/// In bytes.
const DEFAULT_MEMORY_LIMIT: usize = 1 << 30;

static NAMED: LazyLock<Mutex<HashMap<String, Broker>>> = LazyLock::new(Mutex::default);

/// An in-process broker. Clones refer to the same broker.
///
/// Programs connect with [`InMemory::connect`](crate::InMemory::connect); tests use this type to
/// inject faults.
///
/// # Example: publishing fails during an alarm
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> Result<(), postrider_core::Error> {
/// use std::time::Duration;
/// use postrider_core::{Address, ErrorKind, Envelope, Message, PublisherOptions, Transport};
/// use postrider_transport_inmemory::InMemory;
///
/// let transport = InMemory::connect("memory://")?;
/// let options = PublisherOptions::default().with_timeout(Duration::from_secs(5));
/// let publisher = transport.publisher(options).await?;
///
/// transport.broker().raise_alarm("disk");
/// let sent = publisher.send(Envelope::new(Address::queue("orders"), Message::new("1"))).await;
/// assert_eq!(sent.unwrap_err().kind(), ErrorKind::Unavailable);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Broker(Arc<Shared>);

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("name", &self.0.name).finish_non_exhaustive()
    }
}

pub(crate) struct Shared {
    name: String,
    env: Env,
    registry: RwLock<Registry>,
    /// Invalidates the publishers' cached routes.
    version: AtomicU64,
    flow: FlowControl,
    timer: Timer,
    connections: WeakList<Connection>,
    next_connection: AtomicU64,
    stopped: AtomicBool,
    recorder: Recorder,
    deletions: watch::Sender<()>,
    consumer_timeout: Mutex<Option<Duration>>,
    strictness: Mutex<Option<Strictness>>,
}

impl Broker {
    /// Creates a broker without a name.
    #[must_use]
    pub fn new(env: Env) -> Self {
        Self::named_with("", env)
    }

    fn named_with(name: &str, env: Env) -> Self {
        Self(Arc::new(Shared {
            name: name.to_owned(),
            env,
            registry: RwLock::new(Registry::new()),
            version: AtomicU64::new(0),
            flow: FlowControl::new(DEFAULT_MEMORY_LIMIT),
            timer: Timer::default(),
            connections: WeakList::default(),
            next_connection: AtomicU64::new(1),
            stopped: AtomicBool::new(false),
            recorder: Recorder::default(),
            deletions: watch::Sender::default(),
            consumer_timeout: Mutex::default(),
            strictness: Mutex::default(),
        }))
    }

    /// Returns the broker with this name, creating it with `env` if needed. It lives as long as the
    /// process.
    #[must_use]
    pub fn named(name: &str, env: &Env) -> Self {
        NAMED
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(name.to_owned())
            .or_insert_with(|| Self::named_with(name, env.clone()))
            .clone()
    }

    /// Blocks publishers, like a broker that is low on disk space or memory.
    pub fn raise_alarm(&self, reason: &str) {
        self.0.announce(self.0.flow.raise(reason));
    }

    /// Clears the alarm.
    pub fn clear_alarm(&self) {
        self.0.announce(self.0.flow.clear());
    }

    /// Sets the memory limit in bytes, including overhead. Default: 1 GiB.
    ///
    /// Publishers are blocked above the limit until a fifth of it is free. Queues report their
    /// memory in steps of 64 KiB.
    pub fn set_memory_limit(&self, bytes: usize) {
        self.0.announce(self.0.flow.set_memory_limit(bytes));
    }

    /// Sets how long a delivery may stay unsettled before it is [revoked](postrider_core::Revocation), at least a second.
    /// Default: no limit.
    ///
    /// It applies to consumers that start later, unless they have their [own](postrider_core::ConsumerOptions::timeout),
    /// or their queue is exclusive or auto-delete.
    pub fn set_consumer_timeout(&self, limit: Duration) {
        let range = Duration::from_secs(1)..=Duration::MAX;
        let limit = clamp_setting("Broker::set_consumer_timeout", limit, range);
        *self.0.consumer_timeout.lock().unwrap_or_else(PoisonError::into_inner) = Some(limit);
    }

    /// Refuses what RabbitMQ refuses. It applies to connections that open later, unless their URL has its own strictness.
    pub fn set_strictness(&self, strictness: Strictness) {
        *self.0.strictness.lock().unwrap_or_else(PoisonError::into_inner) = Some(strictness);
    }

    /// Returns the memory used by queues in bytes, including overhead; 0 if all queues are empty.
    #[must_use]
    pub fn memory_used(&self) -> usize {
        let queues: Vec<_> = self.0.registry().queues().cloned().collect();
        let unreported: isize = queues.iter().map(|queue| queue.lock().unreported()).sum();
        self.0.flow.memory_used().saturating_add_signed(unreported)
    }

    /// Stores messages without confirming them, like a broker with a slow disk. If the connection
    /// is lost, their verdict is `Unknown`.
    pub fn hold_confirms(&self) {
        self.0.flow.hold_confirms();
    }

    /// Sends the held confirms and stops holding new ones.
    pub fn release_confirms(&self) {
        self.0.flow.release_confirms();
    }

    /// Stops the broker and disconnects all clients. As on a restart of RabbitMQ, exclusive and
    /// transient queues, transient exchanges, and transient messages in classic queues are lost.
    pub fn stop(&self) {
        self.0.stopped.store(true, Ordering::Release);
        for connection in self.0.connections.alive() {
            connection.lose("the broker was stopped");
        }
        let (transient, durable): (_, Vec<_>) = {
            let mut registry = self.0.registry_mut();
            let transient = registry.restart();
            (transient, registry.queues().cloned().collect())
        };
        self.0.deletions.send_replace(());
        for queue in transient {
            self.0.discard_queue(&queue);
        }
        for queue in durable {
            self.0.update(&queue, |state, _| state.restart());
        }
    }

    /// Starts a stopped broker. Its connections recover.
    pub fn start(&self) {
        self.0.stopped.store(false, Ordering::Release);
        for connection in self.0.connections.alive() {
            connection.restore();
        }
    }

    pub(crate) const fn shared(&self) -> &Arc<Shared> {
        &self.0
    }
}

impl Shared {
    pub(crate) const fn env(&self) -> &Env {
        &self.env
    }

    pub(crate) const fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    pub(crate) const fn deletions(&self) -> &watch::Sender<()> {
        &self.deletions
    }

    pub(crate) const fn flow(&self) -> &FlowControl {
        &self.flow
    }

    pub(crate) fn consumer_timeout(
        &self,
        queue: &Queue,
        requested: Option<Duration>,
    ) -> Option<Duration> {
        if queue.spec.exclusive || queue.spec.auto_delete {
            return None;
        }
        let default = *self.consumer_timeout.lock().unwrap_or_else(PoisonError::into_inner);
        requested.filter(|_| queue.spec.kind == QueueKind::Quorum).or(default)
    }

    pub(crate) fn strictness(&self) -> Option<Strictness> {
        *self.strictness.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn registry(&self) -> RwLockReadGuard<'_, Registry> {
        self.registry.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn registry_mut(&self) -> RwLockWriteGuard<'_, Registry> {
        let guard = self.registry.write().unwrap_or_else(PoisonError::into_inner);
        // A reader of the new version must see the changed registry.
        self.version.fetch_add(1, Ordering::AcqRel);
        guard
    }

    pub(crate) fn next_connection(&self) -> u64 {
        self.next_connection.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) const fn connections(&self) -> &WeakList<Connection> {
        &self.connections
    }

    fn announce(&self, change: Option<FlowChange>) {
        let event = match change {
            Some(FlowChange::Blocked(reason)) => TransportEvent::Blocked { reason },
            Some(FlowChange::Unblocked) => TransportEvent::Unblocked,
            None => return,
        };
        for connection in self.connections.alive() {
            connection.events().send(event.clone());
        }
    }

    pub(crate) async fn run_timer(self: Arc<Self>) {
        loop {
            self.timer.next_due().await;
            for queue in self.timer.take_due(self.env.now()) {
                if let Some(queue) = queue.upgrade() {
                    self.update(&queue, |state, effects| state.tick(&self.env, effects));
                }
            }
        }
    }

    /// Changes a queue under its lock, then applies the effects.
    pub(crate) fn update<T>(
        &self,
        queue: &Arc<Queue>,
        change: impl FnOnce(&mut QueueState, &mut Effects) -> T,
    ) -> T {
        let (result, effects) = change_queue(queue, change);
        self.apply(queue, effects);
        result
    }

    /// Iterative, because a chain of dead-letter queues can be long.
    fn apply(&self, queue: &Arc<Queue>, effects: Effects) {
        let mut more = Vec::new();
        self.apply_one(queue, effects, &mut more);
        while let Some((queue, effects)) = more.pop() {
            self.apply_one(&queue, effects, &mut more);
        }
    }

    fn apply_one(
        &self,
        queue: &Arc<Queue>,
        effects: Effects,
        more: &mut Vec<(Arc<Queue>, Effects)>,
    ) {
        for waker in effects.wakers {
            waker.wake();
        }
        for dead in effects.dead {
            self.dead_letter(queue, dead, more);
        }
        if let Some(at) = effects.timer {
            self.timer.schedule(at, queue);
        }
        if effects.memory != 0 {
            self.announce(self.flow.account(effects.memory));
        }
        if effects.delete {
            self.delete_queue(queue);
        }
    }

    /// Fills `reusable` with acknowledged messages.
    pub(crate) fn publish(
        &self,
        envelope: &Arc<Envelope>,
        delay: Duration,
        queues: &[Arc<Queue>],
        mut reusable: Option<&mut Vec<Arc<Envelope>>>,
    ) -> Verdict {
        let mut verdict = Verdict::Unroutable;
        for queue in queues {
            let admit = |state: &mut QueueState, effects: &mut Effects| {
                if let Some(reusable) = reusable.take() {
                    state.take_pool(reusable);
                }
                state.admit(envelope.clone(), delay, None, &self.env, effects)
            };
            match self.update(queue, admit) {
                Admission::Stored if verdict == Verdict::Unroutable => verdict = Verdict::Accepted,
                Admission::Refused => {
                    verdict = Verdict::Rejected(format!("queue '{}' is full", queue.name).into());
                }
                Admission::Stored | Admission::Deleted => {}
            }
        }
        if !matches!(verdict, Verdict::Rejected(_)) {
            self.recorder.record(envelope);
        }
        verdict
    }

    /// As in RabbitMQ, a message without a target, or whose target rejects it, is dropped by default.
    fn dead_letter(
        &self,
        queue: &Arc<Queue>,
        mut dead: DeadMessage,
        more: &mut Vec<(Arc<Queue>, Effects)>,
    ) {
        let (reason, text) = (dead.reason, dead.text.clone());
        let Some(target) = &queue.spec.dead_letter else {
            tracing::debug!(queue = %queue.name, ?reason, "message dropped: no dead-letter exchange");
            return;
        };
        let mut deaths = dead.entry.deaths.as_deref().cloned().unwrap_or_default();
        deaths.failures = dead.entry.failures;
        let now = self.env.timestamp();
        let envelope =
            deaths.dead_letter(&dead.entry.envelope, &queue.name, target, reason, text, now);
        let targets = self.registry().route_internal(&envelope.address, &envelope.message.headers);
        let envelope = Arc::new(envelope);
        let mut is_refused = false;
        for target in targets.iter().filter(|target| !deaths.is_cycle(&target.name)) {
            if dead.stored_in.contains(&target.number) {
                continue;
            }
            let deaths: Option<Box<DeathHistory>> = Some(Box::new(deaths.clone()));
            let (admission, effects) = change_queue(target, |state, effects| {
                state.admit(envelope.clone(), Duration::ZERO, deaths, &self.env, effects)
            });
            more.push((target.clone(), effects));
            match admission {
                Admission::Stored => dead.stored_in.push(target.number),
                Admission::Refused | Admission::Deleted => is_refused = true,
            }
        }
        if queue.spec.at_least_once_dead_letters && (is_refused || dead.stored_in.is_empty()) {
            let ((), effects) = change_queue(queue, |state, _| state.keep(dead, self.env.now()));
            more.push((queue.clone(), effects));
        } else {
            self.recorder.record(&envelope);
        }
    }

    pub(crate) fn settle(
        &self,
        queue: &Arc<Queue>,
        consumer: u64,
        tag: u64,
        settlement: Settlement,
    ) -> Settled {
        self.update(queue, |state, effects| {
            state.settle(consumer, tag, settlement, &self.env, effects)
        })
    }

    /// Keeps a newer queue of the same name.
    pub(crate) fn delete_queue(&self, queue: &Arc<Queue>) {
        let mut registry = self.registry_mut();
        if registry.queue(&queue.name).is_some_and(|current| Arc::ptr_eq(current, queue)) {
            registry.remove_queue(&queue.name);
        }
        drop(registry);
        self.discard_queue(queue);
    }

    fn discard_queue(&self, queue: &Arc<Queue>) {
        self.update(queue, |state, effects| state.delete(effects));
        self.deletions.send_replace(());
    }
}

fn change_queue<T>(
    queue: &Queue,
    change: impl FnOnce(&mut QueueState, &mut Effects) -> T,
) -> (T, Effects) {
    let mut effects = Effects::default();
    let mut state = queue.lock();
    let result = change(&mut state, &mut effects);
    state.report(&mut effects);
    (result, effects)
}
