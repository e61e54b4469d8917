//! As many tasks as a worker with default options handles, for a long time.

use std::time::Duration;

use postrider::core::Env;
use postrider_benches::postgres::Result;

use crate::load::{Load, SUBMITTED_AT_ONCE};

const PERIODS: usize = 20;

/// The submitter waits at this length, so that the size of the tables shows only what was not freed.
const BACKLOG: u64 = 5_000;

const SIZE: &str = "select sum(pg_total_relation_size(oid))::float8 / 1048576 from pg_class
    where relnamespace = 'postrider_broker'::regnamespace and relkind = 'r'";

pub(crate) async fn run(url: &str, period: Duration) -> Result {
    let mut load = Load::start(url, None).await?;
    println!("period  per second  MiB of tables and indexes");
    let mut periods = Vec::new();
    for number in 1..=PERIODS {
        let (began, handled) = (Env::system().now(), load.handled());
        while began.elapsed() < period {
            load.submit(SUBMITTED_AT_ONCE).await?;
            load.wait_for_backlog(BACKLOG).await?;
        }
        let speed = (load.handled() - handled) as f64 / began.elapsed().as_secs_f64();
        let size: f64 = load.database.query_one(SIZE, &[]).await?.get(0);
        println!("{number:>6} {speed:>11.0} {size:>10.1}");
        periods.push([speed, size]);
    }
    load.drain().await?;
    let total = load.handled();
    load.finish().await?;
    let quarters: Vec<_> = periods.chunks(PERIODS / 4).collect();
    let sum =
        |quarter: usize, column: usize| quarters[quarter].iter().map(|it| it[column]).sum::<f64>();
    let [speed, size] = [0, 1].map(|column| sum(3, column) / sum(1, column));
    println!(
        "{total} tasks; last quarter relative to the second: speed {speed:.2}, size {size:.2}"
    );
    Ok(())
}
