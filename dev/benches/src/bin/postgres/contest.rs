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
const RIVALS: [&str; 3] = ["pgmq", "graphile_worker", "apalis"];
const QUEUES: [&str; 4] = [POSTRIDER, RIVALS[0], RIVALS[1], RIVALS[2]];

/// How many tasks a worker claims at once.
const BATCHES: [u16; 3] = [100, 1_000, 5_000];

pub(crate) async fn run(rivals: &Path, count: u64, rounds: u32) -> Result {
    let speed = async |queue, batch| {
        let seconds = with_database(async |url| match queue {
            POSTRIDER => postrider(url, Some(batch), count).await,
            _ => rival(rivals, &format!("{queue}:{batch}"), url, count).await,
        });
        Result::Ok(count as f64 / seconds.await?)
    };
    println!("per second with batches of {BATCHES:?}");
    let mut fastest = [(0.0, 0); QUEUES.len()];
    for (queue, fastest) in QUEUES.into_iter().zip(&mut fastest) {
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
    let comparison = |title| Comparison::new(title, vec![Metric::new("per second", 0)], QUEUES);
    let mut tuned = comparison(format!("{count} tasks, in batches of {batches:?}"))
        .with_targets(RIVALS.map(|rival| Target::at_least(rival, "per second", 1.0)));
    let mut default = comparison("the same, but Postrider with default options".to_owned());
    for _ in 0..rounds {
        let seconds = with_database(async |url| postrider(url, None, count).await).await?;
        default.record(0, vec![count as f64 / seconds]);
        for (index, (queue, batch)) in QUEUES.into_iter().zip(batches).enumerate() {
            let speed = speed(queue, batch).await?;
            tuned.record(index, vec![speed]);
            if queue != POSTRIDER {
                default.record(index, vec![speed]);
            }
        }
    }
    println!("\n{tuned}\n{default}");
    Ok(())
}

/// Returns seconds.
async fn postrider(url: &str, prefetch: Option<u16>, count: u64) -> Result<f64> {
    let mut load = Load::start(url, prefetch).await?;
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
