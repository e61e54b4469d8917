//! Nodes that are cut off from the majority of their cluster.

use super::*;
use crate::{ConnectionUrl, Endpoint, Node};

const HOUR: Duration = Duration::from_secs(3600);

/// The host `127.0.0.n` has the node `n - 1`. No socket is opened.
#[derive(Debug)]
struct Cluster {
    endpoint: Endpoint,
    nodes: Vec<Arc<Broker>>,
}

#[async_trait]
impl Connector for Cluster {
    fn protocol(&self) -> &'static str {
        "test"
    }

    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>> {
        let handshake = |node: Node| async move {
            let number: usize = node.host().rsplit('.').next().unwrap().parse().unwrap();
            let broker = &self.nodes[number - 1];
            FakeConnector(broker.clone()).connect(epoch).await?;
            Ok(broker.last_connection())
        };
        self.endpoint.open(epoch, handshake).await
    }
}

impl Cluster {
    fn new(size: usize) -> Arc<Self> {
        let hosts: Vec<_> = (1..=size).map(|number| format!("127.0.0.{number}")).collect();
        let url = ConnectionUrl::parse(&format!("amqp://{}", hosts.join(",")), "amqp").unwrap();
        let endpoint = Endpoint::from_url(&url, &Options::default()).unwrap();
        Arc::new(Self { endpoint, nodes: hosts.iter().map(|_| Arc::default()).collect() })
    }

    async fn transport(self: &Arc<Self>) -> AmqpTransport {
        AmqpTransport::open("test://".to_owned(), self.clone(), Options::default()).await.unwrap()
    }

    fn cut_off(&self, nodes: &[usize]) {
        for (index, node) in self.nodes.iter().enumerate() {
            node.is_cut_off.send_replace(nodes.contains(&index));
        }
    }

    /// Returns the node and the epoch of each open connection.
    fn open_connections(&self) -> Vec<(usize, u64)> {
        let mut open = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let connections = lock(&node.connections);
            let living = connections.iter().filter(|connection| !connection.status.is_lost());
            open.extend(living.map(|connection| (index, connection.status.epoch())));
        }
        open
    }
}

/// RabbitMQ gives up a silent node after 45 seconds at the earliest, and only then moves its consumers.
#[tokio::test(start_paused = true)]
async fn leaves_a_minority_before_the_cluster_gives_it_up() {
    for (size, minority, next) in [(3, &[0][..], 1), (5, &[0, 1], 2)] {
        let cluster = Cluster::new(size);
        let transport = cluster.transport().await;
        let _consumer = transport.consumer("q", ConsumerOptions::default()).await.unwrap();
        let mut events = transport.events();
        cluster.cut_off(minority);
        sleep(Duration::from_secs(44)).await;
        assert_eq!(cluster.open_connections(), [(next, 2)]);
        assert_eq!(cluster.nodes[next].consumed(), ["q"]);
        assert!(lock(&cluster.nodes[0].connections)[0].is_abandoned.load(Ordering::Relaxed));
        let lost = events.next().await;
        assert!(matches!(lost, Some(TransportEvent::Lost { cause }) if cause.contains("majority")));
    }
}

#[tokio::test(start_paused = true)]
async fn leaves_soon_after_the_majority_has_elected_a_leader() {
    for seconds in 45..76 {
        let cluster = Cluster::new(3);
        let _transport = cluster.transport().await;
        cluster.cut_off(&[0, 1, 2]);
        sleep(Duration::from_secs(seconds)).await;
        cluster.cut_off(&[0]);
        sleep(Duration::from_secs(5)).await;
        assert!(lock(&cluster.nodes[0].connections)[0].status.is_lost(), "{seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn connects_to_the_majority_or_else_to_any_node() {
    for (cut_off, chosen) in [(&[][..], 0), (&[0], 1), (&[0, 1], 2), (&[0, 1, 2], 0)] {
        let cluster = Cluster::new(3);
        cluster.cut_off(cut_off);
        let _transport = cluster.transport().await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.open_connections(), [(chosen, 1)], "{cut_off:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stays_through_an_election_of_any_length() {
    for seconds in (10..70).chain([3600]) {
        let cluster = Cluster::new(3);
        let _transport = cluster.transport().await;
        cluster.cut_off(&[0, 1, 2]);
        sleep(Duration::from_secs(seconds)).await;
        cluster.cut_off(&[]);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(cluster.open_connections(), [(0, 1)], "{seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn stays_if_only_its_own_connection_is_slow() {
    let cluster = Cluster::new(3);
    let _transport = cluster.transport().await;
    cluster.nodes[0].stalls_first_connection.store(true, Ordering::Relaxed);
    sleep(HOUR).await;
    assert!(!lock(&cluster.nodes[0].connections)[0].status.is_lost());
}

#[tokio::test(start_paused = true)]
async fn does_not_probe_a_single_host_or_repeat_a_refused_probe() {
    for (size, probes) in [(1, 0), (3, 2)] {
        let cluster = Cluster::new(size);
        cluster.nodes[0].forbids_deletions.store(true, Ordering::Relaxed);
        let _transport = cluster.transport().await;
        sleep(HOUR).await;
        assert_eq!(cluster.nodes[0].deleted_exchanges.load(Ordering::Relaxed), probes);
        assert_eq!(cluster.open_connections(), [(0, 1)]);
    }
}
