//! Runs one workload of the benchmark `durable` with awa, and prints its figure.

#[allow(dead_code, reason = "awa has no workflows")]
#[path = "../../../src/bin/durable/workloads.rs"]
mod workloads;

use std::{env, time::Duration};

use awa::{
    Client, JobArgs, JobResult, QueueConfig, QueueStorage, QueueStorageConfig, migrations,
    model::insert::params,
};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;

use crate::workloads::{Result, Run, handle, text};

const MAX_STOP: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize, JobArgs)]
struct Mail {
    number: u64,
    text: String,
}

#[tokio::main]
async fn main() -> Result {
    let run = Run::parse(env::args().skip(1).collect())?;
    let ["awa", workers, claimers] = run.contestant.split(':').collect::<Vec<_>>()[..] else {
        return Err("expected awa:WORKERS:CLAIMERS".into());
    };
    // The test would cost each statement another round trip.
    let pool = PgPoolOptions::new().test_before_acquire(false).connect(&run.url).await?;
    migrations::run(&pool).await?;
    let config = QueueConfig {
        max_workers: workers.parse()?,
        claimers: claimers.parse()?,
        ..QueueConfig::default()
    };
    let client = Client::builder(pool.clone())
        .queue("default", config)
        .register::<Mail, _, _>(|mail, _| async move {
            handle(mail.number);
            Ok(JobResult::Completed)
        })
        .build()?;
    client.start().await?;

    // Its documentation recommends these to busy producers, instead of `insert` and `insert_many`.
    let storage = QueueStorage::new(QueueStorageConfig::default())?;
    let submit = async |mail: Mail| {
        Ok(storage.enqueue_params_batch(&pool, &[params(&mail)?]).await.map(drop)?)
    };
    let submit_all = async |mails: Vec<Mail>| {
        let jobs = mails.iter().map(params).collect::<std::result::Result<Vec<_>, _>>()?;
        Ok(storage.enqueue_params_copy(&pool, &jobs).await.map(drop)?)
    };
    let stop = async {
        client.shutdown(MAX_STOP).await;
        Ok(())
    };
    let mail = |number| Mail { number, text: text() };
    println!("{}", run.tasks(mail, submit, submit_all, stop).await?);
    Ok(())
}
