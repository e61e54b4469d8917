use std::{io, time::Duration};

use riverqueue::{
    Client, Job, QueueConfig, WorkContext, WorkOutcome, Workers,
    migrate::{PostgresMigrator, SqliteMigrator},
};
use sqlx::postgres::{PgPool, PgPoolOptions};

use crate::{
    Mail, Result, Run, sqlite,
    timing::{IN_TRANSACTION, REACHED, Worker, is_worker, mark, serve},
    workloads::handle,
};

async fn work(_: WorkContext, job: Job<Mail>) -> io::Result<WorkOutcome> {
    handle(job.args.number);
    Ok(WorkOutcome::Complete)
}

async fn reach(_: WorkContext, job: Job<Mail>) -> io::Result<WorkOutcome> {
    mark(REACHED, job.args.number);
    Ok(WorkOutcome::Complete)
}

async fn postgres(url: &str) -> Result<PgPool> {
    // The test would cost each statement another round trip.
    Ok(PgPoolOptions::new().test_before_acquire(false).connect(url).await?)
}

pub async fn run(run: &Run, concurrency: usize, cooldown_ms: u64) -> Result<f64> {
    let builder = if run.url.starts_with("sqlite:") {
        let pool = sqlite(&run.url).await?;
        SqliteMigrator::new(pool.clone()).migrate_up().await?;
        Client::builder(pool)
    } else {
        let pool = postgres(&run.url).await?;
        PostgresMigrator::new(pool.clone()).migrate_up().await?;
        Client::builder(pool)
    };
    let mut workers = Workers::new();
    workers.add_fn(work)?;
    let builder = builder.fetch_cooldown(Duration::from_millis(cooldown_ms)).workers(workers);
    let client = builder.queue("default", QueueConfig::new(concurrency)).build()?;
    let mut running = client.start()?;
    let submit = async |mail: Mail| Ok(client.insert(mail).await.map(drop)?);
    let submit_all = async |mails: Vec<Mail>| Ok(client.insert_many(mails).await.map(drop)?);
    run.tasks(Mail::new, submit, submit_all, async { Ok(running.stop().await?) }).await
}

/// Inserts jobs in the sender's own transaction.
pub async fn in_two_processes(run: &Run, concurrency: usize, cooldown_ms: u64) -> Result {
    let pool = postgres(&run.url).await?;
    // In the sender, the cooldown limits the notifications.
    let builder = Client::builder(pool.clone()).fetch_cooldown(Duration::from_millis(cooldown_ms));
    if is_worker() {
        PostgresMigrator::new(pool).migrate_up().await?;
        let mut workers = Workers::new();
        workers.add_fn(reach)?;
        let client =
            builder.workers(workers).queue("default", QueueConfig::new(concurrency)).build()?;
        let mut running = client.start()?;
        running.wait_ready().await?;
        return serve().await;
    }
    let (mut worker, client) = (Worker::start(run).await?, builder.build()?);
    let sample = async |worker: &mut Worker, number| {
        let insert = async || {
            let mut transaction = pool.begin().await?;
            client.insert(Mail { number, text: String::new() }).tx(&mut transaction).await?;
            Ok(transaction.commit().await?)
        };
        worker.time(number, insert).await
    };
    worker.measure(IN_TRANSACTION, sample).await
}
