//! A CD shop: seven services process real orders. Each order is a saga, so it is taken completely or not at all.
//!
//! ```text
//! take_order ─→ checkout ──calls──→ orders, inventory, payment, shipping
//!                                     │                            │
//!                              order.cancelled               order.shipped
//!                                     └──→ notification ─→ e-mail ←┘
//! generate_report ─→ sales ─→ daily report
//! ```
//!
//! The services run in this process, or with `--processes` in one each. Any of them can be killed at any time.
//! Run one shop at a time per broker, because the queue names are fixed.

mod customers;
mod live;
mod output;
mod processes;
mod services;
#[cfg(test)]
mod tests;

use std::{error::Error, fs, io::Write, net::SocketAddr, path::PathBuf, process::ExitCode};

use clap::Parser;
use indicatif::ProgressBar;
use postrider::{Codec, Defaults, RunningService, core::Env, prelude::*};
use postrider_examples::{
    BrokerArgs,
    input::{Input, Purchase},
};

use crate::{
    customers::{Results, place_orders, wait_for_records},
    output::{RunInfo, Summary},
    processes::Processes,
    services::{
        SHUTDOWN_TIMEOUT, Service, ended,
        messages::{Order, day_id},
    },
};

const SAMPLE: (&str, &[u8]) =
    ("CDNOW_sample.txt", include_bytes!("../../../data/CDNOW_sample.txt"));

