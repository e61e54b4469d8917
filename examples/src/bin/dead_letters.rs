//! Dead letters: inspects failed tasks, retries them after a bug fix, and discards the rest.
//!
//! `cargo run -p postrider-examples --bin dead_letters`

use std::error::Error;

use clap::Parser;
use postrider::{
    DeadLetters, ErrorClass,
    dead_letters::{DeadLetterFilter, DeadMessage, RedriveOptions},
    prelude::*,
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize, Task)]
#[task("convert")]
struct Convert {
    cents: u64,
    currency: String,
}

#[derive(Clone)]
struct Bank {
    /// Simulates two versions of the worker.
    currencies: &'static [&'static str],
    output: mpsc::Sender<String>,
}

async fn convert(bank: State<Bank>, task: Convert) -> Result<(), HandlerError> {
    let Convert { cents, currency } = task;
    if cents == 0 {
        return Err(HandlerError::invalid("the amount is zero").with_code("ZERO_AMOUNT"));
    }
    if !bank.currencies.contains(&currency.as_str()) {
        return Err(HandlerError::internal(format!("no rate for {currency}")).with_code("NO_RATE"));
    }
    Ok(bank.output.send(format!("converted {cents} cents to {currency}")).await?)
}

fn service(post: &Postrider, bank: Bank) -> ServiceBuilder<Bank> {
    let retry = RetryPolicy::default().with_immediate(2).with_delayed(0);
    post.service("bank").state(bank).task(convert).worker(Convert::QUEUE, |worker| {
        worker.concurrency(1).retry(retry).handler_timeout(Duration::from_secs(10))
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let post = broker.connect().await?;
    let (output, mut outputs) = mpsc::channel(8);

    let bank = Bank { currencies: &["JPY"], output };
    let worker = service(&post, bank.clone()).start().await?;
    let dead_letters = DeadLetters::of(post.transport(), Convert::QUEUE);
    let tasks = [(100, "JPY"), (200, "EUR"), (0, "JPY"), (300, "EUR")];
    let tasks = tasks.map(|(cents, currency)| Convert { cents, currency: currency.into() });
    post.submit_all(&tasks).await?;
    println!("{}", outputs.recv().await.ok_or("the worker ended")?);
    while dead_letters.count().await? < 3 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    worker.stop().await;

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
    let worker = service(&post, Bank { currencies: &["JPY", "EUR"], ..bank }).start().await?;
    let report = dead_letters.redrive(&no_rate, RedriveOptions::default().with_rate(10)).await?;
    println!("redriven: {}, not matching: {}", report.done, report.skipped);
    for _ in 0..report.done {
        println!("{}", outputs.recv().await.ok_or("the worker ended")?);
    }

    let report = dead_letters.discard(&DeadLetterFilter::all().code("ZERO_AMOUNT")).await?;
    println!("discarded: {}, left: {}", report.done, dead_letters.count().await?);

    worker.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
