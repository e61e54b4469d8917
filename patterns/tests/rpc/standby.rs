//! Calls, commands, streams and sagas while the node of a queue is down.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{
    Address, ConsumerOptions, Env, Message, Overflow, Queue, QueueKind, Topology, Transport,
};
use postrider_patterns::{
    CallOptions, CommandBus, HandlerError, Incoming, Outgoing, QueryBus, RpcError, RpcServer,
    Service, Store, StreamReceiver, StreamSender,
    config::ConfigPublisher,
    rpc::Gather,
    saga::{Saga, Sagas},
    store::InMemoryStore,
};
use serde_json::json;
use tokio::time::sleep;

use super::cluster::{Cluster, Outage};
use crate::{
    rpc::{Double, client, double, slow_server, start_server},
    support::{SECOND, World, publish, ready, remove_queue, tests},
};

tests! {
    any_broker:
        servers_of_either_setting_share_a_quorum_or_classic_queue;
    in_memory:
        calls_continue_on_the_standby_queue_and_return,
        commands_and_queries_continue_on_the_standby_queue,
        gather_counts_the_servers_of_the_standby_queue,
        a_server_and_a_client_start_during_the_outage,
        a_new_server_retries_the_standby_queue,
        new_servers_declare_their_queue_after_slow_lookups,
        no_standby_queue_is_opened_on_a_provisioned_topology,
        waiting_calls_fail_soon_or_are_repeated,
        a_rejection_by_a_dead_node_is_not_throttling,
        a_late_rejection_of_a_command_is_not_throttling,
        a_full_queue_still_throttles,
        a_slow_lookup_delays_a_call_by_one_second,
        messages_in_the_queue_outlast_the_outage,
        the_queue_of_a_removed_node_is_declared_again,
        a_service_on_its_standby_queue_is_ready,
        streams_are_offered_to_the_standby_queue,
        offers_from_a_frozen_node_do_not_hold_up_others,
        replies_to_a_frozen_node_do_not_occupy_the_server,
        a_lock_on_a_frozen_node_delays_a_setting_by_one_rejection,
        a_lock_whose_declaration_failed_is_not_left_behind,
        a_saga_waits_for_servers_whose_node_restarts;
}

const OUTAGES: [Outage; 3] = [Outage::Stopped, Outage::Killed, Outage::Frozen];
const STANDBY: &str = "rpc_math.postrider-standby";

fn doubling(server: RpcServer) -> RpcServer {
    server.method(|request: Double, _| async move { Ok(request.number * 2) })
}

fn idempotent() -> CallOptions {
    CallOptions::default().idempotent(true)
}

async fn consumers(transport: &dyn Transport, queue: &str) -> Option<u32> {
    transport.queue_info(queue).await.unwrap().map(|info| info.consumers)
}

async fn servers_of_either_setting_share_a_quorum_or_classic_queue(world: &World) {
    let transport = world.transport().await;
    for (service, kind) in [("a", QueueKind::Classic), ("b", QueueKind::Quorum)] {
        let classic = doubling(RpcServer::new(service));
        let quorum = doubling(RpcServer::new(service)).quorum_queue();
        let receiver = || StreamReceiver::new(service).on(|_, _| async { Ok(()) });
        let (mut servers, mut receivers) =
            ([classic, quorum], [receiver(), receiver().quorum_queue()]);
        if kind == QueueKind::Quorum {
            servers.reverse();
            receivers.reverse();
        }
        let mut running = Vec::new();
        for (server, receiver) in servers.into_iter().zip(receivers) {
            running.push(server.start(&transport).await.unwrap());
            running.push(receiver.start(&transport).await.unwrap());
        }
        assert_eq!(client(&transport).await.call(service, &double(2)).await.unwrap(), 4);
        let mut offers =
            Queue::classic(world.naming().stream_queue(service)).with_expires(60 * SECOND);
        offers.kind = kind;
        let mut requests =
            offers.clone().with_max_length(10_000).with_overflow(Overflow::RejectPublish);
        requests.name = world.naming().rpc_queue(service).into();
        let plan = transport.plan(&Topology::new().queue(offers).queue(requests)).await.unwrap();
        assert!(plan.is_up_to_date(), "{plan}");
    }
}

