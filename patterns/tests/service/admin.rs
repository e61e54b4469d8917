//! The HTTP endpoint.

use std::{io, net::SocketAddr, sync::Arc};

use postrider_core::{Env, ErrorKind, Transport};
use postrider_patterns::{HandlerError, RunningService, service::ProblemKind};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::{
    server, service,
    support::{
        Gate, Job, Patterns, SECOND, World, assert_at_most, eventually_async, in_time,
        remove_queue, tests,
    },
    worker,
};

tests! {
    in_real_time:
        reports_health_readiness_and_metrics_until_the_service_has_stopped,
        serves_the_plan,
        reports_the_error_of_an_ended_part,
        serves_the_code_of_an_error_but_not_its_text,
        dropping_the_service_closes_connections,
        answers_while_many_connections_are_idle,
        closes_connections_of_slow_clients_and_after_one_request,
        rejects_a_used_address_before_declaring_anything;
}

pub(crate) const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);
const PARTIAL_REQUEST: &[u8] = b"GET /health HTTP/1.1\r\nHost: lo";

pub(crate) async fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let mut socket = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    Ok((status, response.split_once("\r\n\r\n").unwrap().1.to_owned()))
}

pub(crate) async fn get_json(address: SocketAddr, path: &str) -> (u16, Value) {
    let (status, body) = get(address, path).await.unwrap();
    (status, serde_json::from_str(&body).unwrap())
}

async fn wait_for_status(address: SocketAddr, path: &str, expected: u16) -> Value {
    eventually_async(async || get_json(address, path).await, |(status, _)| *status == expected)
        .await
        .1
}

/// Reads until the server closes the connection.
async fn read_to_end(mut socket: TcpStream) -> Vec<u8> {
    let (mut response, mut buffer) = (Vec::new(), [0; 1024]);
    while let Ok(length @ 1..) = socket.read(&mut buffer).await {
        response.extend_from_slice(&buffer[..length]);
    }
    response
}

async fn start(transport: &Arc<dyn Transport>, gate: &Gate) -> (RunningService, SocketAddr) {
    let service = service(transport).worker(gate.handle(worker())).rpc(server());
    let running = service.admin(ANY_PORT).start().await.unwrap();
    let address = running.admin_address().unwrap();
    (running, address)
}

async fn reports_health_readiness_and_metrics_until_the_service_has_stopped(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let (running, address) = start(&transport, &gate).await;
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    for path in ["/health", "/ready"] {
        let (status, body) = get_json(address, path).await;
        assert_eq!(status, 200);
        assert_eq!((&body["service"], &body["phase"]), (&"mail".into(), &"running".into()));
        assert_eq!((&body["live"], &body["ready"]), (&true.into(), &true.into()));
        let part = &body["parts"][0];
        assert_eq!((&part["part"], &part["queue"]), (&"worker job".into(), &"job".into()));
        assert_eq!((&part["state"], &part["error"]), (&"consuming".into(), &Value::Null));
        assert_eq!((&part["unsettled"], &part["acked"]), (&1.into(), &0.into()));
    }
    let (status, text) = get(address, "/metrics").await.unwrap();
    assert_eq!(status, 200);
    let line = r#"postrider_messages_unsettled{service="mail",part="worker job",queue="job"} 1"#;
    assert!(text.contains(line), "{text}");

    let stopping = tokio::spawn(running.stop());
    assert_eq!(wait_for_status(address, "/ready", 503).await["phase"], "draining");
    assert_eq!(get_json(address, "/health").await.0, 200);
    // An idle connection does not delay the stop.
    let _idle = TcpStream::connect(address).await.unwrap();
    gate.open(1);
    assert!(in_time(stopping).await.unwrap().is_clean());
    assert!(get(address, "/health").await.is_err());
}

async fn serves_the_plan(world: &World) {
    let (_running, address) = start(&world.transport().await, &Gate::default()).await;
    let (status, plan) = get(address, "/plan").await.unwrap();
    assert_eq!(status, 200);
    assert!(plan.starts_with("service mail: 2 parts"), "{plan}");
    assert!(plan.contains("queue        job: quorum"), "{plan}");
}

