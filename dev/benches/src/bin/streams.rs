//! Transfers 1 GiB as a stream and as plain messages, with sender and receiver in separate
//! processes.
//!
//! ```sh
//! exports=$(scripts/brokers up) && eval "$exports"
//! cargo run --release -p postrider-benches --features live-broker --bin streams
//! ```
//!
//! Arguments after `--`: `--quick` for 16 MiB, `--rounds N`, `--protocol` with `amqp091` (default),
//! `amqp10` or `memory`. Fails if a process exceeds its memory limit or the hashes differ.

use std::{env, fmt, process::ExitCode, process::Stdio};

use postrider_benches::{
    rabbitmq::{
        Protocol,
        streams::{self, CHUNK, Mode, Role},
    },
    rounds::{Comparison, Metric, Target},
};
use postrider_core::Env;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

const MEBIBYTE: u64 = 1024 * 1024;

/// The maximum memory growth of a process.
const MAX_GROWTH_KIB: u64 = 64 * 1024;

const RATE: &str = "MiB per second";

#[derive(Clone, Copy)]
enum Broker {
    RabbitMq(Protocol),
    Memory,
}

struct Args {
    broker: Broker,
    length: u64,
    rounds: u32,
}

impl Args {
    fn parse<'a>(mut arguments: impl Iterator<Item = &'a str>) -> Result<Self, String> {
        let broker = Broker::RabbitMq(Protocol::default());
        let mut args = Self { broker, length: 1024 * MEBIBYTE, rounds: 5 };
        while let Some(argument) = arguments.next() {
            match argument {
                "--quick" => (args.length, args.rounds) = (16 * MEBIBYTE, 1),
                "--protocol" => {
                    args.broker = match arguments.next().ok_or("--protocol NAME")? {
                        "memory" => Broker::Memory,
                        name => Broker::RabbitMq(name.parse()?),
                    }
                }
                "--rounds" => {
                    let number = arguments.next().and_then(|number| number.parse().ok());
                    args.rounds = number.filter(|&number| number > 0).ok_or("--rounds N")?;
                }
                _ => return Err(format!("unknown argument {argument}")),
            }
        }
        Ok(args)
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["child", ref arguments @ ..] = arguments[..] {
        run_child(arguments).await;
        return ExitCode::SUCCESS;
    }
    let args = match Args::parse(arguments.into_iter()) {
        Ok(args) => args,
        Err(error) => {
            eprintln!("streams: {error}; see the head of dev/benches/src/bin/streams.rs");
            return ExitCode::FAILURE;
        }
    };
    let Args { length, rounds, broker } = args;
    let is_ok = match broker {
        Broker::RabbitMq(protocol) => through_rabbitmq(protocol, length, rounds).await,
        Broker::Memory => in_memory(length, rounds).await,
    };
    if !is_ok {
        eprintln!("streams: hashes differ, or memory grew by over {} MiB", MAX_GROWTH_KIB / 1024);
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs in the child processes.
async fn run_child(arguments: &[&str]) {
    let number = |text: &str| text.parse().expect("a length");
    match *arguments {
        ["memory", name, length] => streams::in_memory(name, number(length)).await,
        [role, mode, protocol, name, length] => {
            let role = if role == "send" { Role::Send } else { Role::Receive };
            let mode = if mode == "stream" { Mode::Stream } else { Mode::Plain };
            let protocol: Protocol = protocol.parse().expect("a protocol");
            let url = env::var(protocol.variable()).expect("the URL of the broker");
            streams::run(role, mode, protocol, &url, name, number(length)).await;
        }
        _ => unreachable!("invalid child arguments"),
    }
}

async fn through_rabbitmq(protocol: Protocol, length: u64, rounds: u32) -> bool {
    let name = protocol.name();
    let title = format!("{} MiB in pieces of {} KiB, {name}", length / MEBIBYTE, CHUNK / 1024);
    let baseline = "plain messages";
    let mut comparison = Comparison::new(title, vec![Metric::new(RATE, 0)], ["stream", baseline])
        .with_targets([Target::at_least(baseline, RATE, 0.85)]);
    let mut is_ok = true;
    for round in 1..=rounds {
        for (index, mode) in ["stream", "plain"].into_iter().enumerate() {
            let Outcome { seconds, sender, receiver } = transfer(mode, protocol, length).await;
            println!(
                "round {round}, {mode}: {seconds:.2} s\n  sender {sender}\n  receiver {receiver}"
            );
            comparison.record(index, vec![(length / MEBIBYTE) as f64 / seconds]);
            is_ok &= sender.hash == receiver.hash;
            is_ok &= mode != "stream"
                || sender.growth_kib().max(receiver.growth_kib()) <= MAX_GROWTH_KIB;
        }
    }
    println!("\n{comparison}");
    is_ok
}

async fn in_memory(length: u64, rounds: u32) -> bool {
    let env = Env::system();
    let mut is_ok = true;
    for round in 1..=rounds {
        let name = format!("bench-{}", env.new_id());
        let mut both = Process::start(&["memory", &name, &length.to_string()]);
        assert_eq!(both.line().await, "started");
        let began = env.now();
        let report = Report::read(&both.line().await);
        let seconds = (env.now() - began).as_secs_f64();
        both.end().await;
        let rate = (length / MEBIBYTE) as f64 / seconds;
        println!("round {round}, memory: {rate:.0} MiB per second\n  {report}");
        is_ok &= report.growth_kib() <= MAX_GROWTH_KIB;
    }
    is_ok
}

struct Outcome {
    seconds: f64,
    sender: Report,
    receiver: Report,
}

/// The measured time excludes starting and connecting.
async fn transfer(mode: &str, protocol: Protocol, length: u64) -> Outcome {
    let env = Env::system();
    let name = format!("bench-{}", env.new_id());
    let mut receiver =
        Process::start(&["receive", mode, protocol.name(), &name, &length.to_string()]);
    assert_eq!(receiver.line().await, "ready");
    let mut sender = Process::start(&["send", mode, protocol.name(), &name, &length.to_string()]);
    assert_eq!(sender.line().await, "started");
    let began = env.now();
    let (sender_line, receiver_line) = tokio::join!(sender.line(), receiver.line());
    let seconds = (env.now() - began).as_secs_f64();
    sender.end().await;
    receiver.end().await;
    Outcome { seconds, sender: Report::read(&sender_line), receiver: Report::read(&receiver_line) }
}

struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    fn start(arguments: &[&str]) -> Self {
        let program = env::current_exe().expect("this program");
        let mut child = Command::new(program)
            .arg("child")
            .args(arguments)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("it starts");
        let lines = BufReader::new(child.stdout.take().expect("its output")).lines();
        Self { child, lines }
    }

    async fn line(&mut self) -> String {
        self.lines.next_line().await.expect("text").expect("a line")
    }

    async fn end(mut self) {
        assert!(self.child.wait().await.expect("it ends").success());
    }
}

/// The last line of output.
struct Report {
    hash: String,
    start_kib: u64,
    peak_kib: u64,
}

impl Report {
    fn read(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        let ["finished", hash, start, peak] = words[..] else { panic!("{line}") };
        let number = |text: &str| text.parse().expect("a number");
        Self { hash: hash.to_owned(), start_kib: number(start), peak_kib: number(peak) }
    }

    const fn growth_kib(&self) -> u64 {
        self.peak_kib - self.start_kib
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mebibytes = |kib: u64| kib as f64 / 1024.0;
        let (start, growth) = (mebibytes(self.start_kib), mebibytes(self.growth_kib()));
        write!(f, "memory: {start:.1} MiB + {growth:.1} MiB")?;
        if self.hash == "-" { Ok(()) } else { write!(f, ", BLAKE3 {}", self.hash) }
    }
}
