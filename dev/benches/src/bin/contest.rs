//! Runs Postrider with default options beside lapin, amqprs, fe2o3-amqp and RustStream. `scripts/contest` starts it.

use std::{env, path::PathBuf};

use clap::{Parser, ValueEnum};
use postrider_benches::{
    process::machine,
    rabbitmq::{Bench, Broker, Contest, Meter, Protocol, Sizes},
};

#[derive(Clone, Copy, ValueEnum)]
enum Workload {
    Publish,
    Consume,
    Call,
    Calls,
    Tasks,
    MemoryTasks,
    Memory,
}

#[derive(Parser)]
struct Args {
    /// Default: all.
    workloads: Vec<Workload>,
    /// The program `amqp-rivals`.
    #[arg(long)]
    rivals: Option<PathBuf>,
    #[arg(long, default_values = ["amqp091", "amqp10"])]
    protocol: Vec<Protocol>,
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Small sizes, for a smoke test.
    #[arg(long)]
    quick: bool,
    /// Runs only Postrider, for a profiler.
    #[arg(long)]
    alone: bool,
}

#[tokio::main]
async fn main() -> Result<(), String> {
    let args = Args::parse();
    let url = |protocol: Protocol| {
        env::var(protocol.variable())
            .map_err(|_| format!("{} is not set; run scripts/contest", protocol.variable()))
    };
    let broker = if args.alone { None } else { Broker::at(&url(Protocol::Amqp091)?) };
    println!("{}, {} interleaved rounds", machine(), args.rounds);
    broker.iter().for_each(|broker| println!("{broker}\n"));
    let meter = Meter::with_broker(broker.map(|broker| broker.process));
    let sizes =
        Sizes { rounds: args.rounds.into(), ..if args.quick { Sizes::QUICK } else { Sizes::FULL } };
    let workloads =
        if args.workloads.is_empty() { Workload::value_variants() } else { &args.workloads };
    for workload in workloads {
        for (index, &protocol) in args.protocol.iter().enumerate() {
            let bench = Bench { url: url(protocol)?, protocol, meter: meter.clone(), sizes };
            let contest = Contest { bench, rivals: args.rivals.clone(), is_alone: args.alone };
            let comparison = match workload {
                Workload::Publish => contest.publish().await,
                Workload::Consume => contest.consume().await,
                Workload::Call => contest.single_calls().await,
                Workload::Calls => contest.concurrent_calls().await,
                Workload::Tasks => contest.tasks().await,
                Workload::MemoryTasks | Workload::Memory if index > 0 => continue,
                Workload::MemoryTasks => contest.in_memory(true).await,
                Workload::Memory => contest.in_memory(false).await,
            };
            println!("{comparison}");
        }
    }
    Ok(())
}
