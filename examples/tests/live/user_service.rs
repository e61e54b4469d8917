//! Calls the user service over a broker, from Python and while it is killed.

use std::{
    future::ready,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use postrider::{CallOptions, Codec, Defaults, RpcClient, RpcError, core::Env};
use serde_json::{Value, json};
use tokio::{
    process::Child,
    time::{sleep, timeout},
};

use crate::common::{Protocol, TIMEOUT, VirtualHost, run_python};

/// A user of the sample with four orders.
const USER: u32 = 4;

const IN_FLIGHT: usize = 64;

/// Calls fail after half a second without a server.
const KILLS: u32 = 8;
const MAX_UPTIME: Duration = Duration::from_millis(400);
const MAX_DOWNTIME: Duration = Duration::from_millis(1_200);

async fn serve(url: &str) -> Child {
    crate::common::serve(env!("CARGO_BIN_EXE_user_service"), &["--broker", url]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_a_python_client() {
    serve_python(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_a_python_client_over_amqp10() {
    serve_python(Protocol::Amqp10).await;
}

async fn serve_python(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    let mut service = serve(&host.program_url()).await;
    // The Python client always uses AMQP 0.9.1.
    let url = host.url_for(Protocol::Amqp091, host.name());
    run_python("user_service.py", url, 6).await;
    service.kill().await.expect("the service ends");
    host.remove().await;
}

#[derive(Debug, Default)]
struct Outcomes {
    answered: u32,
    unavailable: u32,
    unknown: u32,
    timed_out: u32,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_ends_while_the_server_is_killed() {
    kill_the_server(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_ends_while_the_server_is_killed_over_amqp10() {
    kill_the_server(Protocol::Amqp10).await;
}

mod tag_slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_call_ends_while_the_server_is_killed_on_postgres() {
        kill_the_server(Protocol::Postgres).await;
    }
}

async fn kill_the_server(protocol: Protocol) {
    let seed = std::env::var("POSTRIDER_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| Env::system().random());
    println!("POSTRIDER_SEED={seed}");
    let env = Env::simulated(seed);
    let host = VirtualHost::new(protocol).await;
    let url = host.program_url();
    let transport = postrider::connect(&host.url("guest")).await.expect("a connection");
    let transport = Defaults::new().codec(Codec::Json).on(&transport);
    let client = RpcClient::new(&transport).await.expect("a client");
    let mut service = serve(&url).await;

    let is_done = AtomicBool::new(false);
    let started = AtomicU32::new(0);
    let calls = stream::repeat(()).take_while(|()| ready(!is_done.load(Ordering::Relaxed)));
    let calls = calls.map(|()| {
        started.fetch_add(1, Ordering::Relaxed);
        let options = CallOptions::default().with_timeout(Duration::from_secs(10));
        let params = json!({ "user_id": USER });
        let client = &client;
        async move {
            let call = client.call_named("user_service", "get_user_info", &params, options);
            // The outer timeout detects calls that never end.
            timeout(Duration::from_secs(20), call).await.expect("the call ends")
        }
    });
    let calling = async {
        let mut outcomes = Outcomes::default();
        let mut calls = calls.buffer_unordered(IN_FLIGHT);
        while let Some(outcome) = calls.next().await {
            let outcome: Result<Value, RpcError> = outcome;
            match outcome {
                Ok(reply) => {
                    assert_eq!((&reply["user_id"], &reply["orders"]), (&json!(USER), &json!(4)));
                    outcomes.answered += 1;
                }
                Err(RpcError::Unavailable { .. }) => {
                    outcomes.unavailable += 1;
                    sleep(Duration::from_millis(5)).await;
                }
                Err(RpcError::Unknown { .. }) => outcomes.unknown += 1,
                Err(RpcError::TimedOut { .. }) => outcomes.timed_out += 1,
                Err(error) => panic!("unexpected error: {error:?}"),
            }
        }
        outcomes
    };
    let killing = async {
        for _ in 0..KILLS {
            sleep(MAX_UPTIME.mul_f64(env.random_unit())).await;
            service.kill().await.expect("SIGKILL");
            sleep(MAX_DOWNTIME.mul_f64(env.random_unit())).await;
            service = serve(&url).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (outcomes, ()) = tokio::join!(calling, killing);
    println!("{outcomes:?}, {}", client.stats());
    let ended = outcomes.answered + outcomes.unavailable + outcomes.unknown + outcomes.timed_out;
    assert_eq!(ended, started.load(Ordering::Relaxed));
    assert!(outcomes.answered > 0, "{outcomes:?}");
    assert_eq!(client.stats().in_flight, 0);
    let options = CallOptions::default();
    let params = json!({ "user_id": USER });
    let reply = client.call_named::<_, Value>("user_service", "get_user_info", &params, options);
    assert_eq!(timeout(TIMEOUT, reply).await.expect("a result").expect("a reply")["orders"], 4);
    service.kill().await.expect("the service ends");
    transport.close(TIMEOUT).await.expect("closing");
    host.remove().await;
}
