use std::{
    fmt::Write,
    sync::Arc,
    time::{Duration, Instant},
};

use postrider_core::{
    Address, Env, Envelope, Message, PublisherExt, PublisherOptions, QueueInfo, Transport,
};
use postrider_patterns::{
    Codec, DeadMessage, Defaults, Event, EventBus, RpcClient, Store, Task, WorkQueue, headers,
    store::{InMemoryStore, ItemQuery, OutboxQuery, Tenant},
    version::Versions,
};
use postrider_transport_inmemory::{Broker, InMemory, Strictness};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use tokio::time::sleep;

#[cfg(feature = "sqlx09-sqlite")]
use crate::sqlite::Database;

const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_TIME: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Limit in real time, for tests without a paused clock.
const MAX_REAL_TIME: Duration = Duration::from_secs(60);

/// The store has an item of this kind for each entity with unfinished kept commands.
const LINE_CHECK: &str = "postrider.line_check";
/// A running service publishes the next kept command of an entity within this time.
const LINE_PAUSE: Duration = Duration::from_secs(5);

/// Tasks that wait in the store: for the check of their key, for a limit, and after it.
const WAITING_TASKS: [&str; 3] =
    ["postrider.task_merge", "postrider.parked_task", "postrider.resumed_task"];
/// A relay takes over, and then publishes its first message, within this time.
const OUTBOX_PAUSE: Duration = Duration::from_secs(30);

/// Runs services on a broker in memory, and records their messages (feature `patterns`).
///
/// With `#[tokio::test(start_paused = true)]`, hours of retries and delays pass in milliseconds. This needs tokio's
/// feature `test-util`. Methods panic if the broker fails.
///
/// # Example: a payment that succeeds at the third attempt
///
/// ```
/// use postrider::prelude::*;
/// use postrider_testkit::Harness;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize, Task)]
/// #[task("pay")]
/// struct Pay { order: u64 }
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize, Event)]
/// #[event("order.paid")]
/// struct OrderPaid { order: u64 }
///
/// async fn pay(post: Postrider, task: Pay, context: Context) -> Result<(), HandlerError> {
///     if context.attempt() < 3 {
///         return Err(HandlerError::transient("the bank is closed"));
///     }
///     post.publish(&OrderPaid { order: task.order }).await?;
///     Ok(())
/// }
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let test = Harness::new().await;
/// let post = Postrider::new(test.transport());
/// let _payments = post.service("payments").task(pay).start().await.unwrap();
///
/// post.submit(&Pay { order: 7 }).await.unwrap();
/// test.wait_until_idle().await;
/// assert_eq!(test.published::<OrderPaid>(), [OrderPaid { order: 7 }]);
/// # }
/// ```
#[derive(Debug)]
pub struct Harness {
    broker: Broker,
    transport: Arc<dyn Transport>,
    bus: EventBus,
    tasks: WorkQueue,
    client: RpcClient,
    store: Arc<dyn Store>,
    #[cfg(feature = "sqlx09-sqlite")]
    database: Option<Database>,
}

#[allow(clippy::missing_panics_doc, reason = "see the type")]
impl Harness {
    /// Creates a broker and connects to it. Its clock starts on 2026-01-01 and follows tokio's.
    pub async fn new() -> Self {
        Self::with_defaults(Defaults::new()).await
    }

    /// As [`new`](Self::new), for services that use these defaults.
    pub async fn with_defaults(defaults: Defaults) -> Self {
        Self::open(None, defaults).await
    }

    /// As [`new`](Self::new), with a broker that refuses what RabbitMQ refuses, such as a delay together with a time to live.
    pub async fn strict(strictness: Strictness) -> Self {
        Self::strict_with_defaults(strictness, Defaults::new()).await
    }

    /// As [`strict`](Self::strict), for services that use these defaults.
    pub async fn strict_with_defaults(strictness: Strictness, defaults: Defaults) -> Self {
        Self::open(Some(strictness), defaults).await
    }