async fn calls_continue_on_the_standby_queue_and_return(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let servers = [start_server(&transport).await, start_server(&transport).await];
    let client = client(&transport).await;
    for outage in OUTAGES {
        client.call("math", &double(1)).await.unwrap();
        let start = Env::system().now();
        cluster.fail("rpc_math", outage);
        assert_eq!(client.call_with("math", &double(2), idempotent()).await.unwrap(), 4);
        assert!(start.elapsed() < 3 * SECOND, "{outage:?}: {:?}", start.elapsed());
        // No call fails or waits for a check, during the outage or after it.
        for number in 0..600 {
            if number == 200 {
                cluster.restore();
            }
            let start = Env::system().now();
            assert_eq!(client.call("math", &double(number)).await.unwrap(), 2 * number);
            assert_eq!(start.elapsed(), Duration::ZERO);
            sleep(SECOND / 10).await;
        }
        assert_eq!(consumers(&*transport, "rpc_math").await, Some(2));
        assert_eq!(consumers(&*transport, STANDBY).await, Some(0));
    }
    assert!(servers.iter().all(|server| server.is_running()));
    sleep(61 * SECOND).await;
    assert_eq!(consumers(&*transport, STANDBY).await, None);
}

async fn gather_counts_the_servers_of_the_standby_queue(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let _servers = [start_server(&transport).await, start_server(&transport).await];
    let client = client(&transport).await;
    let gather = async |limit| {
        let start = Env::system().now();
        let gathered = client.gather("math", &double(2), Gather::all()).await.unwrap();
        assert_eq!((gathered.answers.len(), gathered.reached), (2, true));
        assert!(start.elapsed() <= limit, "{:?}", start.elapsed());
    };
    for outage in OUTAGES {
        gather(Duration::ZERO).await;
        cluster.fail("rpc_math", outage);
        gather(5 * SECOND).await;
        gather(Duration::ZERO).await;
        cluster.restore();
        gather(Duration::ZERO).await;
        sleep(60 * SECOND).await;
    }
}

async fn commands_and_queries_continue_on_the_standby_queue(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let _commands = doubling(RpcServer::commands("math")).start(&transport).await.unwrap();
    let _queries = doubling(RpcServer::queries("math")).start(&transport).await.unwrap();
    let commands = CommandBus::new(&transport).await.unwrap();
    let queries = QueryBus::new(&transport).await.unwrap();
    for outage in OUTAGES {
        commands.send("a", &double(1)).await.unwrap();
        queries.ask(&double(1)).await.unwrap();
        cluster.fail("command_double", outage);
        cluster.fail("queries_math", outage);
        let (request, start) = (double(2), Env::system().now());
        let (command, query) = tokio::join!(commands.send("a", &request), queries.ask(&request));
        assert!(matches!(command, Err(RpcError::Unavailable { sent: true, .. })), "{command:?}");
        assert_eq!(query.unwrap(), 4);
        assert!(start.elapsed() < 3 * SECOND, "{outage:?}: {:?}", start.elapsed());
        let late = CommandBus::new(&transport).await.unwrap();
        assert_eq!(late.send("a", &request).await.unwrap(), 4);
        for number in 0..60 {
            if number == 20 {
                cluster.restore();
            }
            assert_eq!(commands.send("a", &double(number)).await.unwrap(), 2 * number);
            sleep(SECOND).await;
        }
        assert_eq!(consumers(&*transport, "command_double.postrider-standby").await, Some(0));
    }
}

async fn a_server_and_a_client_start_during_the_outage(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    for outage in OUTAGES {
        start_server(&transport).await.stop(SECOND).await;
        cluster.fail("rpc_math", outage);
        let start = Env::system().now();
        let (server, client) = (start_server(&transport).await, client(&transport).await);
        assert_eq!(client.call("math", &double(2)).await.unwrap(), 4);
        assert!(start.elapsed() < 4 * SECOND);
        cluster.restore();
        sleep(2 * SECOND).await;
        assert_eq!(consumers(&*transport, "rpc_math").await, Some(1));
        server.stop(SECOND).await;
        assert_eq!(consumers(&*transport, STANDBY).await, Some(0));
    }
}

