//! Runs one workload of the benchmark `durable` with River, DBOS or apalis, and prints its figures.

mod on_apalis;
mod on_dbos;
mod on_river;
#[path = "../../../../src/bin/durable/two_processes/timing.rs"]
mod timing;
#[path = "../../../../src/bin/durable/workloads.rs"]
mod workloads;

use std::env;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::{
    SqliteConnectOptions, SqliteJournalMode, SqlitePool, SqlitePoolOptions, SqliteSynchronous,
};

use crate::workloads::{Result, Run};

#[derive(Clone, Debug, Serialize, Deserialize, riverqueue::JobArgs)]
#[river(kind = "mail")]
struct Mail {
    number: u64,
    text: String,
}

impl Mail {
    fn new(number: u64) -> Self {
        Self { number, text: workloads::text() }
    }
}

/// As durable as Postrider's. With more connections, writers wait for each other in SQLite's busy handler.
async fn sqlite(url: &str) -> Result<SqlitePool> {
    let options = url.parse::<SqliteConnectOptions>()?.create_if_missing(true);
    let options = options.journal_mode(SqliteJournalMode::Wal).synchronous(SqliteSynchronous::Full);
    Ok(SqlitePoolOptions::new().max_connections(1).connect_with(options).await?)
}

#[tokio::main]
async fn main() -> Result {
    let run = Run::parse(env::args().skip(1).collect())?;
    let figure = match run.contestant.split(':').collect::<Vec<_>>()[..] {
        ["River", workers, cooldown] if run.workload == timing::WORKLOAD => {
            return on_river::in_two_processes(&run, workers.parse()?, cooldown.parse()?).await;
        }
        ["DBOS", connections, poll] if run.workload == timing::WORKLOAD => {
            return on_dbos::in_two_processes(&run, connections.parse()?, poll.parse()?).await;
        }
        ["River", workers, cooldown] => {
            on_river::run(&run, workers.parse()?, cooldown.parse()?).await?
        }
        ["DBOS", connections, poll] => {
            on_dbos::run(&run, connections.parse()?, poll.parse()?).await?
        }
        ["apalis"] => on_apalis::run(&run).await?,
        _ => {
            return Err(
                "expected River:WORKERS:COOLDOWN_MS, DBOS:CONNECTIONS:POLL_MS or apalis".into()
            );
        }
    };
    println!("{figure}");
    Ok(())
}
