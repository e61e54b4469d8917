use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{Queue, Transport};
use postrider_patterns::{CallOptions, ErrorClass, Gather, RpcError, RpcServer};
use tokio::time::{advance, sleep};

use crate::{
    rpc::{Double, client, double, start_server},
    support::{Fault, Log, SECOND, World, declare_queue, eventually, ready, remove_queue, tests},
};

tests! {
    in_memory:
        call_fails_at_once_without_a_server,
        call_ends_soon_after_the_server_has_stopped,
        call_ends_soon_after_the_queue_was_deleted,
        stopping_server_answers_the_running_call_and_the_next_ends,
        server_continues_after_its_queue_has_expired,
        call_fails_unsent_while_the_broker_is_unavailable,
        connection_loss_ends_calls_as_unknown,
        call_fails_after_the_transport_was_closed,
        outcome_stays_unknown_if_the_call_cannot_be_repeated,
        gather_continues_if_the_queue_of_one_server_is_full;
}

async fn gather_continues_if_the_queue_of_one_server_is_full(world: &World) {
    let transport = world.transport().await;
    let server = || RpcServer::new("math").concurrency(1).prefetch(1).max_waiting(1);
    let hanging = server().method(|_: Double, _| pending());
    let _hanging = hanging.start(&transport).await.unwrap();
    let answering = server().method(|request: Double, _| async move { Ok(request.number) });
    let _answering = answering.start(&transport).await.unwrap();
    let client = client(&transport).await;
    let gathers =
        (1..=5).map(|number| {
            let client = &client;
            async move {
                client.gather("math", &double(number), Gather::all().with_timeout(SECOND)).await
            }
        });
    for gathered in join_all(gathers).await {
        assert!(gathered.is_ok(), "{gathered:?}");
    }
}

async fn call_fails_at_once_without_a_server(world: &World) {
    let transport = world.transport().await;
    let (client, mut start) = (client(&transport).await, transport.env().now());
    let assert_unavailable = async |start| {
        let error = client.call("math", &double(1)).await.unwrap_err();
        assert!(matches!(error, RpcError::Unavailable { sent: false, .. }), "{error}");
        assert!(error.to_string().contains("rpc_math"), "{error}");
        assert_eq!((transport.env().now(), client.stats().in_flight), (start, 0));
    };
    assert_unavailable(start).await;
    declare_queue(&*transport, Queue::classic("rpc_math")).await;
    assert_unavailable(start).await;
    assert_eq!(ready(&*transport, "rpc_math").await, 0);
    remove_queue(&*transport, "rpc_math").await;

    let server = start_server(&transport).await;
    client.call("math", &double(1)).await.unwrap();
    server.stop(SECOND).await;
    advance(5 * SECOND).await;
    start = transport.env().now();
    assert_unavailable(start).await;
}

async fn call_ends_soon_after_the_server_has_stopped(world: &World) {
    let transport = world.transport().await;
    let (server, client) = (start_server(&transport).await, client(&transport).await);
    client.call("math", &double(1)).await.unwrap();
    server.stop(SECOND).await;
    let start = transport.env().now();
    // The client does not check for a server right after a reply.
    let error = client.call("math", &double(1)).await.unwrap_err();
    assert!(matches!(error, RpcError::Unavailable { sent: true, .. }), "{error}");
    assert_eq!(error.class(), ErrorClass::Unknown);
    assert_eq!(transport.env().now() - start, Duration::from_millis(500));
    assert_eq!(client.stats().in_flight, 0);
}

async fn call_ends_soon_after_the_queue_was_deleted(world: &World) {
    let transport = world.transport().await;
    let server = RpcServer::new("math").method(|_: Double, _| pending());
    let _server = server.start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let request = double(1);
    let (result, ()) = tokio::join!(client.call("math", &request), async {
        sleep(Duration::from_millis(700)).await;
        remove_queue(&*transport, "rpc_math").await;
    });
    assert!(matches!(result, Err(RpcError::Unavailable { sent: true, .. })), "{result:?}");
    // The client checks after 0.5 s and 1.5 s.
    assert_eq!(transport.env().now() - start, Duration::from_millis(1_500));
}