    async fn open(strictness: Option<Strictness>, defaults: Defaults) -> Self {
        let broker = Broker::new(Env::simulated(7));
        if let Some(strictness) = strictness {
            broker.set_strictness(strictness);
        }
        broker.record();
        let transport = InMemory::connect_to(&broker).expect("a connection");
        let transport: Arc<dyn Transport> = Arc::new(transport);
        let transport = defaults.on(&transport);
        let bus = EventBus::new(&transport).await.expect("an event bus");
        let tasks = WorkQueue::new(&transport).await.expect("a work queue");
        let client = RpcClient::new(&transport).await.expect("a client");
        let store = Arc::new(InMemoryStore::new(transport.env().clone()));
        Self {
            broker,
            transport,
            bus,
            tasks,
            client,
            store,
            #[cfg(feature = "sqlx09-sqlite")]
            database: None,
        }
    }

    /// Replaces the store by one in a temporary SQLite file, which also takes your own tables. Requires the feature
    /// `sqlx09-sqlite`.
    ///
    /// A paused clock runs in real time while the file is in use. The store is polled, so a sleep of days is slow.
    #[cfg(feature = "sqlx09-sqlite")]
    pub async fn with_sqlite(self) -> Self {
        let database = Database::open(self.transport.env()).await;
        Self { store: Arc::clone(&database.store), database: Some(database), ..self }
    }

    /// A pool with four connections to the file of the store. Requires the feature `sqlx09-sqlite`.
    ///
    /// # Panics
    ///
    /// Without [`with_sqlite`](Self::with_sqlite).
    #[cfg(feature = "sqlx09-sqlite")]
    #[must_use]
    pub const fn pool(&self) -> &sqlx::SqlitePool {
        &self.database.as_ref().expect("the harness has no file; call `with_sqlite` first").pool
    }

    /// The transport for the services under test.
    #[must_use]
    pub const fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// A store with the clock of the broker: `Postrider::new(test.transport()).with_store(test.store())`.
    #[must_use]
    pub const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Publishes events.
    #[must_use]
    pub const fn bus(&self) -> &EventBus {
        &self.bus
    }

    /// Submits tasks.
    #[must_use]
    pub const fn tasks(&self) -> &WorkQueue {
        &self.tasks
    }

    /// Calls services.
    #[must_use]
    pub const fn client(&self) -> &RpcClient {
        &self.client
    }

    /// The broker, to cause failures.
    #[must_use]
    pub const fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Publishes a message as it is, for example one that another system has sent, to test a
    /// [decoder](postrider_patterns::decoder).
    ///
    /// # Panics
    ///
    /// If no queue receives the message.
    pub async fn send(&self, address: Address, message: Message) {
        let publisher = self.transport.publisher(PublisherOptions::default()).await;
        let envelope = Envelope::new(address, message);
        publisher.expect("a publisher").publish(envelope).await.expect("a queue for the message");
    }

    /// Waits until all messages are handled, including retries and delayed messages. Messages in queues without a
    /// consumer stay there, for example dead letters. It also waits for work in the [store](Self::store): its outbox, tasks
    /// that wait for a limit, and the kept commands of entities.
    ///
    /// Does not wait for timers of the services, such as a saga that sleeps. Cancellation safe.
    ///
    /// # Panics
    ///
    /// If messages are still unfinished after 7 days, or after 60 seconds of real time. Also if a message stays in the outbox for
    /// 30 seconds.
    #[expect(clippy::disallowed_methods, reason = "tokio's clock may be paused")]
    pub async fn wait_until_idle(&self) {
        let (start, real_start) = (self.transport.env().now(), Instant::now());
        let (mut last_activity, mut first_in_outbox) = ((0, start), (0, start));
        loop {
            // On a paused clock, this also lets all tasks run until they wait.
            let elapsed = self.transport.env().now() - start;
            sleep(MIN_PAUSE.max(elapsed / 10)).await;
            // Work moves from the store to the queues. A handler that commits between the two looks is found by the third.
            let mut busy = self.busy_store(&mut first_in_outbox).await + &self.busy_queues();
            if busy.is_empty() {
                busy = self.busy_store(&mut first_in_outbox).await + &self.busy_queues();
            }
            if busy.is_empty() && !self.has_moving_line(&mut last_activity).await {
                return;
            }
            let is_in_time = elapsed < MAX_TIME && real_start.elapsed() < MAX_REAL_TIME;
            assert!(
                is_in_time,
                "messages are unfinished after {elapsed:?}; does a handler hang?{busy}"
            );
        }
    }

