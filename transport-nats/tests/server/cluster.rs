//! `dev/campaigns/nats` has the faults of one server.

mod tag_disruptive {
    use futures_util::future::join_all;
    use postrider_core::{Queue, Transport};
    use postrider_testkit::{
        nats::{Cluster, Server},
        wait::{eventually, eventually_async},
    };
    use postrider_transport_nats::Nats;
    use tokio::time::sleep;

    use crate::support::{
        SECOND, consume, publish, reports, request, stream_config, take, to, topology,
    };

    #[tokio::test]
    async fn work_goes_on_if_only_a_majority_starts_again() {
        let cluster = Cluster::start().await;
        let transport = Nats::connect(&cluster.url()).await.unwrap();
        transport.declare(&topology(&[Queue::durable("old")])).await.unwrap();
        let mut consumer = consume(&transport, "old").await;
        cluster.wait_for_replicas().await;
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

    #[tokio::test]
    async fn reports_a_shared_stream_without_a_leader() {
        let cluster = Cluster::start().await;
        let transport = Nats::connect(&cluster.url()).await.unwrap();
        cluster.wait_for_replicas().await;
        // With two replicas, it is the only stream that needs the killed server.
        let (node, stream) = (&cluster.nodes[0], "postrider_returns");
        let mut config = stream_config(node, stream).await;
        config["num_replicas"] = 2.into();
        request(node, &format!("$JS.API.STREAM.UPDATE.{stream}"), config.to_string()).await;
        let info = format!("$JS.API.STREAM.INFO.{stream}");
        let group = eventually_async(
            async || request(node, &info, "").await["cluster"].take(),
            |it| it["leader"].is_string() && it["replicas"][1].is_null(),
        )
        .await;
        let leader = (0..3).find(|it| group["leader"] == format!("n{it}")).unwrap();

        cluster.nodes[leader].kill().await;
        reports(&transport, "postrider_returns has no leader").await;
        cluster.nodes[leader].restart().await;
        eventually(|| transport.health().obstacle, Option::is_none).await;
    }
}
