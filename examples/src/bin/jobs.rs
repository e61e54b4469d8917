//! Background jobs of a billing service: a schedule, stored results, postponing, a limit for each customer, and batches.
//!
//! `cargo run -p postrider-examples --bin jobs`

use std::{error::Error, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use clap::Parser;
use postrider::{
    Batch, BatchLimits, Context, HandlerError, Limit, Schedule, Scheduler, Service, Store,
    SubmitOptions, Task, TaskWithResult, Tasks, Tick, WorkQueue, Worker,
    store::{Changes, ItemChange},
    with_state,
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// URL of the database: memory:, sqlite:FILE or postgres://…
    #[arg(long, value_name = "URL", default_value = "memory:")]
    store: String,
}

#[derive(Serialize, Deserialize)]
struct Charge {
    customer: String,
    cents: u32,
    not_before: Option<DateTime<Utc>>,
}

impl Task for Charge {
    const TYPE: &'static str = "charge";
}

impl TaskWithResult for Charge {
    type Output = String;
}

#[derive(Serialize, Deserialize)]
struct Usage(u32);

impl Task for Usage {
    const TYPE: &'static str = "usage";
}

#[derive(Serialize, Deserialize)]
struct Report(DateTime<Utc>);

impl Task for Report {
    const TYPE: &'static str = "report";
}

async fn charge(task: Charge, context: Context) -> Result<String, HandlerError> {
    let early = task.not_before.and_then(|time| (time - context.env().timestamp()).to_std().ok());
    if let Some(wait) = early {
        return Err(HandlerError::postpone(wait)); // This uses up no retry.
    }
    Ok(format!("charged {} {} cents at attempt {}", task.customer, task.cents, context.attempt()))
}

/// One commit for the whole batch.
async fn record(store: Arc<dyn Store>, batch: Batch<Usage>) -> Result<(), HandlerError> {
    let rows = batch.iter().map(|Usage(call)| ItemChange::put("usage", call.to_string(), "1 call"));
    store.commit(rows.fold(Changes::new(), Changes::item)).await?;
    println!("recorded {} calls at once", batch.len());
    Ok(())
}

async fn report(done: mpsc::Sender<Report>, task: Report, _: Context) -> Result<(), HandlerError> {
    done.try_send(task).ok(); // `main` only waits for the first one.
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let (transport, store) = (args.broker.transport().await?, postrider::store(&args.store).await?);
    let (reported, mut reports) = mpsc::channel(1);

    let per_customer = Limit::per_second(2).by(|task: &Charge| task.customer.clone());
    let (batches, rows) = (BatchLimits::new(100, Duration::from_secs(1)), Arc::clone(&store));
    let nightly = Schedule::cron("nightly", "30 2 * * mon-fri").time_zone("Europe/Berlin");
    let often = Schedule::every("often", Duration::from_secs(1));
    let scheduler = Scheduler::new(&store)
        .schedule(nightly.submit(|tick: &Tick| Report(tick.time)))
        .schedule(often.submit(|tick: &Tick| Report(tick.time)));
    let service = Service::new("billing", &transport)
        .store(&store)
        .worker(Worker::new("charge").on_result(charge).limit(per_customer))
        .worker(Worker::new("usage").on_batch(batches, move |it| record(Arc::clone(&rows), it)))
        .worker(Worker::new("report").on(with_state(&reported, report)))
        .scheduler(scheduler)
        .start()
        .await?;

    let queue = WorkQueue::builder(&transport).store(&store).connect().await?;
    queue.submit_all(&(0..200).map(Usage).collect::<Vec<_>>()).await?;

    // Three of Ada's charges wait for her limit. They do not delay Bob's, which postpones itself.
    let new = |name: &str, cents, not_before| Charge { customer: name.into(), cents, not_before };
    let mut charges: Vec<_> = (1..=5).map(|number| new("Ada", number * 100, None)).collect();
    charges.push(new("Bob", 900, Some(transport.env().timestamp() + Duration::from_millis(300))));
    let ids = queue.submit_all_with(&charges, SubmitOptions::default().stored()).await?;

    // Any process can read a result by its ID, also after a restart.
    let tasks = Tasks::new(&store);
    for id in &ids {
        println!("{}", tasks.result::<String>(id).await?);
    }
    let tomorrow = SubmitOptions::default().stored().with_delay(Duration::from_secs(24 * 60 * 60));
    let id = queue.submit_with(&new("Cleo", 700, None), tomorrow).await?;
    tasks.cancel(&id).await?;
    println!("Cleo's charge is {}", tasks.wait(&id).await?.status);

    let Report(time) = reports.recv().await.ok_or("the worker ended")?;
    println!("wrote the report of {time}");
    service.stop().await;
    transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