async fn a_new_server_retries_the_standby_queue(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    start_server(&transport).await.stop(SECOND).await;
    cluster.fail("rpc_math", Outage::Stopped);
    cluster.fail_declaration(STANDBY);
    let _server = start_server(&transport).await;
    assert_eq!(client(&transport).await.call("math", &double(2)).await.unwrap(), 4);
}

async fn new_servers_declare_their_queue_after_slow_lookups(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let servers =
        [("rpc_math", RpcServer::new("math")), ("command_double", RpcServer::commands("math"))];
    for (queue, server) in servers {
        cluster.fail(queue, Outage::Slow);
        let recovery = async {
            sleep(SECOND * 3 / 2).await;
            cluster.restore();
        };
        let (server, ()) = tokio::join!(doubling(server).start(&transport), recovery);
        let _server = server.unwrap();
        assert_eq!(consumers(&*transport, queue).await, Some(1));
    }
}

async fn no_standby_queue_is_opened_on_a_provisioned_topology(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    start_server(&transport).await.stop(SECOND).await;
    let _server = start_server(&cluster.provisioned()).await;
    cluster.fail("rpc_math", Outage::Stopped);
    sleep(10 * SECOND).await;
    assert_eq!(consumers(&*transport, STANDBY).await, None);
}

async fn waiting_calls_fail_soon_or_are_repeated(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let _server = slow_server().concurrency(1).prefetch(1).start(&transport).await.unwrap();
    let (client, request, start) = (client(&transport).await, double(2), Env::system().now());
    let after = async |millis, options| {
        sleep(Duration::from_millis(millis)).await;
        client.call_with("math", &request, options).await
    };
    let (running, waiting, repeated, ()) = tokio::join!(
        after(0, CallOptions::default()),
        after(10, CallOptions::default()),
        after(20, idempotent()),
        async {
            sleep(SECOND / 10).await;
            cluster.fail("rpc_math", Outage::Killed);
        }
    );
    assert!(matches!(waiting, Err(RpcError::Unavailable { sent: true, .. })), "{waiting:?}");
    assert_eq!((running.unwrap(), repeated.unwrap()), (4, 4));
    assert!(start.elapsed() < 5 * SECOND, "{:?}", start.elapsed());
}

async fn a_rejection_by_a_dead_node_is_not_throttling(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    // This server opens no standby queue.
    let _server = start_server(&world.transport().await).await;
    let client = client(&transport).await;
    client.call("math", &double(1)).await.unwrap();
    cluster.fail("rpc_math", Outage::Killed);
    let error = client.call("math", &double(1)).await.unwrap_err();
    assert!(matches!(error, RpcError::Unavailable { sent: true, .. }), "{error}");
    assert!(error.to_string().contains("node of its queue is down"), "{error}");
    let request = double(2);
    let (reply, ()) = tokio::join!(client.call_with("math", &request, idempotent()), async {
        sleep(20 * SECOND).await;
        cluster.restore();
    });
    assert_eq!(reply.unwrap(), 4);
}

async fn a_late_rejection_of_a_command_is_not_throttling(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let server = doubling(RpcServer::commands("math")).start(&transport).await.unwrap();
    server.stop(SECOND).await;
    let commands = CommandBus::new(&transport).await.unwrap();
    cluster.fail("command_double", Outage::Frozen);
    let send = async |number: u32| {
        sleep(number * SECOND).await;
        commands.send("a", &double(1)).await.unwrap_err()
    };
    for error in join_all((0..10).map(send)).await {
        assert!(matches!(error, RpcError::Unavailable { sent: true, .. }), "{error}");
    }
}

async fn a_full_queue_still_throttles(world: &World) {
    let (_cluster, transport) = Cluster::start(world).await;
    let full = |server: RpcServer| {
        server.concurrency(1).prefetch(1).max_waiting(1).method(|_: Double, _| pending())
    };
    let _calls = full(RpcServer::new("math")).start(&transport).await.unwrap();
    let _commands = full(RpcServer::commands("math")).start(&transport).await.unwrap();
    let (client, commands) = (client(&transport).await, CommandBus::new(&transport).await.unwrap());
    for _ in 0..2 {
        let (client, commands, request) = (client.clone(), commands.clone(), double(1));
        tokio::spawn(async move {
            tokio::join!(client.call("math", &request), commands.send("a", &request))
        });
        sleep(SECOND).await;
    }
    let start = Env::system().now();
    let error = client.call("math", &double(1)).await.unwrap_err();
    assert!(matches!(error, RpcError::Throttled { .. }), "{error}");
    assert_eq!(start.elapsed(), Duration::ZERO);
    let (new, request) = (CommandBus::new(&transport).await.unwrap(), double(1));
    for bus in [&commands, &commands, &new] {
        for sent in join_all((0..100).map(|_| bus.send("a", &request))).await {
            assert!(matches!(sent, Err(RpcError::Throttled { .. })), "{sent:?}");
        }
    }
    assert!(start.elapsed() <= SECOND / 5, "{:?}", start.elapsed());
}

