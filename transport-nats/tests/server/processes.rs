use chrono::TimeDelta;
use postrider_core::{Env, Queue, Transport};
use postrider_testkit::{
    proxy::{Direction, FaultProxy},
    wait::assert_at_most,
};
use postrider_transport_nats::{Nats, Options};

use crate::support::{SECOND, consume, next, publish, start, take, to};

#[tokio::test]
async fn the_messages_of_a_silent_worker_return_in_time_and_in_order() {
    let (server, transport) =
        start("", &[Queue::durable("tasks"), Queue::durable("ordered").single_active_consumer()])
            .await;
    publish(&transport, to("tasks", "held")).await;
    for number in 0..30 {
        publish(&transport, to("ordered", vec![number])).await;
    }
    let proxy = FaultProxy::start(server.address()).await.unwrap();
    let worker = Nats::connect(&format!("nats://{}", proxy.address())).await.unwrap();
    let (mut its_tasks, mut its_events) =
        (consume(&worker, "tasks").await, consume(&worker, "ordered").await);
    let _held = [next(&mut its_tasks).await, next(&mut its_events).await];
    let (mut tasks, mut events) =
        (consume(&transport, "tasks").await, consume(&transport, "ordered").await);
    proxy.stall(Direction::ToServer);
    let began = transport.env().now();
    for number in 0..30 {
        assert_eq!(take(&mut events).await[0], number);
        assert!(!worker.health().is_ready(), "two consumers are active");
    }
    assert_eq!(next(&mut tasks).await.info().failures, 1);
    assert_at_most(transport.env().now() - began, 10 * SECOND);
}

#[tokio::test]
async fn a_handler_that_blocks_the_runtime_keeps_its_message() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    publish(&transport, to("q", "slow")).await;
    let slow = next(&mut consume(&transport, "q").await).await;
    let mut other = consume(&Nats::connect(&server.url()).await.unwrap(), "q").await;
    std::thread::sleep(10 * SECOND);
    slow.ack();
    publish(&transport, to("q", "next")).await;
    assert_eq!(take(&mut other).await, "next");
}

#[tokio::test]
async fn delays_and_expiry_follow_the_clock_of_the_server() {
    let (server, _transport) =
        start("", &[Queue::durable("q").with_message_ttl(600 * SECOND)]).await;
    for hours in [-10, 10] {
        let env = Env::system()
            .with_clock(move || Some(Env::system().timestamp() + TimeDelta::hours(hours)));
        let wrong = Nats::connect_with(&server.url(), Options::default().with_env(env.clone()))
            .await
            .unwrap();
        let began = env.now();
        publish(&wrong, to("q", "x").after(SECOND)).await;
        assert_eq!(take(&mut consume(&wrong, "q").await).await, "x");
        assert!(env.now() - began >= SECOND);
        wrong.close(5 * SECOND).await.unwrap();
    }
}

#[tokio::test]
async fn a_message_that_falls_due_during_an_outage_arrives() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    publish(&transport, to("q", "x").after(SECOND)).await;
    server.kill().await;
    tokio::time::sleep(2 * SECOND).await;
    server.restart().await;
    assert_eq!(take(&mut consume(&transport, "q").await).await, "x");
}
