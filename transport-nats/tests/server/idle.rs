mod tag_disruptive {
    use postrider_core::{ConsumerOptions, Queue, Transport};
    use postrider_testkit::{nats::Server, proxy::Direction};
    use tokio::time::sleep;

    use crate::support::{SECOND, consume, publish, take, through_proxy, to, topology};

    #[tokio::test]
    async fn a_worker_receives_little_whatever_is_delayed() {
        let server = Server::start("").await;
        let (proxy, worker) = through_proxy(&server, "").await;
        worker.declare(&topology(&[Queue::durable("q"), Queue::durable("dead")])).await.unwrap();
        let mut consumer = consume(&worker, "q").await;
        for _ in 0..2_000 {
            publish(&worker, to("q", vec![0; 1_000]).after(3_600 * SECOND)).await;
        }
        sleep(35 * SECOND).await;
        let (before, began) = (proxy.bytes(Direction::ToClient), worker.env().now());
        // A service reads a queue and makes these lookups.
        drop(
            worker.consumer("dead", ConsumerOptions::default().with_prefetch(1_000)).await.unwrap(),
        );
        for second in 0..30 {
            assert!(worker.has_exchange("events").await.unwrap());
            if let Some(queue) = ["q", "dead"].get(second % 4) {
                assert_eq!(worker.queue_info(queue).await.unwrap().unwrap().ready, 0);
            }
            sleep(SECOND).await;
        }
        let daily = (proxy.bytes(Direction::ToClient) - before) * 86_400
            / (worker.env().now() - began).as_secs();
        assert!(daily < 100 << 20, "{} MiB a day", daily >> 20);

        publish(&worker, to("dead", "")).await;
        assert_eq!(worker.queue_info("dead").await.unwrap().unwrap().ready, 1);
        publish(&worker, to("q", "now")).await;
        assert_eq!(take(&mut consumer).await, "now");
    }
}
