//! `dev/campaigns/nats` has the faults of one server.

mod tag_disruptive {
    use futures_util::future::join_all;
    use postrider_core::{Queue, Transport};
    use postrider_testkit::{
        nats::{Cluster, Server},
        wait::eventually_async,
    };
    use postrider_transport_nats::Nats;
    use tokio::time::sleep;

    use crate::support::{SECOND, consume, publish, stream_config, take, to, topology};

    #[tokio::test]
    async fn work_goes_on_if_only_a_majority_starts_again() {
        let cluster = Cluster::start().await;
        let transport = Nats::connect(&cluster.url()).await.unwrap();
        transport.declare(&topology(&[Queue::durable("old")])).await.unwrap();
        let mut consumer = consume(&transport, "old").await;
        join_all(cluster.nodes.iter().map(Server::kill)).await;

        // The streams of a new namespace need all servers.
        let other = format!("{}/other", cluster.url());
        let connect = async || Nats::connect(&other).await.unwrap_err().to_string();
        tokio::join!(
            join_all(cluster.nodes[..2].iter().map(Server::restart)),
            eventually_async(connect, |error| error.contains("Start 3 servers"))
        );
        publish(&transport, to("old", "task")).await;
        assert_eq!(take(&mut consumer).await, "task");

        let new = topology(&[Queue::durable("new")]);
        let start_late = async {
            sleep(SECOND).await;
            cluster.nodes[2].restart().await;
        };
        tokio::join!(transport.declare(&new), start_late).0.unwrap();
        for stream in ["postrider_queue_new", "postrider_leases", "postrider_clients"] {
            let config = async || stream_config(&cluster.nodes[0], stream).await;
            eventually_async(config, |it| it["num_replicas"] == 3).await;
        }
        publish(&transport, to("old", "later")).await;
        assert_eq!(take(&mut consumer).await, "later");
    }
}
