//! Tests of consumers and recovery with a fake broker.

mod deletion;
mod minority;
mod outage;
mod starting_queue;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use postrider_core::{
    Address, Binding, Capabilities, ConnectionState, ConsumerOptions, DeliveryInfo, Env, Envelope,
    Error, ErrorKind, Exchange, Message, Queue, QueueInfo, ReplyMode, Result, Topology, Transport,
    TransportEvent,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    Administration, AmqpTransport, Argument, Call, Client, ClientHandle, Connection,
    ConnectionStatus, Connector, ConsumerState, Delivered, FoundQueue, Options, PublisherLink,
    Subscription, Version, closed, lock, resume, wait_for_answer,
};

/// The queue whose consumer ends its connection while [`Broker::is_poisoned`] is set.
const POISONED: &str = "poisoned";

#[derive(Debug, Default)]
struct Broker {
    is_poisoned: AtomicBool,
    /// Deleting an exchange hangs, as it does without a majority.
    is_cut_off: watch::Sender<bool>,
    /// It hangs only on the first connection.
    stalls_first_connection: AtomicBool,
    forbids_deletions: AtomicBool,
    deleted_exchanges: AtomicU32,
    /// Lookups that report a deleted queue as existing.
    stale_lookups: AtomicU32,
    is_deleted: AtomicBool,
    was_declared: AtomicBool,
    /// The queue whose node is down.
    down: watch::Sender<Option<&'static str>>,
    /// The error text for new consumers.
    refusal: Mutex<Option<&'static str>>,
    connections: Mutex<Vec<Arc<FakeConnection>>>,
}

#[derive(Debug)]
struct FakeConnector(Arc<Broker>);

#[derive(Debug)]
struct FakeConnection {
    status: ConnectionStatus,
    broker: Arc<Broker>,
    consumed: Mutex<Vec<String>>,
    is_abandoned: AtomicBool,
}

impl FakeConnection {
    async fn wait_for_node(&self, call: Call, queue: &str) -> Result<()> {
        let mut down = self.broker.down.subscribe();
        let is_up = down.wait_for(|down| *down != Some(queue));
        wait_for_answer(&self.status, call, is_up).await.map(drop)
    }

    fn consumed(&self) -> Vec<String> {
        lock(&self.consumed).clone()
    }
}

impl Broker {
    fn last_connection(&self) -> Arc<FakeConnection> {
        let connections = lock(&self.connections);
        connections.last().cloned().expect("a connection")
    }

    fn consumed(&self) -> Vec<String> {
        let connections = lock(&self.connections);
        let open = connections.iter().filter(|connection| !connection.status.is_lost());
        let mut consumed: Vec<_> = open.flat_map(|connection| connection.consumed()).collect();
        consumed.sort();
        consumed
    }
}

#[async_trait]
impl Connector for FakeConnector {
    fn protocol(&self) -> &'static str {
        "test"
    }

    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>> {
        let connection = Arc::new(FakeConnection {
            status: ConnectionStatus::new(epoch),
            broker: self.0.clone(),
            consumed: Mutex::default(),
            is_abandoned: AtomicBool::new(false),
        });
        lock(&self.0.connections).push(connection.clone());
        Ok(connection)
    }
}

#[async_trait]
impl Administration for FakeConnection {
    async fn find_queue(&self, call: Call, name: &str) -> Result<Option<FoundQueue>> {
        self.wait_for_node(call, name).await?;
        let broker = &self.broker;
        if broker.is_deleted.load(Ordering::Relaxed) {
            let count_down = |lookups: u32| lookups.checked_sub(1);
            let lookups = &broker.stale_lookups;
            if lookups.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count_down).is_err() {
                return Ok(None);
            }
        }
        Ok(Some(FoundQueue { info: QueueInfo::new(0, 0), kind: None }))
    }

    async fn has_exchange(&self, _: Call, _: &str) -> Result<bool> {
        Ok(true)
    }

    async fn declare_queue(
        &self,
        _: Call,
        _: &Queue,
        _: Vec<(&'static str, Argument)>,
    ) -> Result<()> {
        self.broker.was_declared.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn declare_exchange(&self, _: Call, _: &Exchange) -> Result<()> {
        Ok(())
    }

    async fn bind(&self, _: Call, _: &Binding) -> Result<()> {
        Ok(())
    }

    async fn unbind(&self, _: Call, _: &Binding) -> Result<()> {
        Ok(())
    }

    async fn delete_queue(&self, _: Call, name: &str) -> Result<()> {
        self.broker.down.send_if_modified(|down| down.take_if(|down| *down == name).is_some());
        Ok(())
    }

    async fn delete_exchange(&self, call: Call, _: &str) -> Result<()> {
        self.broker.deleted_exchanges.fetch_add(1, Ordering::Relaxed);
        let is_first = std::ptr::eq(self, &*lock(&self.broker.connections)[0]);
        let is_stalled = is_first && self.broker.stalls_first_connection.load(Ordering::Relaxed);
        if self.broker.forbids_deletions.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unauthorized, call.operation, "access refused"));
        }
        let mut is_cut_off = self.broker.is_cut_off.subscribe();
        let agreed = is_cut_off.wait_for(|is_cut_off| !is_cut_off && !is_stalled);
        wait_for_answer(&self.status, call, agreed).await.map(drop)
    }

    async fn purge(&self, _: Call, _: &str) -> Result<u64> {
        Ok(0)
    }
}

