//! RPC calls to an echo service.

use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Env, Overflow, Queue, QueueKind};
use postrider_patterns::{Defaults, RpcClient, RpcServer, dead_letter_topology};
use tokio::task::JoinSet;

use super::{
    Bench, Cost, POSTRIDER, Protocol, RATE, naming,
    rpc_raw::{Client, Extra, Extras, Server},
    rpc_raw_amqp10::Pair,
};
use crate::{
    BODY,
    echo::Echo,
    rounds::{Comparison, Metric, Target},
};

pub(super) const P50: &str = "p50, µs";
const P99: &str = "p99, µs";

const MAX_IN_FLIGHT: u16 = 64;

const STOP: Duration = Duration::from_secs(10);

const SERVICE: &str = "bench";

/// Each is compared with the first.
const VARIANTS: [(&str, Extras); 12] = [
    ("nothing", &[]),
    ("properties", &[Extra::Properties]),
    ("headers", &[Extra::Headers]),
    ("expiry", &[Extra::Expiry]),
    ("mandatory", &[Extra::Mandatory]),
    ("request confirms", &[Extra::RequestConfirms]),
    ("reply confirms", &[Extra::ReplyConfirms]),
    ("queue limits", &[Extra::QueueLimits]),
    ("combined acks", &[Extra::CombinedAcks]),
    ("reply queue", &[Extra::ReplyQueue]),
    ("reply queue, acks", &[Extra::ReplyQueue, Extra::ReplyAcks]),
    ("reply queue, 2 conn.", &[Extra::ReplyQueue, Extra::Connections]),
];

/// The cost of all calls, and the duration of each.
pub(super) type Measured = (Cost, Vec<Duration>);

fn echo() -> Echo {
    Echo { body: Bytes::copy_from_slice(&BODY) }
}

/// At least the default of a server. All servers prefetch three times as many requests.
fn concurrency(in_flight: u16) -> u16 {
    in_flight.max(16)
}

const fn library(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Amqp091 => "lapin",
        Protocol::Amqp10 => "fe2o3-amqp",
    }
}

/// Measures the latency of sequential calls.
pub async fn sequential_calls(bench: &Bench) -> Comparison {
    let mut metrics = vec![Metric::new(P50, 0), Metric::new(P99, 0)];
    metrics.extend(bench.costs());
    let library = library(bench.protocol);
    let title = "request and reply, 1 in flight, 256 B each way";
    let mut comparison = Comparison::new(title, metrics, [POSTRIDER, library])
        .with_targets([Target::at_most(library, P50, 1.2)]);
    let calls = bench.sizes.calls;
    let sample = |(cost, mut times): Measured| {
        times.sort_unstable();
        let at = |part: usize| times[times.len() * part / 100].as_secs_f64() * 1e6;
        let mut metrics = vec![at(50), at(99)];
        metrics.extend(cost.costs());
        metrics
    };
    for _ in 0..bench.sizes.rounds {
        comparison.record(0, sample(with_postrider(bench, true, 1, calls).await));
        comparison.record(1, sample(with_library(bench, 1, calls).await));
    }
    comparison
}

/// Measures the throughput with 64 calls in flight, with and without confirms.
pub async fn concurrent_calls(bench: &Bench) -> [Comparison; 2] {
    let title = format!("request and reply, {MAX_IN_FLIGHT} in flight, 256 B each way");
    let library = library(bench.protocol);
    let comparison = |title: String, target| {
        Comparison::new(title, bench.metrics(), [POSTRIDER, library])
            .with_targets([Target::at_least(library, RATE, target)])
    };
    let mut unconfirmed = comparison(format!("{title}, without confirms"), 1.0);
    let mut confirmed = comparison(title, 0.85);
    let calls = bench.sizes.concurrent_calls;
    for _ in 0..bench.sizes.rounds {
        confirmed.record(0, with_postrider(bench, true, MAX_IN_FLIGHT, calls).await.0.metrics());
        let baseline = with_library(bench, MAX_IN_FLIGHT, calls).await.0.metrics();
        unconfirmed.record(0, with_postrider(bench, false, MAX_IN_FLIGHT, calls).await.0.metrics());
        confirmed.record(1, baseline.clone());
        unconfirmed.record(1, baseline);
    }
    [confirmed, unconfirmed]
}

