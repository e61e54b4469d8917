//! A worker process with graceful shutdown.
//!
//! On SIGTERM or Ctrl-C it stops taking tasks, finishes running ones until the deadline, and requeues
//! the rest. A second signal stops it at once.
//!
//! `cargo run -p postrider-examples --bin worker -- --broker amqp://…`

use std::{error::Error, process};

use clap::{Parser, Subcommand};
use postrider::prelude::*;
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    #[command(subcommand)]
    command: Option<Command>,
    /// Seconds that running tasks may take to finish on shutdown
    #[arg(long, default_value_t = 5)]
    deadline: u64,
    /// Maximum number of tasks that run at once
    #[arg(long, default_value_t = 4)]
    concurrency: usize,
    /// Maximum number of redeliveries of a task that crashes the worker
    #[arg(long, default_value_t = 20)]
    delivery_limit: u32,
}

#[derive(Subcommand)]
enum Command {
    /// Submits tasks instead of running them
    Submit {
        /// Number of tasks
        #[arg(default_value_t = 100)]
        tasks: u32,
        /// Duration of each task in milliseconds
        #[arg(long, default_value_t = 100)]
        millis: u64,
        /// Number of the task that crashes its worker
        #[arg(long)]
        crash: Option<u32>,
    },
}

#[derive(Serialize, Deserialize, Task)]
#[task("job")]
struct Job {
    number: u32,
    millis: u64,
    /// Simulates a bug that ends the process.
    crash: bool,
}

async fn run(job: Job) -> Result<(), HandlerError> {
    println!("started {}", job.number);
    if job.crash {
        process::abort();
    }
    tokio::time::sleep(Duration::from_millis(job.millis)).await;
    println!("finished {}", job.number);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, command, deadline, concurrency, delivery_limit } = Args::parse();
    let post = broker.connect().await?;
    if let Some(Command::Submit { tasks, millis, crash }) = command {
        let job = |number| Job { number, millis, crash: crash == Some(number) };
        let jobs: Vec<_> = (0..tasks).map(job).collect();
        post.submit_all(&jobs).await?;
        println!("submitted {tasks} tasks");
        post.transport().close(Duration::from_secs(5)).await?;
        return Ok(());
    }
    let retry = RetryPolicy::never().with_immediate(2);
    let service = post
        .service("worker")
        .task(run)
        .worker(Job::QUEUE, |it| {
            it.concurrency(concurrency).retry(retry).delivery_limit(delivery_limit)
        })
        .configure(|service| service.stop_deadline(Duration::from_secs(deadline)))
        .start()
        .await?;
    println!("ready");
    let report = service.run_until_signal().await?;
    let jobs = &report.parts[0].report;
    println!("stopped: {} finished, {} requeued", jobs.finished, jobs.released);
    Ok(())
}
