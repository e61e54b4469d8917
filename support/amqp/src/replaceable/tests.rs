//! Tests with a model of a cluster that keeps the exclusive queues of a dead node.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{FutureExt, StreamExt};
use postrider_core::{
    Address, Binding, Capabilities, Consumer, ConsumerOptions, Envelope, Error, ErrorKind,
    Exchange, Message, PublisherExt, PublisherOptions, Queue, QueueInfo, QueueKind, ReplyMode,
    Result, Target, Topology, Transport, TransportEvent, Verdict,
};
use tokio::time::sleep;

use crate::{
    Administration, AmqpTransport, Argument, Call, Client, Connection, ConnectionStatus, Connector,
    ConsumerState, FoundQueue, Options, PendingPublish, PublisherLink, Subscription, Version, lock,
};

const QUEUE: &str = "cache.0192f0c1-7b3e-7c4d-8e5f-0123456789ab";

#[derive(Debug, Default)]
struct Cluster {
    /// With the epoch of the connection that declared each.
    queues: BTreeMap<String, (Queue, u64)>,
    exchanges: BTreeMap<String, Exchange>,
    bindings: Vec<Binding>,
    consumed: Vec<String>,
    published: Vec<Envelope>,
    connection: Option<Arc<Node>>,
    permits_only_the_queue: bool,
    /// How long the declaration of the next quorum queue takes.
    quorum_delay: Duration,
}

impl Cluster {
    /// Returns the queues that an event reaches.
    fn route(&self, exchange: &str) -> Vec<String> {
        let Some(found) = self.exchanges.get(exchange) else { return Vec::new() };
        let matches = |it: &&Binding| it.exchange == exchange && ["", "event"].contains(&&*it.key);
        let targets: Vec<_> = self.bindings.iter().filter(matches).collect();
        if let (Some(alternate), []) = (&found.alternate, &targets[..]) {
            return self.route(alternate);
        }
        let queues = |binding: &Binding| match &binding.target {
            Target::Queue(queue) => vec![queue.to_string()],
            Target::Exchange(exchange) => self.route(exchange),
        };
        let mut queues: Vec<_> = targets.into_iter().flat_map(queues).collect();
        queues.dedup();
        queues
    }

    fn unbind(&mut self, is_removed: &dyn Fn(&Binding) -> bool) {
        let removed: Vec<_> = self.bindings.extract_if(.., |it| is_removed(it)).collect();
        for Binding { exchange, .. } in removed {
            if self.exchanges.get(&*exchange).is_some_and(|it| it.auto_delete)
                && !self.bindings.iter().any(|it| it.exchange == exchange)
            {
                self.delete_exchange(&exchange);
            }
        }
    }

    fn delete_exchange(&mut self, name: &str) {
        self.exchanges.remove(name);
        let target = Target::Exchange(name.to_owned().into());
        self.unbind(&|it| it.exchange == name || it.target == target);
    }

    fn delete_queue(&mut self, name: &str) {
        self.queues.remove(name);
        self.unbind(&|it| it.target == Target::Queue(name.to_owned().into()));
    }

    fn expire_lease(&mut self) {
        let lease = self.queues.values().find(|(queue, _)| queue.kind == QueueKind::Quorum);
        let (lease, _) = lease.cloned().expect("a lease");
        assert!(lease.expires.is_some());
        self.delete_queue(&lease.name);
    }

    fn kill_node(&mut self) {
        self.consumed.clear();
        self.connection.take().expect("a connection").status.end();
    }

    fn check(&self, name: &str, epoch: u64) -> Result<()> {
        if self.permits_only_the_queue && ![QUEUE, "events"].contains(&name) {
            return Err(Error::new(ErrorKind::Unauthorized, "test", "refused"));
        }
        match self.queues.get(name) {
            Some((queue, owner)) if queue.exclusive && *owner != epoch => {
                Err(Error::new(ErrorKind::Locked, "test", "locked"))
            }
            _ => Ok(()),
        }
    }
}

type Shared = Arc<Mutex<Cluster>>;