async fn a_slow_lookup_delays_a_call_by_one_second(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let _server = slow_server().concurrency(1).start(&transport).await.unwrap();
    cluster.fail("rpc_math", Outage::Slow);
    let (client, request, start) = (client(&transport).await, double(2), Env::system().now());
    for reply in join_all((0..10).map(|_| client.call("math", &request))).await {
        assert_eq!(reply.unwrap(), 4);
    }
    assert_eq!(start.elapsed(), 11 * SECOND);
    assert_eq!(consumers(&*transport, STANDBY).await, None);
}

fn request(number: u64) -> Message {
    let body = json!({"method": "double", "params": {"number": number}});
    Message::new(body.to_string()).with_content_type("application/json")
}

async fn messages_in_the_queue_outlast_the_outage(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let (server, inner) = (start_server(&transport).await, world.transport().await);
    cluster.fail("rpc_math", Outage::Killed);
    sleep(2 * SECOND).await;
    publish(&*inner, Address::queue("rpc_math"), request(1)).await;
    sleep(30 * SECOND).await;
    assert_eq!((ready(&*inner, "rpc_math").await, server.stats().acked), (1, 0));
    cluster.restore();
    sleep(2 * SECOND).await;
    assert_eq!(server.stats().acked, 1);
}

async fn the_queue_of_a_removed_node_is_declared_again(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let server = doubling(RpcServer::commands("math")).start(&transport).await.unwrap();
    cluster.fail("command_double", Outage::Stopped);
    sleep(2 * SECOND).await;
    remove_queue(&*world.transport().await, "command_double").await;
    cluster.restore();
    sleep(30 * SECOND).await;
    let commands = CommandBus::new(&transport).await.unwrap();
    assert_eq!(commands.send("a", &double(2)).await.unwrap(), 4);
    assert!(server.is_running());
}

async fn a_service_on_its_standby_queue_is_ready(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let service = Service::new("shop", &transport).rpc(slow_server()).start().await.unwrap();
    let _beside_it = doubling(RpcServer::new("other")).start(&transport).await.unwrap();
    cluster.fail("rpc_other", Outage::Killed);
    cluster.fail("rpc_math", Outage::Killed);
    assert!(!service.monitor().health().is_ready());
    sleep(2 * SECOND).await;
    assert!(service.monitor().health().is_ready());
    cluster.fail(STANDBY, Outage::Killed);
    assert!(!service.monitor().health().is_ready());
}

async fn streams_are_offered_to_the_standby_queue(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let receiver = StreamReceiver::new("archive").on(|mut incoming: Incoming, _| async move {
        tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
        Ok(())
    });
    let receiver = receiver.start(&transport).await.unwrap();
    let sender = StreamSender::new(&transport).await.unwrap();
    let send = async || {
        let start = Env::system().now();
        let receipt = sender.send("archive", Outgoing::reader(&b"abc"[..])).await.unwrap();
        assert_eq!(receipt.length, 3);
        start.elapsed()
    };
    for outage in OUTAGES {
        cluster.fail("stream_archive", outage);
        assert!(send().await < 8 * SECOND);
        assert!(send().await <= SECOND);
        cluster.restore();
        sleep(2 * SECOND).await;
        assert_eq!(send().await, Duration::ZERO);
        sleep(100 * SECOND).await;
    }
    assert_eq!(receiver.stats().acked, 9);
}

