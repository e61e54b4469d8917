//! Streams and consumers as tools such as Terraform, NACK and KEDA need them.

use postrider_core::{ErrorKind, Queue, Topology, Transport};
use postrider_testkit::{nats::Server, wait::eventually_async};
use postrider_transport_nats::{Nats, definitions};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::operators::change_consumer;
use crate::support::{
    SECOND, consume, create_stream, edit_stream, empties, event, is_refused, losses, next, publish,
    reports, request, start, take, to, topology,
};

fn streams(queues: &[Queue], url: &str) -> Vec<Value> {
    serde_json::from_str(&definitions(&topology(queues), url).unwrap()).unwrap()
}

#[tokio::test]
async fn uses_the_exported_streams_and_deletes_none() {
    let (server, queues) =
        (Server::start("").await, [Queue::durable("q").with_expires(SECOND / 10)]);
    for rest in ["a?replicas=1", "b?replicas=1&max_bytes=2MB"] {
        let url = format!("{}/{rest}&topology=provisioned", server.url());
        is_refused(&url, ErrorKind::NotFound, "topology export").await;
        for config in streams(&queues, &url) {
            create_stream(&server, &config).await;
        }
        let transport = Nats::connect(&url).await.unwrap();
        transport.declare(&topology(&queues)).await.unwrap();
        publish(&transport, event("q", "kept").after(SECOND / 10)).await;
        sleep(SECOND).await;
        for (other, kind) in [("q", ErrorKind::Mismatch), ("new", ErrorKind::NotFound)] {
            assert_eq!(
                transport.declare(&topology(&[Queue::durable(other)])).await.unwrap_err().kind(),
                kind
            );
        }
        let refusal =
            transport.remove(&Topology::new().queue(queues[0].clone())).await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::Unauthorized);
        assert_eq!(take(&mut consume(&transport, "q").await).await, "kept");
        assert_eq!(transport.health().obstacle, None);
    }
}

#[tokio::test]
async fn names_the_setting_that_a_stream_lacks() {
    let (server, transport) = start("", &[]).await;
    create_stream(
        &server,
        &json!({ "name": "postrider_queue_q", "subjects": ["postrider.queue.q"] }),
    )
    .await;
    let error = transport.declare(&topology(&[Queue::durable("q")])).await.unwrap_err();
    assert!(error.to_string().contains(r#"`retention: "workqueue"`"#), "{error}");
    edit_stream(&server, "postrider_topology", "max_age", json!(86_400_000_000_000_u64)).await;
    reports(&Nats::connect(&server.url()).await.unwrap(), "postrider_topology needs `max_age: 0`")
        .await;
}

#[tokio::test]
async fn work_goes_on_if_a_tool_replaces_the_metadata() {
    let queues = [Queue::durable("q")];
    let (server, first) = start("", &queues).await;
    let (mut consumer, mut events) = (consume(&first, "q").await, first.events());
    for config in streams(&queues, &server.url()) {
        edit_stream(
            &server,
            config["name"].as_str().unwrap(),
            "metadata",
            json!({ "team": "shop" }),
        )
        .await;
    }
    // The report shows that the first client has inspected all streams.
    edit_stream(&server, "postrider_queue_q", "max_msgs_per_subject", json!(9)).await;
    reports(&first, "can drop").await;
    let second = Nats::connect(&server.url()).await.unwrap();
    second.declare(&topology(&queues)).await.unwrap();
    publish(&second, event("q", "x").after(SECOND / 10)).await;
    assert_eq!(take(&mut consumer).await, "x");
    empties(&first, "q").await;
    change_consumer(&server, "DELETE", "").await;
    publish(&second, to("q", "y")).await;
    assert_eq!(take(&mut consumer).await, "y");
    assert_eq!(losses(&mut events), [""; 0]);
}

#[tokio::test]
async fn a_consumer_gets_a_stable_name_and_no_late_ack() {
    let queues = [Queue::durable("q").single_active_consumer()];
    let (server, plain) = start("", &queues).await;
    let stable = Nats::connect(&format!("{}?consumer_names=stable", server.url())).await.unwrap();
    let mut consumer = consume(&stable, "q").await;
    let name = async || {
        request(&server, "$JS.API.CONSUMER.NAMES.postrider_queue_q", "").await["consumers"][0]
            .clone()
    };
    change_consumer(&server, "DELETE", "").await;
    eventually_async(name, |it| it == "workers").await;
    publish(&plain, to("q", "old")).await;
    let mut old = next(&mut consumer).await;

    for by_operator in [true, false] {
        request(&server, "$JS.API.STREAM.DELETE.postrider_queue_q", "").await;
        if by_operator {
            create_stream(&server, &streams(&queues, "nats://a?replicas=1")[6]).await;
        }
        stable.declare(&topology(&queues)).await.unwrap();
        publish(&stable, to("q", "new")).await;
        consumer = consume(&plain, "q").await;
        let new = next(&mut consumer).await;
        old.ack();
        stable.queue_info("q").await.unwrap();
        new.release();
        old = next(&mut consumer).await;
        assert_eq!(name().await, "workers");
    }
    old.ack();
    empties(&plain, "q").await;
}
