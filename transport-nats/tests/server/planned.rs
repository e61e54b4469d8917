//! Restarts that a server announces, and credentials that expire.

use std::fs;

use futures_util::future::join_all;
use postrider_core::{Delivery, PublisherOptions, Queue, Transport};
use postrider_testkit::{
    nats::{Cluster, HELM_CHART, Server},
    wait::eventually,
};
use postrider_transport_nats::Nats;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    jwt::Operator,
    support::{
        SECOND, consume, empties, losses, next, publish, reports, start, take, to, topology,
    },
};

/// Passes numbers through each kind of queue during `event`, while one task keeps running. Each must arrive once.
async fn notices_nothing(url: &str, event: impl Future<Output = ()>) {
    let transport = Nats::connect(url).await.unwrap();
    let queues = [
        Queue::durable("long"),
        Queue::durable("tasks"),
        Queue::durable("ordered").single_active_consumer(),
        Queue::exclusive("replies"),
    ];
    transport.declare(&topology(&queues)).await.unwrap();
    publish(&transport, to("long", "")).await;
    let (long, ended) =
        (next(&mut consume(&transport, "long").await).await, CancellationToken::new());
    let pass = async |queue| {
        let mut events = transport.events();
        let (mut consumer, mut received, mut sent) =
            (consume(&transport, queue).await, Vec::<u32>::new(), 0);
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let sending = async {
            while !ended.is_cancelled() {
                publisher
                    .send(to(queue, sent.to_string()))
                    .await
                    .unwrap()
                    .await
                    .into_result()
                    .unwrap();
                sent += 1;
                sleep(SECOND / 200).await;
            }
            empties(&transport, queue).await;
        };
        let receiving = async {
            loop {
                received.push(serde_json::from_slice(&take(&mut consumer).await).unwrap());
            }
        };
        tokio::select! {
            () = sending => {}
            () = receiving => {}
        }
        if queue == "tasks" {
            received.sort_unstable();
        }
        let wrong = (0..).zip(&received).find(|(expected, it)| expected != *it);
        assert_eq!((wrong, received.len(), losses(&mut events)), (None, sent, vec![]), "{queue}");
    };
    let ending = async {
        event.await;
        ended.cancel();
    };
    tokio::join!(join_all(["tasks", "ordered", "replies"].map(pass)), ending);
    long.ack();
    empties(&transport, "long").await;
}

/// The connection ends during `outage`. One task ends before it is back, one later, and one fails.
async fn repeats_nothing(
    transport: &Nats,
    url: &str,
    outage: impl Future<Output = ()>,
    repair: impl Future<Output = ()>,
) {
    let (mut consumer, mut held) = (consume(transport, "q").await, Vec::new());
    publish(transport, to("q", "done")).await;
    take(&mut consumer).await;
    for body in ["early", "late", "failed"] {
        publish(transport, to("q", body)).await;
        held.push(next(&mut consumer).await);
    }
    drop(consumer);
    transport.flush_pending(5 * SECOND).unwrap().await.unwrap();
    let other = Nats::connect(url).await.unwrap();
    let (mut rival, [early, late, failed]) =
        (consume(&other, "q").await, <[Delivery; 3]>::try_from(held).unwrap());
    outage.await;
    eventually(|| transport.health(), |it| !it.is_ready()).await;
    early.ack();
    repair.await;
    publish(transport, to("q", "new")).await;
    assert_eq!(take(&mut rival).await, "new");
    late.ack();
    failed.retry(SECOND / 10);
    assert_eq!(take(&mut rival).await, "failed");
    empties(transport, "q").await;
}

#[tokio::test]
async fn renewed_credentials_interrupt_nothing() {
    let (operator, file) = (Operator::new(), tempfile::NamedTempFile::new().unwrap());
    let server = Server::start(&operator.config).await;
    fs::write(&file, operator.credentials(10)).unwrap();
    let renewing = async {
        for seconds in [10, 10, 10, 10, 600] {
            fs::write(&file, operator.credentials(seconds)).unwrap();
            sleep(2 * SECOND).await;
        }
    };
    notices_nothing(&format!("{}?creds={}", server.url(), file.path().display()), renewing).await;
}

#[tokio::test]
async fn credentials_that_are_renewed_too_late_show_and_repeat_nothing() {
    let (operator, file) = (Operator::new(), tempfile::NamedTempFile::new().unwrap());
    let server = Server::start(&operator.config).await;
    let renew = async |seconds| fs::write(&file, operator.credentials(seconds)).unwrap();
    renew(600).await;
    let url = format!("{}?creds={}", server.url(), file.path().display());
    let transport = Nats::connect(&url).await.unwrap();
    transport.declare(&topology(&[Queue::durable("q")])).await.unwrap();
    let expiring = async {
        renew(7).await;
        reports(&transport, "the credentials expire at").await;
    };
    repeats_nothing(&transport, &url, expiring, renew(600)).await;
}

#[tokio::test]
async fn the_graceful_restart_of_a_single_server_repeats_nothing() {
    let (server, transport) = start(HELM_CHART, &[Queue::durable("q")]).await;
    repeats_nothing(&transport, &server.url(), server.stop_gracefully(), server.restart()).await;
}

mod tag_disruptive {
    use super::*;

    #[tokio::test]
    async fn a_rolling_restart_interrupts_nothing() {
        let cluster = Cluster::start_with(HELM_CHART).await;
        // A starved server fails to hand over its leads, and the lease must then outlast an election.
        notices_nothing(&format!("{}?heartbeat=10", cluster.url()), cluster.restart_gracefully())
            .await;
    }
}
