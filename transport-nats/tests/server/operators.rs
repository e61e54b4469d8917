use std::process::Command;

use postrider_core::{Binding, ErrorKind, Exchange, Queue, Topology, Transport, Verdict};
use postrider_testkit::{
    nats::Server,
    wait::{TIMEOUT, eventually, eventually_async},
};
use postrider_transport_nats::Nats;
use tokio::time::timeout;

use crate::support::{
    SECOND, consume, event, limit_stream, next, publish, reports, request, start, stream_config,
    take, to, topology, verdict,
};

#[tokio::test]
async fn a_binding_applies_to_other_clients_at_once_and_its_removal_keeps_the_backlog() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    let (other, binding) = (
        Nats::connect(&server.url()).await.unwrap(),
        Topology::new().bind(Binding::queue("events", "q", "new")),
    );
    for _ in 0..20 {
        other.declare(&binding).await.unwrap();
        publish(&transport, event("new", "")).await;
        other.remove(&binding).await.unwrap();
        assert_eq!(verdict(&transport, event("new", "")).await, Verdict::Unroutable);
    }
    assert_eq!(transport.queue_info("q").await.unwrap().unwrap().ready, 20);
}

#[tokio::test]
async fn a_deleted_stream_ends_its_consumers_and_no_late_ack_reaches_the_next() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    publish(&transport, to("q", "old")).await;
    let mut consumer = consume(&transport, "q").await;
    let old = next(&mut consumer).await;
    request(&server, "$JS.API.STREAM.DELETE.postrider_queue_q", "").await;
    assert_eq!(
        timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap_err().kind(),
        ErrorKind::NotFound
    );
    assert_eq!(verdict(&transport, event("q", "")).await, Verdict::Unroutable);
    reports(&transport, "postrider_queue_q was deleted").await;
    // Patterns notice a missing dead-letter queue in this way.
    let binding = Topology::new().bind(Binding::queue("events", "q", "q"));
    assert_eq!(transport.declare(&binding).await.unwrap_err().kind(), ErrorKind::NotFound);

    transport.declare(&topology(&[Queue::classic("q")])).await.unwrap();
    publish(&transport, event("q", "new")).await;
    let mut consumer = consume(&transport, "q").await;
    let new = next(&mut consumer).await;
    old.ack();
    new.release();
    assert_eq!(take(&mut consumer).await, "new");
    eventually(|| transport.health().obstacle, Option::is_none).await;
}

#[tokio::test]
async fn an_ordered_queue_goes_on_after_a_purge_and_the_deletion_of_its_consumer() {
    let (server, transport) = start("", &[Queue::durable("q").single_active_consumer()]).await;
    let mut consumer = consume(&transport, "q").await;
    for _ in 0..15 {
        publish(&transport, to("q", "purged")).await;
    }
    request(&server, "$JS.API.STREAM.PURGE.postrider_queue_q", "").await;
    change_consumer(&server, "DELETE", "").await;
    publish(&transport, to("q", "later")).await;
    let mut prefetched = 0;
    while take(&mut consumer).await != "later" {
        prefetched += 1;
    }
    assert!(prefetched <= 10, "{prefetched}");
}

#[tokio::test]
async fn a_purged_catalog_shows_and_loses_no_message() {
    let queues = [Queue::durable("q")];
    let (server, transport) = start("", &queues).await;
    publish(&transport, to("q", "stored")).await;
    publish(&transport, to("q", "delayed").after(SECOND)).await;
    let mut consumer = consume(&transport, "q").await;
    request(&server, "$JS.API.STREAM.PURGE.postrider_topology", "").await;
    let other = Nats::connect(&server.url()).await.unwrap();
    other.declare(&topology(&[])).await.unwrap();
    for client in [&other, &transport] {
        let verdict = verdict(client, event("q", "")).await;
        assert!(matches!(verdict, Verdict::Rejected(_) | Verdict::Unknown(_)), "{verdict:?}");
    }
    eventually(|| transport.health().consumers, Vec::is_empty).await;
    assert_eq!(consumer.recv().await.unwrap().unwrap_err().kind(), ErrorKind::NotFound);
    assert!(matches!(verdict(&transport, event("q", "")).await, Verdict::Rejected(_)));
    reports(&transport, "postrider_queue_q has lost its bindings").await;
    request(&server, "postrider.exchange.events.q", "plain").await;

    transport.declare(&topology(&queues)).await.unwrap();
    let mut consumer = consume(&transport, "q").await;
    let mut bodies =
        [take(&mut consumer).await, take(&mut consumer).await, take(&mut consumer).await];
    bodies.sort();
    assert_eq!(bodies, ["delayed", "plain", "stored"]);
    let is_routed = async || verdict(&transport, event("q", "")).await.is_accepted();
    eventually_async(is_routed, |it| *it).await;
    // An operator who still got the advice could delete a stream that is in use.
    let obstacle = transport.health().obstacle.unwrap_or_default();
    assert!(!obstacle.contains("has lost its bindings"), "{obstacle}");
}