#[async_trait]
impl Connection for FakeConnection {
    fn status(&self) -> &ConnectionStatus {
        &self.status
    }

    fn version(&self) -> Version {
        Version { major: 4, minor: 3 }
    }

    fn capabilities(&self) -> Capabilities {
        self.version().capabilities()
    }

    fn check_reply_mode(&self, _: ReplyMode) -> Result<()> {
        Ok(())
    }

    async fn consume(self: Arc<Self>, call: Call, consumer: &Arc<ConsumerState>) -> Result<()> {
        if &**consumer.queue() == POISONED && self.broker.is_poisoned.load(Ordering::Relaxed) {
            self.status.set_broker_failure();
            self.status.end();
            return Err(closed(call.operation));
        }
        if let Some(text) = *lock(&self.broker.refusal) {
            return Err(Error::new(ErrorKind::Unavailable, call.operation, text));
        }
        self.wait_for_node(call, consumer.queue()).await?;
        let Some(client) = consumer.client() else { return Ok(()) };
        consumer.attached(&Subscription::new(client, consumer.queue().clone(), 1));
        let mut consumed = lock(&self.consumed);
        consumed.push(consumer.queue().to_string());
        Ok(())
    }

    async fn open_publisher(
        self: Arc<Self>,
        call: Call,
        _: &Arc<Client>,
        _: usize,
    ) -> Result<Arc<dyn PublisherLink>> {
        Err(closed(call.operation))
    }

    async fn consumers_ended(&self) {
        self.status.lost().await;
    }

    async fn close(&self) {
        self.status.end();
    }

    fn abandon(&self) {
        self.is_abandoned.store(!self.status.is_lost(), Ordering::Relaxed);
    }
}

async fn connect() -> (Arc<Broker>, AmqpTransport) {
    let broker = Arc::<Broker>::default();
    let connector = Arc::new(FakeConnector(broker.clone()));
    let transport = AmqpTransport::open("test://".to_owned(), connector, Options::default());
    (broker, transport.await.expect("a connection"))
}

fn delivered(body: &'static [u8]) -> Delivered {
    let envelope = Envelope::new(Address::queue("q"), Message::new(Bytes::from_static(body)));
    Delivered { envelope: Arc::new(envelope), info: DeliveryInfo::first("q".into()) }
}

#[tokio::test]
async fn returns_messages_of_a_consumer_that_is_dropped_while_attaching() {
    let (_broker, transport) = connect().await;
    let client: &Arc<ClientHandle> = transport.handle();
    let consumer = ConsumerState::new(client, "q", ConsumerOptions::default(), None);
    let subscription = Subscription::new(client.clone(), "q".into(), 1);
    consumer.stop();
    consumer.attached(&subscription);
    consumer.deliver(&subscription, &mut vec![(1, delivered(b"a")), (2, delivered(b"b"))]);
    let changes = subscription.take_changes(&mut Vec::new());
    assert!(changes.is_stopping);
    assert_eq!(changes.unread, [1, 2]);
}

/// The connection can end while a delivery is being read.
#[tokio::test]
async fn a_stream_continues_with_the_first_unsettled_entry() {
    let (_broker, transport) = connect().await;
    let subscription = Subscription::new(transport.handle().clone(), "q".into(), 1);
    let entry = |offset| {
        let mut entry = delivered(b"");
        entry.info.offset = Some(offset);
        (offset + 1, entry)
    };
    subscription.add(&[entry(0), entry(1)]);
    subscription.lose();
    subscription.add(&[entry(2)]);
    assert_eq!(subscription.next_offset(), Some(0));
}

