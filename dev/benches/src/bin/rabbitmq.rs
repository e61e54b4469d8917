//! Compares Postrider on RabbitMQ with lapin or fe2o3-amqp.
//!
//! ```sh
//! exports=$(scripts/brokers up) && eval "$exports"
//! cargo run --release -p postrider-benches --features live-broker --bin rabbitmq
//! ```
//!
//! Arguments after `--`:
//!
//! - `--quick`: small sizes, for a smoke test
//! - `--rounds N`
//! - `--protocol amqp10`: instead of AMQP 0.9.1
//! - names of workloads: `publish-classic`, `publish-quorum`, `consume-classic`, `consume-quorum`, `rpc-1`, `rpc-64`,
//!   `idle`, and with AMQP 0.9.1 `pubsub` and `rpc-costs`

use std::{env, process::ExitCode};

use postrider_benches::{
    process::machine,
    rabbitmq::{
        Bench, Broker, Meter, Protocol, Sizes, call_costs, concurrent_calls, consume, idle,
        publish, publish_to_subscriber, sequential_calls,
    },
};
use postrider_core::QueueKind;

/// The maximum share of a core.
const MAX_IDLE_CPU: f64 = 0.01;

struct Args {
    protocol: Protocol,
    sizes: Sizes,
    filters: Vec<String>,
}

impl Args {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let (mut protocol, mut filters) = (Protocol::default(), Vec::new());
        let (mut sizes, mut rounds) = (Sizes::FULL, None);
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--quick" => sizes = Sizes::QUICK,
                "--protocol" => {
                    protocol = arguments.next().ok_or("--protocol NAME")?.parse()?;
                }
                "--rounds" => {
                    let number = arguments.next().and_then(|number| number.parse().ok());
                    rounds = Some(number.filter(|&number| number > 0).ok_or("--rounds N")?);
                }
                name if name.starts_with('-') => return Err(format!("unknown option {name}")),
                name => filters.push(name.to_owned()),
            }
        }
        sizes.rounds = rounds.unwrap_or(sizes.rounds);
        Ok(Self { protocol, sizes, filters })
    }

    fn includes(&self, workload: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|name| workload.contains(name))
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = match Args::parse(env::args().skip(1)) {
        Ok(args) => args,
        Err(error) => {
            eprintln!("rabbitmq: {error}; see dev/benches/src/bin/rabbitmq.rs for usage");
            return ExitCode::FAILURE;
        }
    };
    let protocol = args.protocol;
    let Ok(url) = env::var(protocol.variable()) else {
        let variable = protocol.variable();
        eprintln!("rabbitmq: {variable} is not set; run: eval \"$(scripts/brokers up)\"");
        return ExitCode::FAILURE;
    };
    let broker = Broker::at(&url);
    println!("{}", machine());
    match &broker {
        Some(broker) => println!("{broker}"),
        None => println!("unknown broker, not started by scripts/brokers"),
    }
    println!("{}, {} interleaved rounds\n", protocol.name(), args.sizes.rounds);
    let meter = Meter::with_broker(broker.map(|broker| broker.process));
    let bench = Bench { url, protocol, meter, sizes: args.sizes };

    for kind in [QueueKind::Classic, QueueKind::Quorum] {
        if args.includes(&format!("publish-{kind:?}").to_lowercase()) {
            println!("{}", publish(&bench, kind).await);
        }
    }
    for kind in [QueueKind::Classic, QueueKind::Quorum] {
        if args.includes(&format!("consume-{kind:?}").to_lowercase()) {
            println!("{}", consume(&bench, kind).await);
        }
    }
    let with_lapin = protocol == Protocol::Amqp091;
    if with_lapin && args.includes("pubsub") {
        println!("{}", publish_to_subscriber(&bench).await);
    }
    if args.includes("rpc-1") {
        println!("{}", sequential_calls(&bench).await);
    }
    if args.includes("rpc-64") {
        concurrent_calls(&bench).await.iter().for_each(|comparison| println!("{comparison}"));
    }
    if with_lapin && args.includes("rpc-costs") {
        println!("{}", call_costs(&bench).await);
    }
    if args.includes("idle") {
        let percent = idle(&bench).await * 100.0;
        let max = MAX_IDLE_CPU * 100.0;
        println!(
            "idle, 20 consumers, 10 subscriptions: {percent:.2}% of a core; target: at most {max}%"
        );
    }
    ExitCode::SUCCESS
}