#[derive(Debug)]
struct Balancer(Shared);

#[derive(Debug)]
struct Node {
    status: ConnectionStatus,
    cluster: Shared,
}

#[async_trait]
impl Connector for Balancer {
    fn protocol(&self) -> &'static str {
        "test"
    }

    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>> {
        let node = Arc::new(Node { status: ConnectionStatus::new(epoch), cluster: self.0.clone() });
        lock(&self.0).connection = Some(node.clone());
        Ok(node)
    }
}

impl Node {
    fn on<T>(&self, name: &str, action: impl FnOnce(&mut Cluster) -> T) -> Result<T> {
        let mut cluster = lock(&self.cluster);
        cluster.check(name, self.status.epoch())?;
        Ok(action(&mut cluster))
    }
}

fn target(binding: &Binding) -> &str {
    let (Target::Queue(name) | Target::Exchange(name)) = &binding.target;
    name
}

#[async_trait]
impl Administration for Node {
    async fn find_queue(&self, _: Call, name: &str) -> Result<Option<FoundQueue>> {
        let found = FoundQueue { info: QueueInfo::new(0, 0), kind: None };
        self.on(name, |it| it.queues.contains_key(name).then_some(found))
    }

    async fn has_exchange(&self, _: Call, name: &str) -> Result<bool> {
        self.on(name, |it| it.exchanges.contains_key(name))
    }

    async fn declare_queue(
        &self,
        _: Call,
        queue: &Queue,
        _: Vec<(&'static str, Argument)>,
    ) -> Result<()> {
        if queue.kind == QueueKind::Quorum {
            let delay = std::mem::take(&mut lock(&self.cluster).quorum_delay);
            sleep(delay).await;
        }
        let declared = (queue.clone(), self.status.epoch());
        self.on(&queue.name, |it| drop(it.queues.insert(queue.name.to_string(), declared)))
    }

    async fn declare_exchange(&self, _: Call, exchange: &Exchange) -> Result<()> {
        let name = &exchange.name;
        self.on(name, |it| drop(it.exchanges.insert(name.to_string(), exchange.clone())))
    }

    async fn bind(&self, _: Call, binding: &Binding) -> Result<()> {
        self.on(target(binding), |it| {
            it.bindings.retain(|other| other != binding);
            let is_auto_delete =
                it.exchanges.get(&*binding.exchange).is_some_and(|it| it.auto_delete);
            let is_first = it.bindings.iter().all(|other| other.exchange != binding.exchange);
            assert!(
                is_first || !is_auto_delete,
                "the broker may be deleting the source of {binding:?}"
            );
            it.bindings.push(binding.clone());
        })
    }

    async fn unbind(&self, _: Call, binding: &Binding) -> Result<()> {
        self.on(target(binding), |it| it.unbind(&|other| other == binding))
    }

    async fn delete_queue(&self, _: Call, name: &str) -> Result<()> {
        self.on(name, |it| it.delete_queue(name))
    }

    async fn delete_exchange(&self, _: Call, name: &str) -> Result<()> {
        self.on(name, |it| it.delete_exchange(name))
    }

    async fn purge(&self, _: Call, name: &str) -> Result<u64> {
        self.on(name, |_| 0)
    }
}

#[async_trait]
impl Connection for Node {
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

    async fn consume(self: Arc<Self>, _: Call, consumer: &Arc<ConsumerState>) -> Result<()> {
        let name = self.status.queue_name(consumer.queue());
        self.on(&name, |it| it.consumed.push(name.to_string()))?;
        let client = consumer.client().expect("an open transport");
        consumer.attached(&Subscription::new(client, consumer.queue().clone(), 1));
        Ok(())
    }

    async fn open_publisher(
        self: Arc<Self>,
        _: Call,
        _: &Arc<Client>,
        _: usize,
    ) -> Result<Arc<dyn PublisherLink>> {
        Ok(self)
    }

    async fn consumers_ended(&self) {}

