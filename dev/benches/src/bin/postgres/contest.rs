//! Tasks from the first submission until the server has all acknowledgements, beside other job queues.

use std::path::Path;

use postrider::core::Env;
use postrider_benches::{
    postgres::{Result, with_database},
    rounds::{Comparison, Metric, Target},
};
use tokio::process::Command;

use crate::load::Load;

const POSTRIDER: &str = "postrider";

/// The twin is pgmq with the guarantees of Postrider.
const TWIN: &str = "twin";
const RIVALS: [&str; 4] = [TWIN, "pgmq", "graphile_worker", "apalis"];

/// How many tasks a worker of a rival claims at once.
const BATCHES: [u16; 3] = [100, 1_000, 5_000];

/// Postrider's least speed, relative to a rival.
const TARGETS: [(&str, f64); 3] = [(TWIN, 0.95), ("graphile_worker", 2.0), ("apalis", 2.0)];

pub(crate) async fn run(rivals: &Path, count: u64, rounds: u32) -> Result {
    let own_speed = async || {
        Result::Ok(count as f64 / with_database(async |url| postrider(url, count).await).await?)
    };
    let speed = async |queue, batch| {
        let setup = format!("{queue}:{batch}");
        let seconds = with_database(async |url| rival(rivals, &setup, url, count).await);
        Result::Ok(count as f64 / seconds.await?)
    };
    println!("warm-up of Postrider: {:.0} per second", own_speed().await?);
    println!("per second with batches of {BATCHES:?}");
    let mut fastest = [(0.0, 0); RIVALS.len()];
    for (queue, fastest) in RIVALS.into_iter().zip(&mut fastest) {
        print!("  {queue:<32}");
        for batch in BATCHES {
            let speed = speed(queue, batch).await?;
            print!(" {speed:>9.0}");
            if speed > fastest.0 {
                *fastest = (speed, batch);
            }
        }
        println!();
    }

    let batches = fastest.map(|(_, batch)| batch);
    let title = format!(
        "{count} tasks; Postrider with default options, the others in batches of {batches:?}"
    );
    let targets = TARGETS.map(|(rival, ratio)| Target::at_least(rival, "per second", ratio));
    let queues = [POSTRIDER].into_iter().chain(RIVALS);
    let mut comparison =
        Comparison::new(title, vec![Metric::new("per second", 0)], queues).with_targets(targets);
    for _ in 0..rounds {
        comparison.record(0, vec![own_speed().await?]);
        for (index, (queue, batch)) in RIVALS.into_iter().zip(batches).enumerate() {
            comparison.record(index + 1, vec![speed(queue, batch).await?]);
        }
    }
    println!("\n{comparison}");
    Ok(())
}

/// Returns seconds.
async fn postrider(url: &str, count: u64) -> Result<f64> {
    let mut load = Load::start(url).await?;
    let began = Env::system().now();
    load.submit(count).await?;
    load.drain().await?;
    let elapsed = began.elapsed();
    load.finish().await?;
    Ok(elapsed.as_secs_f64())
}

/// Returns seconds.
async fn rival(program: &Path, setup: &str, url: &str, count: u64) -> Result<f64> {
    let mut command = Command::new(program);
    let output = command.args([setup, url, &count.to_string()]).kill_on_drop(true).output().await;
    let output = output.map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    let seconds = String::from_utf8_lossy(&output.stdout).trim().parse();
    seconds.map_err(|_| {
        format!("{setup} has failed: {}", String::from_utf8_lossy(&output.stderr)).into()
    })
}
