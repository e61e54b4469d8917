//! As many tasks as a worker with default options handles, for a long time.

use std::time::Duration;

use postrider::core::Env;
use postrider_benches::{
    postgres::{Result, with_database},
    rounds::{Comparison, Metric},
};

use crate::load::{Load, SUBMITTED_AT_ONCE};

const PERIODS: u32 = 20;

/// Limits the waiting tasks, so that the tables grow only if dead rows remain.
const BACKLOG: u64 = 5_000;

const SIZE: &str = "select sum(pg_total_relation_size(oid))::float8 / 1048576 from pg_class
    where relnamespace = 'postrider_broker'::regnamespace and relkind = 'r'";

pub(crate) async fn run(url: &str, period: Duration, rounds: u32) -> Result {
    let mut used = Load::start(url).await?;
    println!("period  per second  MiB of tables and indexes");
    for number in 1..=PERIODS {
        let speed = speed(&mut used, period).await?;
        let size: f64 = used.database.query_one(SIZE, &[]).await?.get(0);
        println!("{number:>6} {speed:>11.0} {size:>10.1}");
    }
    // The speed of a machine drifts too, so only a ratio shows what the load has done.
    let title = format!("after {} tasks, and on a new database", used.handled());
    let mut comparison =
        Comparison::new(title, vec![Metric::new("per second", 0)], ["used", "new"]);
    let compare = async |url: &str| {
        let mut new = Load::start(url).await?;
        for _ in 0..rounds {
            comparison.record(0, vec![speed(&mut used, period / 10).await?]);
            comparison.record(1, vec![speed(&mut new, period / 10).await?]);
        }
        new.finish().await
    };
    with_database(compare).await?;
    println!("\n{comparison}");
    used.finish().await
}

/// Returns tasks per second.
async fn speed(load: &mut Load, time: Duration) -> Result<f64> {
    let (began, handled) = (Env::system().now(), load.handled());
    while began.elapsed() < time {
        load.submit(SUBMITTED_AT_ONCE).await?;
        load.wait_for_backlog(BACKLOG).await?;
    }
    load.drain().await?;
    Ok((load.handled() - handled) as f64 / began.elapsed().as_secs_f64())
}