#[tokio::test(start_paused = true)]
async fn isolates_a_consumer_whose_messages_end_its_connection() {
    let (broker, transport) = connect().await;
    let mut consumers = Vec::new();
    for queue in ["first", POISONED, "last"] {
        let consumer = transport.consumer(queue, ConsumerOptions::default()).await;
        consumers.push(consumer.expect("a consumer"));
    }
    broker.is_poisoned.store(true, Ordering::Relaxed);
    broker.last_connection().status.set_broker_failure();
    broker.last_connection().status.end();
    sleep(Duration::from_secs(30)).await;
    let missing = transport.health().missing;
    assert!(missing.iter().any(|missing| missing.entity.contains(POISONED)), "{missing:?}");
    assert!(!missing.iter().any(|missing| missing.entity.contains("first")), "{missing:?}");
    assert_eq!(broker.consumed(), ["first", "last"]);

    broker.is_poisoned.store(false, Ordering::Relaxed);
    // The maximum pause, and the time until the consumer counts as stable.
    sleep(Duration::from_secs(70)).await;
    let health = transport.health();
    assert_eq!((health.state, health.missing), (ConnectionState::Connected, Vec::new()));
    assert_eq!(broker.consumed(), ["first", "last", POISONED]);
}

#[tokio::test(start_paused = true)]
async fn ends_a_consumer_that_is_cancelled_before_its_queue_is_deleted() {
    let (broker, transport) = connect().await;
    let queue = Queue::durable("q").with_expires(Duration::from_secs(60));
    transport.declare(&Topology::new().queue(queue)).await.expect("a queue");
    let mut consumer =
        transport.consumer("q", ConsumerOptions::default()).await.expect("a consumer");
    let state = transport.handle().client().consumers().pop().expect("its state");
    broker.was_declared.store(false, Ordering::Relaxed);
    broker.stale_lookups.store(1, Ordering::Relaxed);
    broker.is_deleted.store(true, Ordering::Relaxed);
    let error = Error::new(ErrorKind::NotFound, "consume", "the broker cancelled the consumer");
    resume(broker.last_connection(), state, error);
    let ended = timeout(Duration::from_secs(60), consumer.next()).await.expect("the consumer ends");
    assert_eq!(ended.map(|it| it.map(drop).map_err(|e| e.kind())), Some(Err(ErrorKind::NotFound)));
    assert!(!broker.was_declared.load(Ordering::Relaxed), "a deleted queue is not declared again");
}

#[tokio::test(start_paused = true)]
async fn reports_a_resource_as_restored_while_reconnecting() {
    let (broker, transport) = connect().await;
    let client = transport.handle().client();
    let mut events = transport.events();
    client.set_missing("queue 'q'", &closed("restore"));
    assert!(client.disconnected(&broker.last_connection().status), "it reconnects");
    client.clear_missing("queue 'q'");
    let events: Vec<_> = events.by_ref().take(3).collect().await;
    assert!(matches!(events[2], TransportEvent::ResourceRestored { .. }), "{events:?}");
}

/// Refuses connections until a time.
#[derive(Debug)]
struct StartingBroker {
    until: Instant,
    refusal: ErrorKind,
}

#[async_trait]
impl Connector for StartingBroker {
    fn protocol(&self) -> &'static str {
        "test"
    }

    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>> {
        if Env::system().now() < self.until {
            return Err(Error::new(self.refusal, "connect", "refused"));
        }
        FakeConnector(Arc::default()).connect(epoch).await
    }
}

#[tokio::test(start_paused = true)]
async fn waits_for_an_unavailable_broker_at_the_start() {
    let env = Env::system();
    for (refusal, wait, result, time) in [
        (ErrorKind::Unavailable, 0, Err(ErrorKind::Unavailable), 0),
        (ErrorKind::Unavailable, 10, Err(ErrorKind::Unavailable), 10),
        (ErrorKind::Unavailable, 60, Ok(()), 20),
        (ErrorKind::Unauthorized, 60, Err(ErrorKind::Unauthorized), 0),
    ] {
        let start = env.now();
        let broker = StartingBroker { until: start + Duration::from_secs(20), refusal };
        let options = Options::default().with_wait_for_broker(Duration::from_secs(wait));
        let opened = AmqpTransport::open("test://".to_owned(), Arc::new(broker), options).await;
        assert_eq!(opened.map(drop).map_err(|error| error.kind()), result);
        let late = start.elapsed().checked_sub(Duration::from_secs(time));
        let limit = Duration::from_millis(if result.is_ok() { 5_000 } else { 10 });
        assert!(late.is_some_and(|late| late <= limit), "{:?}", start.elapsed());
    }
}
