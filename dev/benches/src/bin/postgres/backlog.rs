//! An outage of the worker: all tasks are submitted first, and then handled with default options.

use postrider::core::Env;
use postrider_benches::{
    postgres::{Result, with_database},
    process::resident_kib,
    rounds::{Comparison, Metric, Target},
};

use crate::load::Load;

const METRICS: [&str; 2] = ["submitted per second", "handled per second"];

pub(crate) async fn run(long: u64, short: u64, rounds: u32) -> Result {
    let title = format!("a backlog of {long} tasks, and one of {short}");
    let metrics = METRICS.map(|name| Metric::new(name, 0)).to_vec();
    let mut comparison = Comparison::new(title, metrics, ["long", "short"])
        .with_targets(METRICS.map(|metric| Target::at_least("short", metric, 0.8)));
    for _ in 0..rounds {
        for (candidate, length) in [long, short].into_iter().enumerate() {
            comparison
                .record(candidate, with_database(async |url| measure(url, length).await).await?);
        }
    }
    let peak = resident_kib("VmHWM").div_ceil(1024);
    println!("{comparison}  peak memory of submitter and worker: {peak} MiB; target: at most 50");
    Ok(())
}

async fn measure(url: &str, length: u64) -> Result<Vec<f64>> {
    let mut load = Load::start(url).await?;
    load.stop_worker().await;
    let began = Env::system().now();
    load.submit(length).await?;
    let submitted = began.elapsed();
    load.start_worker().await?;
    load.drain().await?;
    let handled = began.elapsed() - submitted;
    load.finish().await?;
    Ok([submitted, handled].map(|time| length as f64 / time.as_secs_f64()).to_vec())
}
