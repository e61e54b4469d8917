//! Work queue: sends e-mails and writes reports, with retries, delays, progress, results, cancellation and dead letters.
//!
//! `cargo run -p postrider-examples --bin work_queue`

use std::error::Error;

use clap::Parser;
use postrider::{
    DeadLetters,
    dead_letters::DeadLetterFilter,
    prelude::*,
    work_queue::{TaskError, TaskStatus},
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
#[task("send_email")]
struct SendEmail {
    to: String,
    subject: String,
}

/// A task with a result, for the same workers.
#[derive(Serialize, Deserialize, Task)]
#[task("generate_report", queue = "send_email", output = String)]
struct GenerateReport {
    name: String,
    pages: u32,
}

/// The kind of error decides whether a task is retried.
async fn send_email(
    output: State<mpsc::Sender<String>>,
    SendEmail { to, subject }: SendEmail,
    context: Context,
) -> Result<(), HandlerError> {
    match (to.as_str(), context.attempt()) {
        ("nobody", _) => Err(HandlerError::invalid("nobody is not an address")),
        ("bob@example.com", 1) => Err(HandlerError::transient("the mail server is busy")),
        (_, n) => Ok(output.send(format!("sent '{subject}' to {to} (attempt {n})")).await?),
    }
}

async fn generate_report(report: GenerateReport, context: Context) -> Result<String, HandlerError> {
    for page in 0..report.pages {
        context.progress(f64::from(page) / f64::from(report.pages), "writing");
        tokio::select! {
            () = context.cancellation().cancelled() => return Err(HandlerError::transient("cancelled")),
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
    }
    Ok(format!("{}: {} pages", report.name, report.pages))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let post = broker.connect().await?;
    // This example waits for the output of the handlers.
    let (output, mut outputs) = mpsc::channel::<String>(8);

    let retry = RetryPolicy::default().with_immediate(2).with_delayed(0);
    let service = post.service("office").state(output).task(send_email).task(generate_report);
    let service = service.worker(SendEmail::QUEUE, |worker| worker.retry(retry)).start().await?;

    let queue = post.work_queue().await?;
    let email = |to: &str| SendEmail { to: to.into(), subject: "Welcome".into() };
    queue.submit_all(&["ada@example.com", "bob@example.com", "nobody"].map(email)).await?;
    for _ in 0..2 {
        println!("{}", outputs.recv().await.ok_or("the worker ended")?);
    }

    let options = SubmitOptions::default().with_delay(Duration::from_millis(500));
    post.submit_with(&email("late@example.com"), options).await?;
    println!("{}", outputs.recv().await.ok_or("the worker ended")?);

    // A handle reports the progress and the result of a task.
    let report = |name: &str, pages| GenerateReport { name: name.into(), pages };
    let sales = report("daily sales", 20);
    let sales = queue.submit_for_result(&sales, SubmitOptions::default()).await?;
    sales.watch().wait_for(|task| task.progress.is_some() || task.status.is_final()).await?;
    println!(
        "progress: {}",
        sales.progress().map_or_else(String::new, |progress| progress.message)
    );
    println!("{}", sales.result().await?);

    let archive = report("archive", 1_000_000);
    let archive = queue.submit_for_result(&archive, SubmitOptions::default()).await?;
    archive.watch().wait_for(|task| matches!(task.status, TaskStatus::Running { .. })).await?;
    archive.cancel().await?;
    match archive.result().await {
        Err(TaskError::Cancelled) => println!("cancelled the archive"),
        other => println!("unexpected: {other:?}"),
    }

    // An invalid task is not retried. It is in the dead-letter queue with its error.
    let dead_letters = DeadLetters::of(post.transport(), SendEmail::QUEUE);
    for dead in dead_letters.peek(10).await? {
        println!("dead letter: {}", dead.error().unwrap_or("unknown error"));
    }
    let report = dead_letters.discard(&DeadLetterFilter::all()).await?;
    println!("discarded: {}", report.done);

    service.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
