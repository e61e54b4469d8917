//! The rules for connections that all transports share, as far as they need the options or the limits of NATS.

use postrider_core::{Consumer, ConsumerOptions, Queue, Result, Transport};
use postrider_testkit::{nats::Server, wait::eventually};
use postrider_transport_nats::{Nats, Options};
use tokio::time::timeout;

use crate::support::{SECOND, account, request, start, stream_config, topology};

#[tokio::test]
async fn waits_for_the_server_as_the_url_says() {
    let server = Server::start("").await;
    server.kill().await;
    let url = format!("{}?wait_for_broker=600", server.url());
    let mut connecting = Box::pin(Nats::connect(&url));
    assert!(timeout(SECOND / 2, &mut connecting).await.is_err());
    server.restart().await;
    connecting.await.unwrap();
}

#[tokio::test]
async fn a_dead_server_does_not_hide_that_the_other_one_refuses_the_client() {
    let (server, dead) = (Server::start("").await, Server::start("").await);
    dead.kill().await;
    let url = format!("{},{}?refusal_timeout=1", server.url(), dead.url());
    let transport = Nats::connect(&url).await.unwrap();
    server.kill().await;
    let health = eventually(|| transport.health(), |it| it.connect_error.is_some()).await;
    assert!(!health.is_refused, "{health:?}");
    server.configure("authorization { token: other }");
    server.restart().await;
    let health = eventually(|| transport.health(), |it| it.is_refused).await;
    assert!(health.connect_error.unwrap().contains("credentials"));
}

#[tokio::test]
async fn a_start_names_the_limit_on_connections() {
    for config in
        ["max_connections: 1".to_owned(), account("jetstream: enabled, limits { max_conn: 1 }")]
    {
        let server = Server::start(&config).await;
        let _first = Nats::connect(&format!("{}?wait_for_broker=60", server.url())).await.unwrap();
        let error = Nats::connect(&server.url()).await.unwrap_err();
        let text = error.to_string().to_lowercase();
        assert!(text.contains("connections exceeded") && !text.contains("running"), "{error}");
        assert!(error.is_retryable(), "{error}");
    }
}

#[tokio::test]
async fn a_start_names_the_limit_on_streams_or_subscriptions() {
    let start_consumers = async |url: &str| -> Result<Vec<Consumer>> {
        let options = Options::default().with_operation_timeout(3 * SECOND);
        let transport = Nats::connect_with(url, options).await?;
        transport.declare(&topology(&[Queue::durable("q")])).await?;
        let mut consumers = Vec::new();
        for _ in 0..10 {
            consumers.push(transport.consumer("q", ConsumerOptions::default()).await?);
        }
        Ok(consumers)
    };
    // The lower limits fail while connecting, the higher ones later.
    for (config, limit) in [
        (account("jetstream { max_streams: 2 }"), "maximum number of streams"),
        (account("jetstream { max_streams: 6 }"), "maximum number of streams"),
        ("max_subscriptions: 2".to_owned(), "maximum subscriptions"),
        ("max_subscriptions: 10".to_owned(), "maximum subscriptions"),
    ] {
        let server = Server::start(&config).await;
        let error = start_consumers(&server.url()).await.unwrap_err();
        assert!(error.to_string().contains(limit), "{config}: {error}");
    }
}

#[tokio::test]
async fn a_start_names_the_limit_on_consumers() {
    let config = account("jetstream { max_consumers: 1 }");
    let (server, transport) = start(&config, &[Queue::durable("q")]).await;
    let stream = stream_config(&server, "postrider_queue_q").await;
    let id = stream["metadata"]["postrider.id"].as_str().unwrap();
    request(&server, &format!("$JS.API.CONSUMER.DELETE.postrider_queue_q.workers-{id}"), "").await;
    let other = r#"{ "stream_name": "postrider_queue_q", "config": { "durable_name": "other", "ack_policy": "explicit" } }"#;
    request(&server, "$JS.API.CONSUMER.CREATE.postrider_queue_q.other", other).await;
    let error = transport.consumer("q", ConsumerOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("maximum consumers"), "{error}");
}