    /// `first` is the ID of the first message of the outbox, and when it was first seen.
    async fn busy_store(&self, first: &mut (u64, tokio::time::Instant)) -> String {
        let mut busy = String::new();
        for kind in WAITING_TASKS {
            if !self.store.items(&ItemQuery::new(kind, 1)).await.expect("a store").is_empty() {
                let _ = write!(busy, "\ntasks wait in the store as '{kind}'");
            }
        }
        let query = OutboxQuery::new([Tenant::of(&self.transport), Tenant::default()], 1);
        let Some(queued) = self.store.outbox(&query).await.expect("a store").pop() else {
            return busy;
        };
        let now = self.transport.env().now();
        if queued.message.id != first.0 {
            *first = (queued.message.id, now);
        }
        assert!(
            now - first.1 < OUTBOX_PAUSE,
            "a message to {} stays in the outbox; start a service with the store of the harness, and the handler of that message",
            queued.message.envelope().expect("a message of the outbox").address
        );
        busy + "\nmessages wait in the outbox"
    }

    /// A line can also stand still, for want of a service. `last_activity` is a number of messages, and when it was first seen.
    async fn has_moving_line(&self, last_activity: &mut (usize, tokio::time::Instant)) -> bool {
        if self.store.items(&ItemQuery::new(LINE_CHECK, 1)).await.expect("a store").is_empty() {
            return false;
        }
        let messages = self.broker.recorded().len();
        let now = self.transport.env().now();
        if messages != last_activity.0 {
            *last_activity = (messages, now);
        }
        now - last_activity.1 < LINE_PAUSE
    }

    fn busy_queues(&self) -> String {
        let mut busy = String::new();
        let queues = self.broker.queues();
        let has_consumers =
            |name: &str| queues.iter().any(|it| &*it.0 == name && it.1.consumers > 0);
        for (queue, QueueInfo { ready, unsettled, delayed, .. }) in &queues {
            // Messages without a handler become dead letters if their usual queue has a consumer.
            let consumed = queue.strip_suffix(".postrider.unhandled").unwrap_or(queue);
            let (unsettled, delayed) = (unsettled.unwrap_or(0), delayed.unwrap_or(0));
            if unsettled + delayed > 0 || (*ready > 0 && has_consumers(consumed)) {
                let _ = write!(
                    busy,
                    "\nqueue '{queue}': {ready} ready, {unsettled} unsettled, {delayed} delayed"
                );
            }
        }
        busy
    }

    /// Returns all events of a type and its version that were published, in this order.
    #[must_use]
    pub fn published<E: Event>(&self) -> Vec<E> {
        self.bodies(Versions::of_event(), |envelope| !envelope.address.exchange_name().is_empty())
    }

    /// Returns all tasks of a type and its version that were submitted, in this order. Retries are not repeated.
    #[must_use]
    pub fn submitted<T: Task>(&self) -> Vec<T> {
        self.bodies(Versions::of_task(), |envelope| envelope.address.exchange_name().is_empty())
    }

    /// Returns all messages that were dead-lettered, in this order.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<DeadMessage> {
        let all = self.broker.recorded().into_iter().map(DeadMessage::new);
        all.filter(|message| message.origin_queue().is_some()).collect()
    }

    fn bodies<T: DeserializeOwned>(
        &self,
        versions: Versions<T>,
        is_wanted: impl Fn(&Envelope) -> bool,
    ) -> Vec<T> {
        let mut found = Vec::new();
        for envelope in self.broker.recorded() {
            let message = &envelope.message;
            let content_type = message.content_type.as_deref();
            // A binary CloudEvent has its attributes in headers.
            let is_data_alone = Codec::of(content_type, &message.body).is_err()
                || message.headers.get("ce-specversion").is_some();
            let in_base64 = Codec::decode::<Base64Body>(content_type, &message.body).ok();
            let head = Codec::decode::<Body<IgnoredAny>>(content_type, &message.body);
            let (name, version) = match &head {
                _ if is_data_alone || in_base64.is_some() => {
                    (message.message_type.as_deref(), None)
                }
                Ok(head) => (Some(&*head.message_type), head.version.as_i64()),
                Err(_) => (None, None),
            };
            let version =
                message.headers.get(headers::VERSION).and_then(|it| it.as_int()).or(version);
            let is_of_type = name == Some(versions.name())
                && version.unwrap_or(1) == i64::from(versions.current());
            let is_dead = || DeadMessage::new(envelope.clone()).origin_queue().is_some();
            if is_of_type && is_wanted(&envelope) && !is_dead() {
                let data = match in_base64 {
                    _ if is_data_alone => Codec::decode(content_type, &message.body),
                    Some(body) => Codec::Json.encode(&body).and_then(|it| Codec::decode(None, &it)),
                    None => Codec::decode(content_type, &message.body).map(|it: Body<T>| it.data),
                };
                found.push(data.expect("the message has the data of its type"));
            }
        }
        found
    }
}