async fn offers_from_a_frozen_node_do_not_hold_up_others(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let offers = world.naming().stream_queue("archive");
    let queue = Queue::classic(offers.clone()).with_expires(60 * SECOND);
    transport.declare(&Topology::new().queue(queue)).await.unwrap();
    let frozen = StreamSender::new(&transport).await.unwrap();
    let start = |_| frozen.start("archive", Outgoing::reader(&b"abc"[..])).unwrap();
    let _transfers = [(); 4].map(start);
    sleep(SECOND).await;
    let mut reader = transport.consumer(&offers, ConsumerOptions::default()).await.unwrap();
    let reply_to = reader.recv().await.unwrap().unwrap().message().reply_to.clone();
    cluster.fail(&reply_to.unwrap(), Outage::Frozen);
    drop(reader);

    let receiver = StreamReceiver::new("archive").on(|mut incoming: Incoming, _| async move {
        tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
        Ok(())
    });
    let _receiver = receiver.start(&transport).await.unwrap();
    let (sender, start) = (StreamSender::new(&transport).await.unwrap(), Env::system().now());
    sender.send("archive", Outgoing::reader(&b"abc"[..])).await.unwrap();
    assert!(start.elapsed() <= 2 * SECOND, "{:?}", start.elapsed());
    cluster.restore();
}

async fn replies_to_a_frozen_node_do_not_occupy_the_server(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let server = start_server(&transport).await;
    cluster.fail("replies", Outage::Frozen);
    for number in 0..500 {
        let request = request(number).with_reply_to("replies").with_correlation_id("1");
        publish(&*transport, Address::queue("rpc_math"), request).await;
    }
    let start = Env::system().now();
    assert_eq!(client(&transport).await.call("math", &double(2)).await.unwrap(), 4);
    assert!(start.elapsed() <= 2 * SECOND, "{:?}", start.elapsed());
    sleep(60 * SECOND).await;
    let stats = server.stats();
    assert_eq!((stats.released, stats.acked, stats.replies_dropped), (0, 501, 500));
}

async fn a_lock_on_a_frozen_node_delays_a_setting_by_one_rejection(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let publisher = ConfigPublisher::new(&transport, "orders", "pricing").await.unwrap();
    publisher.publish(&1).await.unwrap();
    let lock = world.naming().config_instance_queue("lock", "orders.pricing");
    cluster.fail(&lock, Outage::Frozen);
    let start = Env::system().now();
    assert_eq!(publisher.publish(&2).await.unwrap(), 2);
    assert!(start.elapsed() < 10 * SECOND, "{:?}", start.elapsed());
}

async fn a_lock_whose_declaration_failed_is_not_left_behind(world: &World) {
    let (cluster, transport) = Cluster::start(world).await;
    let publisher = ConfigPublisher::new(&transport, "orders", "pricing").await.unwrap();
    let name = world.naming().config_instance_queue("lock", "orders.pricing");
    let (other, lock) =
        (world.transport().await, Topology::new().queue(Queue::exclusive(name.clone())));
    other.declare(&lock).await.unwrap();
    let release = async {
        sleep(SECOND).await;
        cluster.fail_declaration(&name);
        other.remove(&lock).await.unwrap();
    };
    assert_eq!(tokio::join!(publisher.publish(&1), release).0.unwrap(), 1);
    assert_eq!(consumers(&*transport, &name).await, None);
}

async fn a_saga_waits_for_servers_whose_node_restarts(world: &World) {
    async fn doubled(saga: Saga, number: u64) -> Result<u64, HandlerError> {
        saga.call("math", &double(number)).await
    }
    let (cluster, transport) = Cluster::start(world).await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let sagas = Sagas::new(&transport, &store).on("double", doubled).start().await.unwrap();
    start_server(&transport).await.stop(SECOND).await;
    let (result, server) = tokio::join!(sagas.run::<u64>("double", "1", &2), async {
        sleep(40 * SECOND).await;
        start_server(&transport).await
    });
    assert_eq!(result.unwrap(), 4);
    cluster.fail("rpc_math", Outage::Stopped);
    assert_eq!(sagas.run::<u64>("double", "2", &3).await.unwrap(), 6);
    cluster.restore();
    server.stop(SECOND).await;
    sleep(10 * SECOND).await;
    let start = Env::system().now();
    sagas.run::<u64>("double", "3", &4).await.unwrap_err();
    assert!(start.elapsed() < 70 * SECOND);
}
