//! Measures one workload on an empty database, and prints a line of JSON:
//!
//! `cargo run --release -p postrider-benches --bin stores -- saga sqlite:/tmp/empty.db`

use std::{error::Error, num::NonZero, time::Duration};

use clap::{Parser, ValueEnum};
use postrider::store::EventQuery;
use postrider_benches::{
    process::resident_kib,
    stores::{Load, backlog, throughput, workflows},
};
use serde_json::to_value;

/// Measures one workload on an empty database
#[derive(Debug, Parser)]
#[command(name = "stores")]
struct Args {
    workload: Workload,

    /// An empty database: sqlite:FILE or postgres://…
    store: String,

    /// Concurrent operations of saga and append
    #[arg(long, default_value = "64")]
    at_once: NonZero<usize>,

    /// Duration of saga and append, after a warm-up of 0.7 seconds
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,

    /// Size of the backlog
    #[arg(long, default_value = "10000")]
    count: NonZero<u64>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Workload {
    /// Sagas of four steps
    Saga,
    /// Events of 1,000 entities
    Append,
    /// A backlog of messages that must be published in order
    OutboxOneKey,
    /// A backlog of messages with a key each
    OutboxManyKeys,
    /// Sagas that sleep for a day, and the time of a new saga beside them
    Sleepers,
    /// Sagas with ten children each
    Parents,
    /// One saga with many children
    Children,
    /// One saga with many tasks
    Tasks,
    /// Signals to one saga that continues as new runs
    Signals,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let duration = Duration::try_from_secs_f64(args.seconds)?;
    let (load, count) = (Load { at_once: args.at_once.get(), duration }, args.count.get());
    let store = postrider::store(&args.store).await?;
    // Sagas of an earlier run would return their stored results at once.
    let sagas = store.count_items("saga").await? + store.count_items("finished_saga").await?;
    let events = store.events(&EventQuery::all(1)).await?;
    if sagas > 0 || !events.is_empty() || !store.messages(0, 1).await?.is_empty() {
        return Err("the database has sagas, events or messages; use an empty one".into());
    }
    let mut result = match args.workload {
        Workload::Saga => to_value(throughput::sagas(&store, load).await),
        Workload::Append => to_value(throughput::appends(&store, load).await),
        Workload::OutboxOneKey => to_value(backlog::outbox(&store, count, 1).await),
        Workload::OutboxManyKeys => to_value(backlog::outbox(&store, count, count).await),
        Workload::Sleepers => to_value(backlog::sleepers(&store, count).await),
        Workload::Parents => Ok(workflows::parents(&store, count).await),
        Workload::Children => Ok(workflows::group(&store, count, false).await),
        Workload::Tasks => Ok(workflows::group(&store, count, true).await),
        Workload::Signals => Ok(workflows::signals(&store, count).await),
    }?;
    result["who"] = "postrider".into();
    result["case"] = args.workload.to_possible_value().as_ref().map(|it| it.get_name()).into();
    result["db"] = args.store.split(':').next().into();
    result["peak_mb"] = (resident_kib("VmHWM") / 1024).into();
    // Shows whether the relay has kept up with the events of the sagas.
    let unpublished = store.backlog("outbox").await?;
    result["unpublished"] = unpublished.iter().map(|backlog| backlog.count).sum::<u64>().into();
    println!("{result}");
    Ok(())
}
