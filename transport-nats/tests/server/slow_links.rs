use futures_util::{StreamExt, future::join_all};
use postrider_core::{ConsumerOptions, Queue, Transport};
use postrider_testkit::{
    nats::Server,
    proxy::{Direction, FaultProxy},
};
use tokio::time::sleep;

use crate::support::{
    SECOND, consume, empties, losses, next, publish, start, take, through_proxy, to, topology,
    works,
};

#[tokio::test]
async fn a_message_can_take_longer_than_the_lease_in_each_direction() {
    let (server, near) =
        start("", &[Queue::durable("down"), Queue::durable("up"), Queue::durable("held")]).await;
    let (proxy, far) = through_proxy(&server, "").await;
    publish(&near, to("held", "")).await;
    let (held, mut events) = (next(&mut consume(&far, "held").await).await, far.events());
    let mut down = consume(&far, "down").await;
    proxy.throttle(40_000);
    let receiving = async {
        publish(&near, to("down", vec![0; 440_000])).await;
        sleep(SECOND).await;
        held.ack();
        take(&mut down).await;
    };
    tokio::join!(publish(&far, to("up", vec![0; 440_000])), receiving);
    proxy.heal();
    publish(&near, to("down", "next")).await;
    assert_eq!(take(&mut down).await, "next");
    empties(&near, "held").await;
    assert!(proxy.bytes(Direction::ToClient) < 800_000, "the message was delivered again");
    assert_eq!(losses(&mut events), [""; 0]);
}

mod tag_disruptive {
    use super::*;

    #[tokio::test]
    async fn large_tasks_run_once_beside_a_burst_of_replies() {
        let (server, near) = start("", &[Queue::durable("q")]).await;
        let (proxy, far) = through_proxy(&server, "").await;
        let mut events = far.events();
        far.declare(&topology(&[Queue::exclusive("replies")])).await.unwrap();
        proxy.throttle(1_000_000);
        for (queue, count) in [("q", 40), ("replies", 14)] {
            join_all((0..count).map(|it| publish(&near, to(queue, vec![it; 500_000])))).await;
        }
        let consumer =
            far.consumer("q", ConsumerOptions::default().with_prefetch(64)).await.unwrap();
        let working =
            consumer.take(40).map(Result::unwrap).for_each_concurrent(None, async |task| {
                assert_eq!(task.info().attempt, 1);
                sleep(5 * SECOND).await;
                task.ack();
            });
        working.await;
        empties(&near, "q").await;
        assert_eq!(losses(&mut events), [""; 0]);
    }

    #[tokio::test]
    async fn connects_to_distant_servers() {
        let server = Server::start("").await;
        let proxy = FaultProxy::start(server.address()).await.unwrap();
        proxy.delay(SECOND / 6);
        works(&format!("nats://{0},{0},{0}", proxy.address())).await;
    }
}
