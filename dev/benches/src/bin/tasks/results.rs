//! Tasks with stored results, from the first submission until all results are stored.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use postrider::{MessageId, SubmitOptions, Tasks, WorkQueue, core::Env};
use postrider_benches::{
    postgres::variable,
    rounds::{Comparison, Metric, Target},
};
use tokio::process::Command;

use crate::{
    Result,
    place::Place,
    worker::{Job, Process, Role},
};

const CELERY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/systems/celery_results.py");

/// As in the program for Celery.
const WARM_UP: u64 = 100;

/// The number of Celery's workers, their pool and its concurrency.
const SETUPS: [&str; 8] = [
    "1:solo:1",
    "2:solo:1",
    "4:solo:1",
    "1:prefork:2",
    "1:prefork:4",
    "1:prefork:8",
    "1:threads:4",
    "2:threads:4",
];

pub(crate) async fn compare(count: u64, rounds: u32, setup: Option<&str>) -> Result<Comparison> {
    let setup = match setup {
        Some(setup) => setup,
        None => fastest_setup(count.div_ceil(4)).await?,
    };
    let title = format!("{count} tasks with stored results; Celery with {setup}");
    let mut comparison =
        Comparison::new(title, vec![Metric::new("per second", 0)], ["postrider", "celery"])
            .with_targets([Target::at_least("celery", "per second", 5.0)]);
    for _ in 0..rounds {
        comparison.record(0, vec![Place::with(async |place| postrider(place, count).await).await?]);
        comparison.record(1, vec![celery(count, setup).await?]);
    }
    Ok(comparison)
}

async fn fastest_setup(count: u64) -> Result<&'static str> {
    println!("Celery's workers:pool:concurrency, {count} tasks, per second");
    let mut fastest = (0.0, "");
    for setup in SETUPS {
        let speed = celery(count, setup).await?;
        println!("  {setup:<32} {speed:>9.0}");
        if speed > fastest.0 {
            fastest = (speed, setup);
        }
    }
    Ok(fastest.1)
}

/// Returns tasks per second.
async fn celery(count: u64, setup: &str) -> Result<f64> {
    let mut python =
        Command::new(format!("{}/python/bin/python", variable("POSTRIDER_PRODUCERS")?));
    python.arg(CELERY).arg(count.to_string()).args(setup.split(':'));
    let run = async |place: &Place| {
        place.pass_to(&mut python);
        Ok(python.output().await?)
    };
    let output = Place::with(run).await?;
    // Its workers print lines too.
    let seconds =
        String::from_utf8_lossy(&output.stdout).lines().find_map(|line| line.parse::<f64>().ok());
    match seconds {
        Some(seconds) if output.status.success() => Ok(count as f64 / seconds),
        _ => Err(format!("Celery has failed: {}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}

/// Returns tasks per second.
async fn postrider(place: &Place, count: u64) -> Result<f64> {
    let (transport, store) =
        (postrider::connect(&place.broker).await?, postrider::store(&place.database).await?);
    let queue = WorkQueue::builder(&transport).store(&store).connect().await?;
    let submit = async |count| {
        let jobs: Vec<_> = (0..count).map(Job::new).collect();
        queue.submit_all_with(&jobs, SubmitOptions::default().stored()).await
    };
    let mut worker = Process::spawn(place, Role::Results).await?;
    worker.acknowledged(0).await?;
    submit(WARM_UP).await?;
    worker.acknowledged(WARM_UP).await?;

    let began = Env::system().now();
    let ids = submit(count).await?;
    // A task is acknowledged after its result is stored.
    worker.acknowledged(WARM_UP + count).await?;
    let elapsed = began.elapsed();

    // Without the worker, no result can be stored after the measured time.
    drop(worker);
    let tasks = Tasks::new(&store);
    let verify = async |(number, id): (u64, MessageId)| -> Result {
        let result: u64 = tasks.get(&id).await?.ok_or("a task has no record")?.result()?;
        if result == Job::new(number).result() {
            Ok(())
        } else {
            Err(format!("task {number} has a wrong result").into())
        }
    };
    stream::iter((0..).zip(ids)).map(Ok).try_for_each_concurrent(8, verify).await?;
    transport.close(Duration::from_secs(10)).await?;
    Ok(count as f64 / elapsed.as_secs_f64())
}
