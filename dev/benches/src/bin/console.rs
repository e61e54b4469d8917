//! Measures the console on a large system: the time until each page first shows, its memory, and its effect on the shop.
//!
//! It runs the programs `postrider` and `shop` from its own folder, so build them first; see docs/performance.md.

use std::{
    env,
    error::Error,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use clap::Parser;
use futures_util::{StreamExt, TryStreamExt, stream};
use postrider::{
    DeadLetters, HandlerError, Saga, Sagas, Service, Task, WorkQueue, Worker, core::Env,
    service::RunningService,
};
use postrider_benches::{
    process::resident_kib_of,
    rounds::{Comparison, Metric, Target},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    task::{block_in_place, spawn_blocking},
    time::sleep,
};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const PAGES: [&str; 12] = [
    "/",
    "/map",
    "/services?name=billing",
    "/dead-letters",
    "/dead-letters?queue=invoice",
    "/sagas",
    "/sagas?status=stuck",
    "/sagas?status=completed",
    "/sagas/show?id=wait-7",
    "/events",
    "/projections",
    "/outbox",
];

/// How often an open page refreshes itself.
const REFRESH: Duration = Duration::from_secs(2);

const MAX_SEARCH: Duration = Duration::from_secs(600);

const AT_ONCE: usize = 256;

/// Measures the console on an empty virtual host and an empty database
#[derive(Debug, Parser)]
#[command(name = "console")]
struct Args {
    /// amqp://…
    broker: String,
    /// sqlite:FILE or postgres://…
    store: String,
    /// Half of them are finished, and half wait for a signal
    #[arg(long, default_value_t = 100_000)]
    sagas: u64,
    #[arg(long, default_value_t = 100_000)]
    dead_letters: u64,
    /// Runs of the shop with the console, and as many without
    #[arg(long, default_value_t = 5)]
    rounds: u32,
}

#[derive(Serialize, Deserialize)]
struct Invoice {
    number: u64,
    note: String,
}

impl Task for Invoice {
    const TYPE: &'static str = "invoice";
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let _billing = fill(&args).await?;
    let console = Console::start(&args)?;
    println!("first response of each page, ms; target: at most 500");
    for page in PAGES {
        let began = Env::system().now();
        block_in_place(|| get(&console.url, page))?;
        println!("  {page:<32} {:>9}", began.elapsed().as_millis());
    }
    // The dead letters are read in the background.
    let last = args.dead_letters - 1;
    search(&console, "", "ERROR_0").await?;
    search(&console, &format!("%22number%22:{last},"), &format!("invoice {last} is wrong")).await?;
    let peak = resident_kib_of(&console.process.id().to_string(), "VmHWM") / 1024;
    println!("peak memory of the console: {peak} MiB; target: at most 100");
    drop(console);
    if args.rounds == 0 {
        return Ok(());
    }

    let metrics = vec![Metric::new("seconds", 2)];
    let mut comparison = Comparison::new("the shop", metrics, ["open console", "no console"])
        .with_targets([Target::at_most("no console", "seconds", 1.05)]);
    for round in 0..args.rounds {
        // The order alternates, because the database grows.
        for has_console in [round % 2 == 0, round % 2 == 1] {
            let seconds = run_shop(&args, has_console).await?;
            comparison.record(usize::from(!has_console), vec![seconds]);
        }
    }
    println!("{comparison}");
    Ok(())
}

/// Opens other pages until a search for `text` shows what is `expected`.
async fn search(console: &Console, text: &str, expected: &str) -> Result<()> {
    let (page, began, mut slowest) =
        (format!("/dead-letters?queue=invoice&text={text}"), Env::system().now(), Duration::ZERO);
    while !block_in_place(|| get(&console.url, &page))?.contains(expected) {
        if began.elapsed() > MAX_SEARCH {
            return Err(format!("{page} does not show '{expected}'").into());
        }
        for page in PAGES {
            let began = Env::system().now();
            block_in_place(|| get(&console.url, page))?;
            slowest = slowest.max(began.elapsed());
        }
        sleep(REFRESH).await;
    }
    println!("search for '{text}': {:.0?}; slowest page meanwhile: {slowest:.0?}", began.elapsed());
    Ok(())
}

async fn fill(args: &Args) -> Result<RunningService> {
    let transport = postrider::connect(&args.broker).await?;
    let store = postrider::store(&args.store).await?;
    let refuse = |invoice: Invoice, _| async move {
        let code = format!("ERROR_{}", invoice.number % 10);
        Err::<(), _>(HandlerError::rejected(code, format!("invoice {} is wrong", invoice.number)))
    };
    let sagas = Sagas::new(&transport, &store)
        .publish_events(false)
        .on("end", |_: Saga, number: u64| async move { Ok(number) })
        .on("wait", |saga: Saga, _: u64| async move { saga.signal::<u64>("go").await });
    let handle = sagas.handle();
    let service = Service::new("billing", &transport).worker(Worker::new("invoice").on(refuse));
    let service = service.with_sagas(sagas).start().await?;

    let (sagas, queue) = (handle.get().await?, WorkQueue::new(&transport).await?);
    let start = async |number: u64| {
        let name = if number.is_multiple_of(2) { "end" } else { "wait" };
        sagas.start_saga(name, &format!("{name}-{number}"), &number).await
    };
    stream::iter(0..args.sagas).map(Ok).try_for_each_concurrent(AT_ONCE, start).await?;
    let submit =
        async |number| queue.submit(&Invoice { number, note: "x".repeat(256) }).await.map(drop);
    stream::iter(0..args.dead_letters).map(Ok).try_for_each_concurrent(AT_ONCE, submit).await?;
    while DeadLetters::of(&transport, "invoice").count().await? < args.dead_letters {
        sleep(REFRESH).await;
    }
    Ok(service)
}

/// Returns the seconds that the shop needs for its orders.
async fn run_shop(args: &Args, has_console: bool) -> Result<f64> {
    let console = has_console.then(|| Console::start(args)).transpose()?;
    let mut shop = program("shop", args)?;
    shop.args(["--json", "--observable"]).stderr(Stdio::inherit());
    let mut running = spawn_blocking(move || shop.output());
    let output = loop {
        if let Some(console) = &console {
            block_in_place(|| get(&console.url, "/"))?;
        }
        tokio::select! {
            output = &mut running => break output??,
            () = sleep(REFRESH) => {}
        }
    };
    let summary: Value = serde_json::from_slice(&output.stdout)?;
    Ok(summary["elapsed_ms"].as_f64().ok_or("the shop has printed no time")? / 1e3)
}

fn program(name: &str, args: &Args) -> Result<Command> {
    let mut command = Command::new(env::current_exe()?.with_file_name(name));
    if name == "postrider" {
        command.arg("console");
    }
    command.args(["--broker", &args.broker, "--store", &args.store]);
    Ok(command)
}

fn get(url: &str, page: &str) -> Result<String> {
    let mut response =
        ureq::get(format!("{url}{page}")).call().map_err(|error| format!("{page}: {error}"))?;
    Ok(response.body_mut().read_to_string()?)
}

struct Console {
    process: Child,
    url: String,
}

impl Console {
    fn start(args: &Args) -> Result<Self> {
        let mut tool = program("postrider", args)?;
        let mut process = tool.arg("--bind=127.0.0.1:0").stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.as_mut().ok_or("no pipe")?).read_line(&mut line)?;
        let link = line.split_whitespace().last().ok_or("the console has printed no link")?;
        let url = link.split('?').next().unwrap_or(link).trim_end_matches('/').to_owned();
        Ok(Self { process, url })
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ended = self.process.kill().and_then(|()| self.process.wait());
    }
}
