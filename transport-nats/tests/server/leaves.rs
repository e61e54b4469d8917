use postrider_core::{ErrorKind, Queue, Transport};
use postrider_testkit::{nats::Server, wait::eventually};

use crate::support::{
    SECOND, consume, empties, is_refused, next, publish, reports, take, to, topology, works,
};

const HUB: &str = "jetstream { domain: hub }";

#[tokio::test]
async fn a_leaf_uses_the_jetstream_of_its_hub_and_creates_no_second_one() {
    for (config, cause) in
        [("jetstream { domain: leaf }", "would run twice"), ("jetstream: false", "hub's `domain`")]
    {
        let ([hub, leaf], _proxy) = Server::start_hub_and_leaf([HUB, config]).await;
        let central = works(&hub.url()).await;
        is_refused(&leaf.url(), ErrorKind::Unsupported, cause).await;
        is_refused(
            &format!("{}?domain=other", leaf.url()),
            ErrorKind::Unavailable,
            "domain 'other'",
        )
        .await;

        let remote = postrider_transport_nats::Nats::connect(&format!("{}?domain=hub", leaf.url()))
            .await
            .unwrap();
        remote.declare(&topology(&[Queue::durable("far")])).await.unwrap();
        publish(&central, to("far", "task")).await;
        let mut consumer = consume(&remote, "far").await;
        next(&mut consumer).await.retry(SECOND / 10);
        assert_eq!(take(&mut consumer).await, "task");
        empties(&central, "far").await;
        assert_eq!(remote.health().obstacle, None);
    }
}

#[tokio::test]
async fn streams_that_both_sites_have_created_show() {
    let ([hub, leaf], proxy) = Server::start_hub_and_leaf(["", ""]).await;
    proxy.refuse();
    proxy.cut();
    eventually(|| proxy.connections(), |it| *it == 0).await;
    let both = [works(&hub.url()).await, works(&leaf.url()).await];
    proxy.heal();
    for transport in &both {
        reports(transport, "tasks run twice").await;
    }
}
