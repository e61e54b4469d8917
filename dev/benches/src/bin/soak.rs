//! Passes ten million messages through the in-memory broker and checks for memory leaks.
//!
//! `cargo run --release -p postrider-benches --bin soak [MESSAGES]`
//!
//! Fails if resident memory grows by more than the memory limit of the broker after the first
//! tenth.

use std::{env, process::ExitCode};

use postrider_benches::{
    in_memory::{Broker, MEMORY_LIMIT},
    process::resident_kib,
};

const MAX_GROWTH_KIB: u64 = MEMORY_LIMIT as u64 / 1024;

#[tokio::main]
async fn main() -> ExitCode {
    let messages: u64 = match env::args().nth(1).map(|text| text.parse()) {
        None => 10_000_000,
        Some(Ok(messages)) => messages,
        Some(Err(error)) => {
            eprintln!("soak: invalid number of messages: {error}");
            return ExitCode::FAILURE;
        }
    };
    let broker = Broker::with_queues(1).await;
    let mut after = Vec::new();
    for tenth in 1..=10 {
        broker.pass(0, messages / 10).await;
        after.push(resident_kib("VmRSS"));
        println!(
            "{:>12} messages: {:>8} KiB resident",
            messages / 10 * tenth,
            resident_kib("VmRSS")
        );
    }
    let (first, last) = (after[0], after[9]);
    if last > first + MAX_GROWTH_KIB {
        eprintln!("soak: memory grew from {first} to {last} KiB");
        return ExitCode::FAILURE;
    }
    println!("no leak: {first} KiB after the first tenth, {last} KiB at the end");
    ExitCode::SUCCESS
}
