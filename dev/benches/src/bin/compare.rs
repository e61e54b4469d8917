//! Compares the in-memory broker with Tokio channels:
//!
//! `cargo run --release -p postrider-benches --bin compare`

use std::{io, thread};

use postrider_benches::{
    in_memory::{
        Broker, EchoService, call_through_channels, call_through_channels_with_codec,
        pass_through_channel,
    },
    rounds::{Comparison, Metric, Target},
};
use postrider_core::Env;

const ROUNDS: usize = 7;
const MESSAGES: u64 = 400_000;
const CALLS: u64 = 40_000;

const RATE: &str = "thousand per second";
const TIME: &str = "ns each";

async fn nanos_each(count: u64, work: impl Future<Output = ()>) -> f64 {
    let env = Env::system();
    let began = env.now();
    work.await;
    (env.now() - began).as_secs_f64() * 1e9 / count as f64
}

/// Thousands per second.
fn rate(nanos: f64) -> Vec<f64> {
    vec![1e6 / nanos]
}

#[tokio::main]
async fn main() -> io::Result<()> {
    let cores = thread::available_parallelism()?;
    println!("{cores} cores, {ROUNDS} interleaved rounds, 256 B bodies\n");
    let broker = Broker::with_queues(8).await;
    let service = EchoService::start().await;
    let mut hop = Comparison::new(
        "one publisher, one consumer",
        vec![Metric::new(RATE, 0)],
        ["Postrider", "Tokio channel"],
    )
    .with_targets([Target::at_least("Tokio channel", RATE, 0.2)]);
    let mut queues =
        Comparison::new("concurrent queues", vec![Metric::new(RATE, 0)], ["8 queues", "1 queue"])
            .with_targets([Target::at_least("1 queue", RATE, 1.5)]);
    let mut call = Comparison::new(
        "RPC, one call at a time",
        vec![Metric::new(TIME, 0)],
        ["Postrider", "channels", "channels, codec, timeout"],
    )
    .with_targets([Target::at_most("channels", TIME, 4.0)]);
    for _ in 0..ROUNDS {
        let one = nanos_each(MESSAGES, broker.pass(0, MESSAGES)).await;
        hop.record(0, rate(one));
        hop.record(1, rate(nanos_each(MESSAGES, pass_through_channel(MESSAGES)).await));
        queues.record(0, rate(nanos_each(MESSAGES, broker.pass_concurrently(8, MESSAGES)).await));
        queues.record(1, rate(one));
        call.record(0, vec![nanos_each(CALLS, service.call(CALLS)).await]);
        call.record(1, vec![nanos_each(CALLS, call_through_channels(CALLS)).await]);
        call.record(2, vec![nanos_each(CALLS, call_through_channels_with_codec(CALLS)).await]);
    }
    println!("{hop}\n{queues}\n{call}");
    Ok(())
}