/// The exit code after Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Processes real orders of a CD shop with seven services
#[derive(Debug, Parser)]
#[command(name = "shop")]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,

    /// Database: memory:, sqlite:FILE or postgres://… [default: an SQLite file that is deleted at the end]
    #[arg(long, value_name = "URL")]
    store: Option<String>,

    /// Run each service in a process of its own. This needs a --broker other than memory://
    #[arg(long)]
    processes: bool,

    /// Let `postrider status` and `postrider console` see the services, through the broker
    #[arg(long, conflicts_with_all = ["processes", "console"])]
    observable: bool,

    /// Run only this service, until the standard input is closed
    #[arg(long, requires = "store", conflicts_with = "processes")]
    service: Option<Service>,

    /// File with the columns customer, yyyymmdd, CDs, dollars [default: the included sample]
    #[arg(long, value_name = "FILE")]
    orders: Option<PathBuf>,

    /// Name this run, so that the same command continues it after a crash [default: a new name]
    #[arg(long, value_name = "NAME", requires = "store", conflicts_with = "console", value_parser = parse_run)]
    run: Option<String>,

    /// Take orders slowly until Ctrl-C, with some failures, and serve the web console
    #[arg(long, value_name = "IP:PORT", num_args = 0..=1, default_missing_value = "127.0.0.1:7678")]
    #[arg(conflicts_with_all = ["processes", "service", "json", "codec"])]
    console: Option<SocketAddr>,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// The codec of messages.
    #[arg(long, default_value_t, hide = true)]
    codec: Codec,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(code) => code,
        Err(error) => {
            eprintln!("shop: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<ExitCode, Box<dyn Error>> {
    if let (Some(service), Some(store_url)) = (args.service, &args.store) {
        return run_service(service, &connect(&args.broker, store_url, args.codec).await?).await;
    }
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("shop.db");
    let store_url = args.store.unwrap_or_else(|| format!("sqlite:{}", file.display()));
    if args.processes
        && (args.broker.url().starts_with("memory:") || store_url.starts_with("memory:"))
    {
        return Err("other processes cannot use memory: URLs; set --broker and --store".into());
    }
    let input = read_input(args.orders)?;
    if let Some(address) = args.console {
        live::run(address, &args.broker, &postrider::store(&store_url).await?, input).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let post = connect(&args.broker, &store_url, args.codec).await?;
    let (services, _processes) = match args.processes {
        true => {
            (Vec::new(), Some(Processes::start(args.broker.url(), &store_url, args.codec).await?))
        }
        false => (start_services(&post, args.observable).await?, None),
    };

    let env = post.transport().env();
    let run_id = args.run.unwrap_or_else(|| new_run_id(env));
    let orders = create_orders(&input, &run_id);
    let started = env.now();
    let bar = output::progress_bar(orders.len() as u64);
    let result = tokio::select! {
        results = process(&post, &run_id, &orders, &bar) => {
            results.map(Some).map_err(|error| error.to_string())
        }
        error = ended(&services) => Err(error),
        Ok(()) = tokio::signal::ctrl_c() => Ok(None),
    };
    let elapsed = env.now() - started;
    let done = bar.position();
    bar.finish_and_clear();
    for service in services.into_iter().rev() {
        service.stop().await;
    }
    let Some(results) = result? else {
        eprintln!("shop: interrupted; processed {done} of {} orders", orders.len());
        return Ok(ExitCode::from(INTERRUPTED));
    };

    let info = RunInfo {
        customers: input.customers() as u64,
        days: orders.first().zip(orders.last()).map(|(first, last)| (first.day, last.day)),
        invalid_lines: input.invalid_lines.len() as u64,
        elapsed_ms: u64::try_from(elapsed.as_millis())?,
        transport: post.transport().url().to_owned(),
        // Without the password.
        store: store_url.split(':').next().unwrap_or_default().to_owned(),
    };
    let summary = Summary::read(&**post.store()?, &run_id, &results, info).await?;
    let text = match args.json {
        true => serde_json::to_string(&summary)? + "\n",
        false => summary.table(),
    };
    std::io::stdout().write_all(text.as_bytes())?;
    post.transport().close(SHUTDOWN_TIMEOUT).await?;
    Ok(ExitCode::SUCCESS)
}

async fn connect(broker: &BrokerArgs, store: &str, codec: Codec) -> postrider::Result<Postrider> {
    let transport = broker.transport().await?;
    let transport = Defaults::of(&transport).codec(codec).on(&transport);
    Ok(Postrider::new(&transport).with_store(&postrider::store(store).await?))
}

async fn run_service(service: Service, post: &Postrider) -> Result<ExitCode, Box<dyn Error>> {
    let running = [service.builder(post, false).start().await?];
    println!("{}", processes::READY);
    tokio::select! {
        error = ended(&running) => Err(error.into()),
        () = processes::parent_ended() => Ok(ExitCode::SUCCESS),
    }
}

async fn start_services(
    post: &Postrider,
    is_observable: bool,
) -> postrider::Result<Vec<RunningService>> {
    let mut services = Vec::new();
    for service in Service::ALL {
        services.push(service.builder(post, is_observable).start().await?);
    }
    Ok(services)
}

/// Places all orders, and waits until the e-mails are sent and the reports are written.
async fn process(
    post: &Postrider,
    run_id: &str,
    orders: &[Order],
    bar: &ProgressBar,
) -> Result<Results, HandlerError> {
    let results = place_orders(post, run_id, orders, bar).await?;
    let days = orders.chunk_by(|a, b| a.day == b.day).count();
    for (kind, count) in [("email", orders.len()), ("report", days)] {
        wait_for_records(&**post.store()?, kind, run_id, count).await?;
    }
    Ok(results)
}

fn read_input(file: Option<PathBuf>) -> Result<Input, String> {
    let (name, contents) = match file {
        Some(path) => {
            let name = path.display().to_string();
            let contents =
                fs::read(path).map_err(|error| format!("cannot read {name}: {error}"))?;
            (name, contents)
        }
        None => (SAMPLE.0.to_owned(), SAMPLE.1.to_vec()),
    };
    let input = Input::parse(&contents);
    for line in &input.invalid_lines {
        eprintln!("{name}:{line}");
    }
    if input.purchases.is_empty() {
        return Err(format!(
            "{name} has no valid order; expected the columns customer, yyyymmdd, CDs, dollars"
        ));
    }
    Ok(input)
}

/// The name begins the keys of records, which `/` divides.
fn parse_run(name: &str) -> Result<String, &'static str> {
    let is_valid = !name.is_empty() && name.chars().all(|it| it.is_ascii_alphanumeric());
    is_valid.then(|| name.to_owned()).ok_or("use only letters and digits")
}

fn new_run_id(env: &Env) -> String {
    format!("{:012x}", env.random() >> 16)
}

fn create_orders(input: &Input, run_id: &str) -> Vec<Order> {
    let order = |(number, purchase): (usize, &Purchase)| {
        let Purchase { customer, day, cds, price } = *purchase;
        Order { id: format!("{}/{number:06}", day_id(run_id, day)), customer, day, cds, price }
    };
    (1..).zip(&input.purchases).map(order).collect()
}