async fn stopping_server_answers_the_running_call_and_the_next_ends(world: &World) {
    let transport = world.transport().await;
    let server = RpcServer::new("math").concurrency(1).method(|request: Double, _| async move {
        sleep(8 * SECOND).await;
        Ok(request.number)
    });
    let server = server.start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let (first, second) = (double(1), double(2));
    let (first, second, report) =
        tokio::join!(client.call("math", &first), client.call("math", &second), async {
            sleep(SECOND).await;
            server.stop(30 * SECOND).await
        });
    assert_eq!((first.unwrap(), report.finished), (1, 1));
    assert!(matches!(second, Err(RpcError::Unavailable { sent: true, .. })), "{second:?}");
    // The client checks after 0.5, 1.5, 3.5, 7.5 and 12.5 s.
    assert_eq!(transport.env().now() - start, Duration::from_millis(12_500));
}

async fn server_continues_after_its_queue_has_expired(world: &World) {
    let (connection, calling) = (world.memory_transport(), world.transport().await);
    let serving: Arc<dyn Transport> = connection.clone();
    let (server, client) = (start_server(&serving).await, client(&calling).await);
    client.call("math", &double(1)).await.unwrap();
    connection.lose_connection();
    sleep(61 * SECOND).await;
    assert_eq!(calling.queue_info("rpc_math").await.unwrap(), None);
    connection.restore_connection();
    assert!(server.is_running());
    assert_eq!(client.call("math", &double(2)).await.unwrap(), 4);
}

async fn call_fails_unsent_while_the_broker_is_unavailable(world: &World) {
    let connection = world.memory_transport();
    let transport: Arc<dyn Transport> = connection.clone();
    let (_server, client) = (start_server(&transport).await, client(&transport).await);
    let assert_unsent = async || {
        let options = CallOptions::default().with_timeout(2 * SECOND);
        let error = client.call_with("math", &double(1), options).await.unwrap_err();
        assert!(matches!(error, RpcError::Unavailable { sent: false, .. }), "{error}");
        assert_eq!(error.class(), ErrorClass::Unavailable);
    };
    client.call("math", &double(1)).await.unwrap();
    world.begin(Fault::Alarm).await;
    let start = transport.env().now();
    assert_unsent().await;
    assert_eq!(transport.env().now() - start, 2 * SECOND);
    world.end(Fault::Alarm).await;

    // After six seconds, the client checks for a server first.
    for pause in [Duration::ZERO, 6 * SECOND] {
        client.call("math", &double(1)).await.unwrap();
        advance(pause).await;
        connection.lose_connection();
        assert_unsent().await;
        connection.restore_connection();
    }
    assert_eq!(client.call("math", &double(2)).await.unwrap(), 4);
    assert_eq!(client.stats().in_flight, 0);
}

async fn connection_loss_ends_calls_as_unknown(world: &World) {
    let (serving, calling) = (world.transport().await, world.connect().await);
    let log = Log::default();
    let started = log.clone();
    let server = RpcServer::new("math").method(move |request: Double, _| {
        started.push(request.number);
        async move { if request.number == 1 { pending().await } else { Ok(request.number * 2) } }
    });
    let _server = server.start(&serving).await.unwrap();
    let client = client(&calling.transport).await;
    let call = client.call_async("math", &double(1));
    eventually(|| log.len(), |started| *started == 1).await;
    calling.cut().await;
    let error = call.await.unwrap_err();
    assert!(matches!(error, RpcError::Unknown { .. }), "{error}");
    assert_eq!(client.call("math", &double(4)).await.unwrap(), 8);
}

async fn call_fails_after_the_transport_was_closed(world: &World) {
    let transport = world.transport().await;
    let client = client(&transport).await;
    transport.close(SECOND).await.unwrap();
    let error = client.call("math", &double(1)).await.unwrap_err();
    assert!(matches!(error, RpcError::Transport(_)), "{error}");
}

async fn outcome_stays_unknown_if_the_call_cannot_be_repeated(world: &World) {
    let (serving, calling) = (world.transport().await, world.connect().await.transport);
    let server = RpcServer::new("math").method(|_: Double, _| pending());
    let _server = server.start(&serving).await.unwrap();
    let client = client(&calling).await;
    let (request, options) = (double(1), CallOptions::default().idempotent(true));
    let (result, ()) = tokio::join!(client.call_with("math", &request, options), async {
        sleep(SECOND).await;
        calling.close(SECOND).await.unwrap();
    });
    assert!(matches!(result, Err(RpcError::Unknown { .. })), "{result:?}");
}
