use postrider_core::{Env, Queue, Transport, Verdict};
use postrider_testkit::{
    nats::{Cluster, Server},
    proxy::Direction,
    wait::eventually,
};
use postrider_transport_nats::Nats;
use tokio::time::sleep;

use crate::support::{
    SECOND, account, consume, empties, losses, next, publish, reports, start, take, through_proxy,
    to, topology, verdict,
};

const WITHOUT_MEMORY: &str = "jetstream { max_file_store: 1MB, max_memory_store: 0 }";

/// Returns the number of accepted messages.
async fn fill(transport: &Nats) -> usize {
    let mut accepted = 0;
    for size in [100_000, 5_000, 100, 1] {
        while verdict(transport, to("q", vec![0; size])).await.is_accepted() {
            accepted += 1;
        }
    }
    let refusal = verdict(transport, to("q", vec![0; 100_000])).await;
    assert!(
        matches!(&refusal, Verdict::Rejected(why) if why.contains("raise `max_file")),
        "{refusal:?}"
    );
    accepted
}

/// Stored messages can lack a slot.
async fn delay_without_a_slot(url: &str) {
    let (client, mut headers) = (
        async_nats::connect(url.split(',').next().unwrap()).await.unwrap(),
        async_nats::HeaderMap::new(),
    );
    headers.insert(
        "Nats-Schedule",
        format!("@at {}", (Env::system().timestamp() + 2 * SECOND).to_rfc3339()),
    );
    headers.insert("Nats-Schedule-Target", "postrider.delayed.queue.q.due");
    client
        .request_with_headers("postrider.delayed.queue.q.1", headers, vec![1; 1_000].into())
        .await
        .unwrap();
}

async fn empty_full_store(url: String) {
    let (transport, queues) =
        (Nats::connect(&url).await.unwrap(), topology(&[Queue::durable("q")]));
    transport.declare(&queues).await.unwrap();
    publish(&transport, to("q", vec![1; 1_000]).after(2 * SECOND)).await;
    delay_without_a_slot(&url).await;
    let accepted = 2 + fill(&transport).await;
    sleep(3 * SECOND).await;
    let worker = Nats::connect(&url).await.unwrap();
    worker.declare(&queues).await.unwrap();
    let (mut consumer, mut delayed) = (consume(&worker, "q").await, 0);
    for _ in 0..accepted {
        delayed += take(&mut consumer).await[0];
    }
    assert_eq!(delayed, 2);
}

#[tokio::test]
async fn a_new_worker_empties_it_and_gets_the_messages_that_fell_due() {
    let run = async |config: &str| empty_full_store(Server::start(config).await.url()).await;
    let accounts =
        ["jetstream { max_file: 1MB }", "jetstream { max_file: 1MB, max_mem: 0 }"].map(account);
    tokio::join!(
        run("jetstream { max_file_store: 1MB }"),
        run(WITHOUT_MEMORY),
        run(&accounts[0]),
        run(&accounts[1])
    );
}

#[tokio::test]
async fn clients_find_each_other_and_take_over_without_storing_a_record() {
    let (server, transport) = start(
        WITHOUT_MEMORY,
        &[Queue::durable("q"), Queue::durable("ordered").single_active_consumer()],
    )
    .await;
    let mut events = transport.events();
    publish(&transport, to("ordered", "first")).await;
    fill(&transport).await;
    reports(&transport, "the storage is full").await;

    let (proxy, worker) = through_proxy(&server, "").await;
    worker.declare(&topology(&[Queue::exclusive("replies")])).await.unwrap();
    let (mut replies, mut active) =
        (consume(&worker, "replies").await, consume(&worker, "ordered").await);
    let _held = next(&mut active).await;
    publish(&transport, to("replies", "hello")).await;
    assert_eq!(take(&mut replies).await, "hello");

    let mut second = consume(&transport, "ordered").await;
    proxy.stall(Direction::ToServer);
    assert_eq!(take(&mut second).await, "first");
    assert!(!worker.health().is_ready(), "two consumers are active");
    proxy.heal();
    eventually(|| worker.health(), |it| it.is_ready() && it.missing.is_empty()).await;
    let mut its_events = worker.events();
    sleep(2 * SECOND).await;
    publish(&transport, to("replies", "again")).await;
    assert_eq!((take(&mut replies).await, losses(&mut its_events)), ("again".into(), vec![]));

    transport.purge("q").await.unwrap();
    let late = Nats::connect(&server.url()).await.unwrap();
    let _third = consume(&late, "ordered").await;
    publish(&late, to("ordered", "second")).await;
    assert_eq!(take(&mut second).await, "second");
    empties(&late, "ordered").await;
    assert_eq!(losses(&mut events), [""; 0]);
}

mod tag_disruptive {
    use std::{fs, sync::Arc};

    use postrider_testkit::nats::HELM_CHART;
    use tempfile::NamedTempFile;
    use tracing::Level;

    use super::*;
    use crate::support::works;

    #[tokio::test]
    async fn a_cluster_without_a_limit_is_ready_and_causes_a_warning() {
        let log = NamedTempFile::new().unwrap();
        let writer = Arc::new(log.reopen().unwrap());
        let subscriber = tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(writer);
        let _logging = tracing::subscriber::set_default(subscriber.finish());
        let warnings = || fs::read_to_string(&log).unwrap().matches("no storage limit").count();
        let accounts = "accounts { \
            limited { jetstream { max_file: 24GB }, users: [{ user: ann, password: a }] }, \
            unlimited { jetstream: enabled, users: [{ user: bob, password: b }] } }";
        let cluster = Cluster::start_with(&format!("{HELM_CHART}\n{accounts}")).await;
        let node = cluster.nodes[0].address();

        let _in_account = works(&format!("nats://ann:a@{node}?wait_for_broker=60")).await;
        let _in_streams = works(&format!("nats://bob:b@{node}/small?max_bytes=1MB")).await;
        assert_eq!(warnings(), 0);

        let unlimited = works(&format!("nats://bob:b@{node}")).await;
        eventually(warnings, |count| *count > 0).await;
        let health = eventually(|| unlimited.health(), |it| it.is_ready()).await;
        assert_eq!(health.obstacle, None);
    }

    #[tokio::test]
    async fn a_new_worker_empties_the_full_account_of_a_cluster() {
        let cluster =
            Cluster::start_with(&account("jetstream { max_file: 3MB, max_mem: 0 }")).await;
        empty_full_store(cluster.url()).await;
    }

    #[tokio::test]
    async fn full_servers_stop_a_cluster_and_the_health_names_their_limit() {
        let cluster = Cluster::start_with(WITHOUT_MEMORY).await;
        let transport = works(&cluster.url()).await;
        while verdict(&transport, to("q", vec![0; 100_000])).await.is_accepted() {}
        eventually(
            || transport.health().connect_error.unwrap_or_default(),
            |it| it.contains("max_file_store"),
        )
        .await;
    }
}