/// Measures what properties, confirms, acknowledgements and queues cost, by adding them one at a time to calls with lapin.
pub async fn call_costs(bench: &Bench) -> Comparison {
    let title =
        format!("request and reply with lapin, {MAX_IN_FLIGHT} in flight, by what is added");
    let mut comparison = Comparison::new(title, bench.metrics(), VARIANTS.map(|(name, _)| name));
    for _ in 0..bench.sizes.rounds {
        for (index, (_, extras)) in VARIANTS.into_iter().enumerate() {
            let calls = bench.sizes.concurrent_calls;
            comparison
                .record(index, with_lapin(bench, extras, MAX_IN_FLIGHT, calls).await.0.metrics());
        }
    }
    comparison
}

pub(super) async fn measure_calls<F: Future<Output = ()> + Send + 'static>(
    in_flight: u16,
    calls: u64,
    call: impl Fn() -> F + Clone + Send + 'static,
) -> Vec<Duration> {
    let mut callers = JoinSet::new();
    for caller in 0..u64::from(in_flight) {
        let call = call.clone();
        callers.spawn(async move {
            let env = Env::system();
            let mut times = Vec::new();
            for _ in (caller..calls).step_by(usize::from(in_flight)) {
                let began = env.now();
                call().await;
                times.push(env.now() - began);
            }
            times
        });
    }
    callers.join_all().await.concat()
}

async fn with_postrider(bench: &Bench, confirms: bool, in_flight: u16, calls: u64) -> Measured {
    // Separate connections, as in separate processes.
    let naming = naming();
    let defaults = Defaults::new().naming(naming.clone());
    let serving = defaults.clone().on(&bench.connect().await);
    let calling = defaults.on(&bench.connect().await);
    let server = RpcServer::new(SERVICE)
        .method(|echo: Echo, _| async move { Ok(echo.body) })
        .concurrency(concurrency(in_flight).into())
        .confirms(confirms)
        .start(&serving)
        .await
        .expect("served");
    let client =
        RpcClient::builder(&calling).confirms(confirms).connect().await.expect("connected");
    let call = move || {
        let client = client.clone();
        async move {
            let reply = client.call(SERVICE, &echo()).await.expect("answered");
            assert_eq!(reply.len(), BODY.len());
        }
    };
    // Warm up: the first call checks that a server exists.
    call().await;
    let measured = bench.meter.measure(calls, measure_calls(in_flight, calls, call)).await;
    let queue = server.queue().to_owned();
    server.stop(STOP).await;
    let declared = dead_letter_topology(&naming, &queue).queue(Queue::classic(queue));
    serving.remove(&declared).await.expect("removed");
    measured
}

async fn with_library(bench: &Bench, in_flight: u16, calls: u64) -> Measured {
    match bench.protocol {
        Protocol::Amqp091 => with_lapin(bench, &[], in_flight, calls).await,
        Protocol::Amqp10 => with_fe2o3(bench, false, in_flight, calls).await,
    }
}

pub(super) async fn with_lapin(
    bench: &Bench,
    extras: Extras,
    in_flight: u16,
    calls: u64,
) -> Measured {
    let limited = |name| {
        let queue = Queue::classic(name).with_expires(Duration::from_secs(60));
        queue.with_max_length(10_000).with_overflow(Overflow::RejectPublish)
    };
    let is_limited = extras.contains(&Extra::QueueLimits);
    let queue = bench.queue_with(if is_limited { limited } else { Queue::classic }).await;
    let server = Server::start(&bench.url, &queue.name, extras, concurrency(in_flight)).await;
    let client = Client::connect(&bench.url, &queue.name, extras).await;
    let call = {
        let client = client.clone();
        move || {
            let client = client.clone();
            async move { client.call().await }
        }
    };
    call().await;
    let measured = bench.meter.measure(calls, measure_calls(in_flight, calls, call)).await;
    // The last acknowledgements may still be on their way.
    tokio::time::sleep(Duration::from_millis(20)).await;
    server.close().await;
    client.close().await;
    queue.delete().await;
    measured
}

pub(super) async fn with_fe2o3(
    bench: &Bench,
    has_guarantees: bool,
    in_flight: u16,
    calls: u64,
) -> Measured {
    let queue = bench.queue(QueueKind::Classic).await;
    let (pair, client) =
        Pair::start(&bench.url, &queue.name, has_guarantees, concurrency(in_flight)).await;
    let call = move || {
        let client = client.clone();
        async move { client.call().await }
    };
    call().await;
    let measured = bench.meter.measure(calls, measure_calls(in_flight, calls, call)).await;
    pair.close().await;
    queue.delete().await;
    measured
}