#[tokio::test]
async fn a_running_client_restores_the_bindings_that_a_backup_lacks() {
    let folder = tempfile::tempdir().unwrap();
    let [live, backup] = ["live", "backup"].map(|it| folder.path().join(it));
    let [on_live, on_backup] = [&live, &backup].map(|it| format!("store_dir: '{}'", it.display()));
    let (server, first) = start(&on_live, &[Queue::durable("q")]).await;
    first.close(5 * SECOND).await.unwrap();
    request(&server, "postrider.exchange.events.new", "plain").await;
    server.stop().await;
    assert!(Command::new("cp").arg("-R").args([live, backup]).status().unwrap().success());
    server.restart().await;
    let transport = Nats::connect(&server.url()).await.unwrap();
    let newer = Topology::new()
        .exchange(Exchange::topic("rest"))
        .exchange(Exchange::topic("inner").with_alternate("rest"))
        .bind(Binding::exchange("events", "inner", "new"))
        .bind(Binding::queue("rest", "q", "#"));
    transport.declare(&newer).await.unwrap();

    server.stop().await;
    eventually(|| transport.health(), |it| !it.is_ready()).await;
    server.configure(&on_backup);
    server.restart().await;
    assert_eq!(take(&mut consume(&transport, "q").await).await, "plain");
}

#[tokio::test]
async fn reports_that_the_delayed_messages_are_limited_or_deleted() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    limit_stream(&server, "postrider_delayed", 100).await;
    reports(&transport, "postrider_delayed has a limit").await;
    assert!(matches!(verdict(&transport, to("q", "").after(SECOND)).await, Verdict::Rejected(_)));
    request(&server, "$JS.API.STREAM.DELETE.postrider_delayed", "").await;
    eventually(|| transport.health(), |it| it.is_ready() && it.vanished == ["postrider_delayed"])
        .await;
    publish(&transport, to("q", "x").after(SECOND / 10)).await;
    assert_eq!(take(&mut consume(&transport, "q").await).await, "x");
}

#[tokio::test]
async fn a_delayed_message_waits_for_a_deleted_stream() {
    let queues = [Queue::durable("q")];
    let (server, transport) = start("", &queues).await;
    request(&server, "$JS.API.STREAM.DELETE.postrider_queue_q", "").await;
    publish(&transport, to("q", "x").after(SECOND / 10)).await;
    reports(&transport, "messages wait for the queue 'q'").await;
    transport.declare(&topology(&queues)).await.unwrap();
    assert_eq!(take(&mut consume(&transport, "q").await).await, "x");
}

#[tokio::test]
async fn a_limit_that_drops_messages_shows() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    let mut config = stream_config(&server, "postrider_queue_q").await;
    (config["max_msgs"], config["discard"]) = (2.into(), "old".into());
    request(&server, "$JS.API.STREAM.UPDATE.postrider_queue_q", config.to_string()).await;
    reports(&transport, "postrider_queue_q can drop unhandled messages").await;
}

#[tokio::test]
async fn a_paused_consumer_shows() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    change_consumer(&server, "PAUSE", r#"{"pause_until": "2200-01-01T00:00:00Z"}"#).await;
    publish(&transport, to("q", "x")).await;
    let _consumer = consume(&transport, "q").await;
    reports(&transport, "postrider_queue_q delivers nothing").await;
}

pub(crate) async fn change_consumer(server: &Server, verb: &str, body: &'static str) {
    let names = request(server, "$JS.API.CONSUMER.NAMES.postrider_queue_q", "").await;
    let name = names["consumers"][0].as_str().unwrap();
    request(server, &format!("$JS.API.CONSUMER.{verb}.postrider_queue_q.{name}"), body).await;
}