async fn reports_the_error_of_an_ended_part(world: &World) {
    let transport = world.transport().await;
    let (_running, address) = start(&transport, &Gate::default()).await;
    remove_queue(&*transport, "job").await;
    let body = wait_for_status(address, "/health", 503).await;
    let part = &body["parts"][0];
    assert_eq!(part["state"], "ended");
    assert_eq!((&part["queue"], part["error"].is_string()), (&"job".into(), true), "{part}");
    assert_eq!(body["parts"][1]["state"], "consuming");
    assert_eq!(get_json(address, "/ready").await.0, 503);
    let (status, snapshot) = get_json(address, "/snapshot").await;
    assert_eq!((status, &snapshot["parts"][0]["state"]), (200, &"ended".into()));
    for problems in [&body["problems"], &snapshot["problems"]] {
        let is_ended = |it: &Value| it["kind"] == "part" && it["part"] == "worker job";
        assert!(problems.as_array().unwrap().iter().any(is_ended), "{problems}");
    }
    let (_, text) = get(address, "/metrics").await.unwrap();
    assert!(text.contains("postrider_service_live{service=\"mail\"} 0"), "{text}");
}

async fn serves_the_code_of_an_error_but_not_its_text(world: &World) {
    let transport = world.transport().await;
    let refuse = async |_: Job, _| Err(HandlerError::rejected("NO_CARD", "ann@example.org"));
    let running = service(&transport).worker(worker().on(refuse)).admin(ANY_PORT).start().await;
    let running = running.unwrap();
    world.submit(&transport, [1]).await;
    let problems = async || running.monitor().health().problems;
    eventually_async(problems, |all| all.iter().any(|it| it.kind == ProblemKind::DeadLetters))
        .await;
    let address = running.admin_address().unwrap();
    for path in ["/health", "/ready", "/snapshot", "/metrics", "/asyncapi"] {
        let (_, body) = get(address, path).await.unwrap();
        assert!(!body.contains("ann@"), "{path}: {body}");
    }
    let part = &get_json(address, "/snapshot").await.1["parts"][0];
    assert_eq!(part["last_dead_letter"]["message"], "NO_CARD");
}

async fn dropping_the_service_closes_connections(world: &World) {
    let (running, address) = start(&world.transport().await, &Gate::default()).await;
    let mut slow = TcpStream::connect(address).await.unwrap();
    slow.write_all(PARTIAL_REQUEST).await.unwrap();
    assert_eq!(get(address, "/health").await.unwrap().0, 200);
    drop(running);
    assert!(in_time(read_to_end(slow)).await.is_empty());
    in_time(async { while get(address, "/health").await.is_ok() {} }).await;
}

async fn answers_while_many_connections_are_idle(world: &World) {
    let (_running, address) = start(&world.transport().await, &Gate::default()).await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    let start = Env::system().now();
    assert_eq!(in_time(get(address, "/health")).await.unwrap().0, 200);
    // Earlier than the timeout for idle connections.
    assert_at_most(start.elapsed(), SECOND);
}

async fn closes_connections_of_slow_clients_and_after_one_request(world: &World) {
    let (_running, address) = start(&world.transport().await, &Gate::default()).await;
    let mut slow = TcpStream::connect(address).await.unwrap();
    slow.write_all(PARTIAL_REQUEST).await.unwrap();
    assert!(in_time(read_to_end(slow)).await.is_empty());

    let mut kept_alive = TcpStream::connect(address).await.unwrap();
    kept_alive.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let start = Env::system().now();
    let response = in_time(read_to_end(kept_alive)).await;
    // Earlier than the timeout for responses.
    assert_at_most(start.elapsed(), 5 * SECOND);
    assert!(response.starts_with(b"HTTP/1.1 200"));
}

async fn rejects_a_used_address_before_declaring_anything(world: &World) {
    let used = TcpListener::bind(ANY_PORT).await.unwrap();
    let transport = world.transport().await;
    let service = service(&transport).worker(Gate::default().handle(worker()));
    let error = service.admin(used.local_addr().unwrap()).start().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(transport.queue_info("job").await.unwrap(), None);
}
