//! Passes tasks through another job queue, as `src/bin/postgres/contest.rs` of the benchmarks does through Postrider.
//!
//! `postgres-rivals QUEUE:BATCH URL COUNT` needs an empty database. It prints the seconds from the first submission until the
//! server has all acknowledgements. As in Postrider, only submissions wait for the disk.

mod on_apalis;
mod on_graphile;
mod on_pgmq;
mod race;
mod twin;

use std::{env, error::Error};

use crate::race::Race;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "usage: postgres-rivals {twin|pgmq|graphile_worker|apalis}:BATCH URL COUNT";

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [setup, url, count] = &arguments[..] else { return Err(USAGE.into()) };
    let (queue, batch) = setup.split_once(':').ok_or(USAGE)?;
    let (race, batch) = (Race::new(url, count.parse()?).await?, batch.parse()?);
    let elapsed = match queue {
        "twin" => twin::run(&race, batch).await?,
        "pgmq" => on_pgmq::run(&race, batch).await?,
        "graphile_worker" => on_graphile::run(&race, batch).await?,
        "apalis" => on_apalis::run(&race, batch).await?,
        _ => return Err(USAGE.into()),
    };
    println!("{}", elapsed.as_secs_f64());
    Ok(())
}
