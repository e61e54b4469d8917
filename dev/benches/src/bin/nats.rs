//! Runs Postrider with default options beside async-nats, RustStream and apalis. `scripts/contest --nats` starts it.

use std::{env, path::PathBuf, sync::Arc, time::Duration};

use clap::{Parser, ValueEnum};
use futures_util::{StreamExt, stream};
use postrider_benches::{
    front_door::Program,
    process::{machine, resident_kib},
    rounds::{Comparison, Metric, Target},
};
use postrider_core::{
    Address, Confirm, ConsumerOptions, Env, Envelope, Message, PublisherOptions, Queue, Topology,
    Transport,
};
use tokio::process::Command;

const RATE: &str = "per second";
const POSTRIDER: &str = "Postrider";
const LIBRARY: &str = "async-nats";
const QUEUE: &str = "bench";

/// The library with the guarantees of Postrider. The other rivals do less, so only this one sets a target.
const TWIN: &str = "twin";
const TARGET: f64 = 0.95;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// First, because it reads the peak memory of the process.
    Backlog,
    Publish,
    Consume,
    Tasks,
}

#[derive(Parser)]
struct Args {
    /// Default: all.
    workloads: Vec<Workload>,
    /// The program `nats-rivals`. Without it, only Postrider runs.
    #[arg(long)]
    rivals: Option<PathBuf>,
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// In each round. The backlog has ten times as many.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    messages: u64,
}

#[tokio::main]
async fn main() -> Result<(), String> {
    let args = Args::parse();
    let url = env::var("POSTRIDER_NATS_URL")
        .or(Err("POSTRIDER_NATS_URL is not set; run scripts/contest --nats"))?;
    println!("{}, {} interleaved rounds\n", machine(), args.rounds);
    for &workload in
        if args.workloads.is_empty() { Workload::value_variants() } else { &args.workloads }
    {
        match workload {
            Workload::Backlog => backlog(&url, 10 * args.messages).await,
            Workload::Tasks => {
                compare(&args, &url, workload, &[TWIN, "RustStream", "apalis"]).await;
            }
            _ => compare(&args, &url, workload, &[LIBRARY]).await,
        }
    }
    Ok(())
}

async fn compare(args: &Args, url: &str, workload: Workload, rivals: &[&'static str]) {
    let (title, count) = (format!("{workload:?}").to_lowercase(), args.messages);
    let clients = [&[POSTRIDER][..], if args.rivals.is_some() { rivals } else { &[] }].concat();
    let mut comparison =
        Comparison::new(title.clone(), vec![Metric::new(RATE, 0)], clients.iter().copied());
    for first in 0..args.rounds.into() {
        for (index, &client) in clients.iter().enumerate().cycle().skip(first).take(clients.len()) {
            let seconds = match args.rivals.as_ref().filter(|_| client != POSTRIDER) {
                None => tokio::spawn(measure(url.to_owned(), workload, count))
                    .await
                    .expect("a time")
                    .as_secs_f64(),
                Some(program) => {
                    let arguments =
                        [if client == LIBRARY { &title } else { client }, url, &count.to_string()];
                    let output = Command::new(program)
                        .args(arguments)
                        .output()
                        .await
                        .expect("the program of the rivals");
                    String::from_utf8_lossy(&output.stdout)
                        .trim()
                        .parse()
                        .unwrap_or_else(|_| panic!("{client}: {output:?}"))
                }
            };
            comparison.record(index, vec![count as f64 / seconds]);
        }
    }
    println!("{}", comparison.with_targets([Target::at_least(TWIN, RATE, TARGET)]));
}

async fn connect(url: &str) -> Arc<dyn Transport> {
    postrider::connect(&format!("{url}/benchmarks")).await.expect("a connection")
}

async fn timed(work: impl Future<Output = ()>) -> Duration {
    let began = Env::system().now();
    work.await;
    began.elapsed()
}

async fn measure(url: String, workload: Workload, count: u64) -> Duration {
    let transport = connect(&url).await;
    let queues = Topology::new().queue(Queue::durable(QUEUE));
    transport.declare(&queues).await.expect("declared");
    let time = if workload == Workload::Tasks {
        let (program, service) = Program::start(&connect(&url).await, &transport).await;
        let time = timed(program.submit_all(count)).await;
        service.stop().await;
        time
    } else {
        let publishing = timed(publish(&*transport, count)).await;
        if workload == Workload::Publish {
            publishing
        } else {
            timed(consume(&*transport, count)).await
        }
    };
    transport.remove(&queues.queue(Queue::durable("job"))).await.expect("removed");
    time
}

async fn publish(transport: &dyn Transport, count: u64) {
    let options = PublisherOptions::default();
    let (window, mut open) = (options.window, std::collections::VecDeque::<Confirm>::new());
    let publisher = transport.publisher(options).await.expect("open");
    for _ in 0..count {
        if open.len() == window
            && let Some(oldest) = open.pop_front()
        {
            assert!(oldest.await.is_accepted());
        }
        let envelope = Envelope::new(Address::queue(QUEUE), Message::new(&[b'x'; 256][..]));
        open.push_back(publisher.send(envelope).await.expect("sent"));
    }
    assert!(stream::iter(open).all(async |it| it.await.is_accepted()).await);
}

/// Ends when the server has all acknowledgements.
async fn consume(transport: &dyn Transport, count: u64) {
    let mut consumer = transport.consumer(QUEUE, ConsumerOptions::default()).await.expect("open");
    for _ in 0..count {
        consumer.recv().await.expect("open").expect("delivered").ack();
    }
    assert_eq!(transport.queue_info(QUEUE).await.expect("counted").map(|it| it.ready), Some(0));
}

async fn backlog(url: &str, tasks: u64) {
    let transport = connect(url).await;
    let time = timed(Program::work_off(&transport, tasks)).await;
    println!(
        "backlog: {tasks} tasks submitted and then handled in {time:.1?}, peak memory {} MiB\n",
        resident_kib("VmHWM") / 1_024
    );
}
