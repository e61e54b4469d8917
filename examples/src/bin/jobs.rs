//! Background jobs of a billing service: a schedule, stored results, postponing, a limit for each customer, and batches.
//!
//! `cargo run -p postrider-examples --bin jobs`

use std::error::Error;

use chrono::{DateTime, Utc};
use clap::Parser;
use postrider::{Tick, prelude::*, store::ItemChange};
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

#[derive(Serialize, Deserialize, Task)]
#[task("charge", output = String, stored)]
struct Charge {
    customer: String,
    cents: u32,
    not_before: Option<DateTime<Utc>>,
}

#[derive(Serialize, Deserialize, Task)]
#[task("usage")]
struct Usage(u32);

#[derive(Serialize, Deserialize, Task)]
#[task("report")]
struct Report(DateTime<Utc>);

async fn charge(task: Charge, context: Context) -> Result<String, HandlerError> {
    let early = task.not_before.and_then(|time| (time - context.env().timestamp()).to_std().ok());
    if let Some(wait) = early {
        return Err(HandlerError::postpone(wait)); // This uses up no retry.
    }
    Ok(format!("charged {} {} cents at attempt {}", task.customer, task.cents, context.attempt()))
}

/// One commit for the whole batch.
async fn record(post: Postrider, batch: Batch<Usage>) -> Result<(), HandlerError> {
    let rows = batch.iter().map(|Usage(call)| ItemChange::put("usage", call.to_string(), "1 call"));
    post.commit(rows.fold(Changes::new(), Changes::item)).await?;
    println!("recorded {} calls at once", batch.len());
    Ok(())
}

async fn report(done: State<mpsc::Sender<Report>>, task: Report) -> Result<(), HandlerError> {
    done.try_send(task).ok(); // `main` only waits for the first one.
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let post = args.broker.connect_with_store(&args.store).await?;
    let (reported, mut reports) = mpsc::channel::<Report>(1);

    let per_customer = Limit::per_second(2).by(|task: &Charge| task.customer.clone());
    let nightly = Schedule::cron("nightly", "30 2 * * mon-fri").time_zone("Europe/Berlin");
    let often = Schedule::every("often", Duration::from_secs(1));
    let service = post
        .service("billing")
        .state(reported)
        .task(charge)
        .worker(Charge::QUEUE, |worker| worker.limit(per_customer))
        .batch(BatchLimits::new(100, Duration::from_secs(1)), record)
        .task(report)
        .schedule(nightly.submit(|tick: &Tick| Report(tick.time)))
        .schedule(often.submit(|tick: &Tick| Report(tick.time)))
        .start()
        .await?;

    let queue = post.work_queue().await?;
    queue.submit_all(&(0..200).map(Usage).collect::<Vec<_>>()).await?;

    // Three of Ada's charges wait for her limit. They do not delay Bob's, which postpones itself.
    let new = |name: &str, cents, not_before| Charge { customer: name.into(), cents, not_before };
    let mut charges: Vec<_> = (1..=5).map(|number| new("Ada", number * 100, None)).collect();
    let soon = post.transport().env().timestamp() + Duration::from_millis(300);
    charges.push(new("Bob", 900, Some(soon)));

    // Any process can read a result by its ID, also after a restart.
    for id in queue.submit_all(&charges).await? {
        println!("{}", post.result::<Charge>(&id.into()).await?);
    }
    let tomorrow = SubmitOptions::default().with_delay(Duration::from_secs(24 * 60 * 60));
    let id = post.submit_with(&new("Cleo", 700, None), tomorrow).await?;
    post.cancel(&id).await?;
    println!("Cleo's charge is {}", post.wait(&id).await?.status);

    let Report(time) = reports.recv().await.ok_or("the worker ended")?;
    println!("wrote the report of {time}");
    service.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
