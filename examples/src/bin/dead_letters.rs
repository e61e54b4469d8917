//! Dead letters: inspects failed tasks, retries them after a bug fix, and discards the rest.
//!
//! `cargo run -p postrider-examples --bin dead_letters`

use std::{error::Error, sync::Arc, time::Duration};

use clap::Parser;
use postrider::{
    DeadLetters, ErrorClass, HandlerError, RetryPolicy, Running, Task, Transport, WorkQueue,
    Worker,
    dead_letters::{DeadLetterFilter, DeadMessage, RedriveOptions},
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize)]
struct Convert {
    cents: u64,
    currency: String,
}

impl Task for Convert {
    const TYPE: &'static str = "convert";
}

/// `currencies` simulates two versions of the worker.
fn convert(task: &Convert, currencies: &[&str]) -> Result<String, HandlerError> {
    let Convert { cents, currency } = task;
    if *cents == 0 {
        return Err(HandlerError::invalid("the amount is zero").with_code("ZERO_AMOUNT"));
    }
    if !currencies.contains(&currency.as_str()) {
        return Err(HandlerError::internal(format!("no rate for {currency}")).with_code("NO_RATE"));
    }
    Ok(format!("converted {cents} cents to {currency}"))
}

async fn start_worker(
    transport: &Arc<dyn Transport>,
    currencies: &'static [&'static str],
    output: mpsc::Sender<String>,
) -> postrider::Result<Running> {
    Worker::new(Convert::QUEUE)
        .on(move |task: Convert, _context| {
            let output = output.clone();
            async move { Ok(output.send(convert(&task, currencies)?).await?) }
        })
        .concurrency(1)
        .retry(RetryPolicy::default().with_immediate(2).with_delayed(0))
        .handler_timeout(Duration::from_secs(10))
        .start(transport)
        .await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let transport = broker.transport().await?;
    let (output, mut outputs) = mpsc::channel(8);

    let worker = start_worker(&transport, &["JPY"], output.clone()).await?;
    let dead_letters = DeadLetters::of(&transport, worker.queue());
    let tasks = [(100, "JPY"), (200, "EUR"), (0, "JPY"), (300, "EUR")];
    let tasks = tasks.map(|(cents, currency)| Convert { cents, currency: currency.into() });
    WorkQueue::new(&transport).await?.submit_all(&tasks).await?;
    println!("{}", outputs.recv().await.ok_or("the worker ended")?);
    while dead_letters.count().await? < 3 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    worker.stop(Duration::from_secs(5)).await;

    // `peek` leaves the messages in the queue.
    let mut failed = dead_letters.peek(10).await?;
    failed.sort_by_key(|dead| dead.error().map(str::to_owned));
    for dead in &failed {
        let attempts = dead.attempts().unwrap_or_default();
        println!("dead letter: {} (attempts: {attempts})", dead.error().unwrap_or("unknown error"));
    }

    // Save a dead letter as JSON, for example as a test fixture.
    let no_rate = DeadLetterFilter::all().class(ErrorClass::Internal).code("NO_RATE");
    let matching = dead_letters.list(&no_rate).await?;
    let json = serde_json::to_string_pretty(matching.first().ok_or("no dead letter")?)?;
    let fixture: DeadMessage = serde_json::from_str(&json)?;
    println!("saved a fixture with code {}", fixture.code().unwrap_or("unknown"));

    // After the fix, retry the tasks that the bug affected, ten per second.
    let worker = start_worker(&transport, &["JPY", "EUR"], output).await?;
    let report = dead_letters.redrive(&no_rate, RedriveOptions::default().with_rate(10)).await?;
    println!("redriven: {}, not matching: {}", report.done, report.skipped);
    for _ in 0..report.done {
        println!("{}", outputs.recv().await.ok_or("the worker ended")?);
    }

    let report = dead_letters.discard(&DeadLetterFilter::all().code("ZERO_AMOUNT")).await?;
    println!("discarded: {}, left: {}", report.done, dead_letters.count().await?);

    worker.stop(Duration::from_secs(5)).await;
    transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
