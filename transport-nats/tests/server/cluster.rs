//! `dev/campaigns/nats` has the faults of one server.

mod tag_disruptive {
    use futures_util::future::join_all;
    use postrider_core::{Queue, Transport};
    use postrider_testkit::{
        nats::{Cluster, HELM_CHART, Server},
        wait::{eventually, eventually_async},
    };
    use postrider_transport_nats::Nats;
    use tokio::time::sleep;

    use crate::support::{
        SECOND, consume, create_stream, publish, reports, request, stream_config, take, to,
        topology, works,
    };

    /// An existing namespace can have such streams.
    async fn create_streams_in_memory(cluster: &Cluster) {
        // Waits until the cluster places streams.
        Nats::connect(&format!("{}/first", cluster.url()))
            .await
            .unwrap()
            .close(5 * SECOND)
            .await
            .unwrap();
        for name in ["clients", "leases"] {
            let config = stream_config(&cluster.nodes[0], &format!("postrider-first_{name}"))
                .await
                .to_string();
            let config =
                config.replace("postrider-first", "postrider").replace(r#""file""#, r#""memory""#);
            create_stream(&cluster.nodes[0], &config.parse().unwrap()).await;
        }
    }

    #[tokio::test]
    async fn replaces_streams_in_memory_if_the_servers_have_none() {
        let cluster = Cluster::start_with(HELM_CHART).await;
        create_streams_in_memory(&cluster).await;
        let _transport = works(&format!("{}?wait_for_broker=60", cluster.url())).await;
        for stream in ["postrider_clients", "postrider_leases"] {
            assert_eq!(stream_config(&cluster.nodes[0], stream).await["storage"], "file");
        }
    }

    #[tokio::test]
    async fn uses_the_servers_that_the_cluster_announces() {
        let cluster = Cluster::start().await;
        let transport = works(&format!("{}?servers=announced", cluster.nodes[0].url())).await;
        cluster.wait_for_replicas().await;
        cluster.nodes[0].kill().await;
        eventually(|| transport.health(), |it| !it.is_ready()).await;
        eventually(|| transport.health(), |it| it.is_ready()).await;
    }

    #[tokio::test]
    async fn work_goes_on_if_only_a_majority_starts_again() {
        let cluster = Cluster::start().await;
        create_streams_in_memory(&cluster).await;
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
    async fn reports_a_stream_with_too_few_replicas_or_no_leader() {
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

        reports(&transport, "postrider_returns has fewer than 3 replicas").await;
        cluster.nodes[leader].kill().await;
        reports(&transport, "postrider_returns has no leader").await;
        cluster.nodes[leader].restart().await;
        eventually(
            || transport.health().obstacle.unwrap_or_default(),
            |it| !it.contains("no leader"),
        )
        .await;
    }
}