    async fn close(&self) {
        self.status.end();
    }
}

impl PublisherLink for Node {
    fn is_open(&self) -> bool {
        !self.status.is_lost()
    }

    fn publish(&self, message: &Arc<PendingPublish>) -> bool {
        lock(&self.cluster).published.push(message.envelope().clone());
        message.resolve(Verdict::Accepted);
        true
    }
}

fn replaceable() -> Queue {
    Queue::exclusive(QUEUE).replaceable().auto_delete()
}

fn binding() -> Binding {
    Binding::queue("events", QUEUE, "event")
}

async fn subscribe(cluster: Cluster, queue: Queue) -> (Shared, AmqpTransport, Consumer) {
    let cluster = Arc::new(Mutex::new(cluster));
    let connector = Arc::new(Balancer(cluster.clone()));
    let transport = AmqpTransport::open("test://".to_owned(), connector, Options::default());
    let transport = transport.await.unwrap();
    let topology = Topology::new().exchange(Exchange::topic("events")).queue(queue).bind(binding());
    transport.declare(&topology).await.unwrap();
    let consumer = transport.consumer(QUEUE, ConsumerOptions::default()).await.unwrap();
    assert_eq!(lock(&cluster).route("events"), [QUEUE]);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(lock(&cluster).route("events"), [QUEUE]);
    (cluster, transport, consumer)
}

#[tokio::test(start_paused = true)]
async fn replaces_a_queue_on_a_dead_node_and_unbinds_the_old_one() {
    let (cluster, transport, _consumer) = subscribe(Cluster::default(), replaceable()).await;
    let mut names = vec![QUEUE.to_owned()];
    for _node in 0..2 {
        lock(&cluster).kill_node();
        sleep(Duration::from_secs(1)).await;
        let routed = lock(&cluster).route("events");
        assert!(routed.len() == 1 && !names.contains(&routed[0]), "{routed:?}");
        assert!(lock(&cluster).consumed.contains(&routed[0]));
        assert_eq!(transport.health().missing, []);
        assert!(transport.queue_info(QUEUE).await.unwrap().is_some());

        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let request = Envelope::new(Address::queue(QUEUE), Message::new("").with_reply_to(QUEUE));
        publisher.publish(request).await.unwrap();
        let sent = lock(&cluster).published.pop().unwrap();
        assert_eq!(sent.message.reply_to.as_deref(), Some(&*routed[0]));
        assert_eq!(sent.address, Address::queue(routed[0].clone()));
        names.extend(routed);
    }
}

#[tokio::test(start_paused = true)]
async fn keeps_the_name_of_a_queue_that_is_unlocked_in_time() {
    let (cluster, _transport, _consumer) = subscribe(Cluster::default(), replaceable()).await;
    lock(&cluster).kill_node();
    sleep(Duration::from_millis(250)).await;
    lock(&cluster).delete_queue(QUEUE);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(lock(&cluster).route("events"), [QUEUE]);
}

#[tokio::test(start_paused = true)]
async fn an_expired_lease_unbinds_the_queue_of_a_dead_process() {
    let (cluster, transport, consumer) = subscribe(Cluster::default(), replaceable()).await;
    assert_eq!(transport.health().consumers.len(), 1, "the lease is not listed");
    let node = lock(&cluster).connection.clone().unwrap();
    drop((transport, consumer));
    sleep(Duration::from_millis(1)).await;
    assert!(node.status.is_lost(), "the lease does not keep the transport open");
    let mut cluster = lock(&cluster);
    cluster.expire_lease();
    assert_eq!(cluster.route("events"), [""; 0]);
    // The node returns.
    cluster.delete_queue(QUEUE);
    assert_eq!(cluster.exchanges.keys().collect::<Vec<_>>(), ["events"]);
}

#[tokio::test(start_paused = true)]
async fn binds_again_and_reports_it_after_a_partition() {
    let (cluster, transport, _consumer) = subscribe(Cluster::default(), replaceable()).await;
    for _partition in 0..2 {
        let mut events = transport.events();
        lock(&cluster).expire_lease();
        sleep(Duration::from_secs(8)).await;
        assert_eq!(lock(&cluster).route("events"), [QUEUE]);
        let restored = TransportEvent::ResourceRestored { entity: format!("queue '{QUEUE}'") };
        assert!(matches!(events.next().await, Some(TransportEvent::NotRestored { .. })));
        assert_eq!(events.next().now_or_never(), Some(Some(restored)));
    }
}

#[tokio::test(start_paused = true)]
async fn removes_the_inlet_of_a_queue_that_was_deleted_with_its_consumer() {
    let (cluster, _transport, consumer) = subscribe(Cluster::default(), replaceable()).await;
    drop(consumer);
    lock(&cluster).delete_queue(QUEUE);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(lock(&cluster).exchanges.keys().collect::<Vec<_>>(), ["events"]);
    lock(&cluster).kill_node();
    sleep(Duration::from_secs(2)).await;
    assert!(!lock(&cluster).queues.contains_key(QUEUE), "it is not restored");
}

#[tokio::test(start_paused = true)]
async fn removes_bindings_and_the_replacement_by_the_declared_name() {
    let (cluster, transport, _consumer) = subscribe(Cluster::default(), replaceable()).await;
    lock(&cluster).kill_node();
    sleep(Duration::from_secs(3)).await;
    let replacement = lock(&cluster).route("events").remove(0);
    transport.remove(&Topology::new().bind(binding())).await.unwrap();
    assert_eq!(lock(&cluster).route("events"), [""; 0]);
    transport.remove(&Topology::new().queue(replaceable())).await.unwrap();
    let cluster = lock(&cluster);
    assert!(!cluster.queues.contains_key(&replacement));
    // The outlet of the dead queue remains until its node returns.
    assert_eq!(cluster.exchanges.keys().collect::<Vec<_>>(), [QUEUE, "events"]);
}

#[tokio::test(start_paused = true)]
async fn a_user_with_permissions_for_one_name_waits_for_the_node() {
    let cluster = Cluster { permits_only_the_queue: true, ..Cluster::default() };
    let (cluster, transport, _consumer) = subscribe(cluster, replaceable()).await;
    lock(&cluster).kill_node();
    sleep(Duration::from_secs(10)).await;
    let missing = transport.health().missing;
    assert!(!missing.is_empty() && missing.iter().all(|it| it.is_replaceable), "{missing:?}");
    lock(&cluster).delete_queue(QUEUE);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(lock(&cluster).route("events"), [QUEUE]);
    assert_eq!(transport.health().missing, []);
}

#[tokio::test(start_paused = true)]
async fn a_lock_keeps_its_name_and_is_not_restored_after_its_release() {
    let (cluster, transport, consumer) =
        subscribe(Cluster::default(), Queue::exclusive(QUEUE)).await;
    drop(consumer);
    lock(&cluster).kill_node();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(lock(&cluster).queues.keys().collect::<Vec<_>>(), [QUEUE]);
    assert!(transport.health().missing.iter().any(|it| !it.is_replaceable));
    let released = transport.remove(&Topology::new().queue(Queue::exclusive(QUEUE))).await;
    assert_eq!(released.unwrap_err().kind(), ErrorKind::Locked);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(transport.health().missing, []);
}

#[tokio::test(start_paused = true)]
async fn does_not_depend_on_a_lease_that_may_have_expired_before_its_consumer_started() {
    let cluster = Cluster { quorum_delay: Duration::from_secs(10), ..Cluster::default() };
    let (cluster, _transport, _consumer) = subscribe(cluster, replaceable()).await;
    sleep(Duration::from_millis(9_500)).await;
    assert_eq!(lock(&cluster).consumed, [QUEUE]);
    lock(&cluster).expire_lease();
    assert_eq!(lock(&cluster).route("events"), [QUEUE]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(lock(&cluster).consumed.len(), 2);
    lock(&cluster).expire_lease();
    assert_eq!(lock(&cluster).route("events"), [""; 0], "the next lease is used");
}