/// The body of an event or a task.
#[derive(Deserialize)]
struct Body<T> {
    #[serde(alias = "event_type", alias = "type")]
    message_type: String,
    #[serde(alias = "params")]
    data: T,
    #[serde(default)]
    version: serde_json::Value,
}

/// A structured CloudEvent whose data has an encoding. It is written in the form from which such a type reads JSON.
#[derive(Serialize, Deserialize)]
struct Base64Body {
    #[serde(rename(serialize = "$encoding"))]
    datacontenttype: String,
    #[serde(rename(serialize = "$base64"))]
    data_base64: String,
}

#[cfg(test)]
mod tests {
    use postrider_patterns::{
        Context, ErrorClass, HandlerError, OutboxRelay, SubmitOptions, Worker, with_state,
    };

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Resize(u32);

    impl Task for Resize {
        const TYPE: &'static str = "resize";
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Resized(u32);

    impl Event for Resized {
        const TYPE: &'static str = "resize";
    }

    async fn resize(
        bus: EventBus,
        Resize(photo): Resize,
        context: Context,
    ) -> Result<(), HandlerError> {
        match (photo, context.attempt()) {
            (0, _) => Err(HandlerError::invalid("an empty photo")),
            (_, 1..8) => Err(HandlerError::transient("the disk is full")),
            _ => {
                bus.publish(&Resized(photo)).await?;
                Ok(())
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_retries_and_delays_and_records_each_message_once() {
        let test = Harness::new().await;
        let worker = Worker::new("resize").on(with_state(test.bus(), resize));
        let _worker = worker.start(test.transport()).await.unwrap();
        let start = test.transport().env().now();
        let options = SubmitOptions::default().with_delay(HOUR);
        test.tasks().submit_with(&Resize(1), options).await.unwrap();
        test.tasks().submit(&Resize(0)).await.unwrap();
        test.wait_until_idle().await;
        assert!(test.transport().env().now() - start >= HOUR);
        assert_eq!(test.published::<Resized>(), [Resized(1)]);
        assert_eq!(test.submitted::<Resize>(), [Resize(1), Resize(0)]);
        let dead = test.dead_letters();
        let errors: Vec<_> = dead.iter().map(|dead| (dead.class(), dead.error())).collect();
        assert_eq!(errors, [(Some(ErrorClass::Invalid), Some("an empty photo"))]);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_the_outbox() {
        let test = Harness::new().await;
        test.store().commit(test.bus().outbox(&Resized(7)).unwrap()).await.unwrap();
        let late_relay = async {
            sleep(Duration::from_secs(5)).await;
            OutboxRelay::new(test.store()).start(test.transport()).await.unwrap()
        };
        let published = async {
            test.wait_until_idle().await;
            test.published::<Resized>()
        };
        assert_eq!(tokio::join!(late_relay, published).1, [Resized(7)]);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "stays in the outbox")]
    async fn fails_if_nothing_relays_the_outbox() {
        let test = Harness::new().await;
        test.store().commit(test.bus().outbox(&Resized(7)).unwrap()).await.unwrap();
        test.wait_until_idle().await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "queue 'resize': 0 ready, 1 unsettled, 0 delayed")]
    async fn names_the_queue_of_a_handler_that_hangs() {
        let test = Harness::new().await;
        let worker = Worker::new("resize").on(|_: Resize, _| std::future::pending());
        let _worker = worker.start(test.transport()).await.unwrap();
        test.tasks().submit(&Resize(1)).await.unwrap();
        test.wait_until_idle().await;
    }
}
