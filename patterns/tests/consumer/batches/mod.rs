//! Batch handlers of workers and subscriptions.

pub(crate) mod collecting;
pub(crate) mod failures;
pub(crate) mod stopping;

use std::{future::pending, sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::{Batch, BatchLimits, HandlerError, RunStats, Running, Worker};

use crate::support::{Job, Log, Patterns, World, eventually, wait_for_dead_letters};

/// Longer than a test waits for anything.
const LONG: Duration = Duration::from_secs(240);

const SHORT: Duration = Duration::from_millis(20);

/// The numbers of the jobs in each call.
type Calls = Log<Vec<u32>>;

/// Adds a handler that logs its calls, and passes their numbers to `handler`.
fn batched<F>(
    worker: Worker,
    limits: BatchLimits,
    calls: &Calls,
    handler: impl Fn(Vec<u32>) -> F + Send + Sync + 'static,
) -> Worker
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let calls = calls.clone();
    worker.on_batch(limits, move |jobs: Batch<Job>| {
        let numbers: Vec<_> = jobs.iter().map(|job| job.number).collect();
        calls.push(numbers.clone());
        handler(numbers)
    })
}

async fn succeed(_numbers: Vec<u32>) -> Result<(), HandlerError> {
    Ok(())
}

async fn hang_on_seven(numbers: Vec<u32>) -> Result<(), HandlerError> {
    if numbers.contains(&7) { pending().await } else { Ok(()) }
}

fn sizes<T: Clone>(calls: &Log<Vec<T>>) -> Vec<usize> {
    calls.items().iter().map(Vec::len).collect()
}

/// Waits until `count` messages are acknowledged or dead-lettered.
#[track_caller]
fn ended(running: &Running, count: u64) -> impl Future<Output = RunStats> {
    eventually(|| running.stats(), move |stats| stats.acked + stats.dead_lettered >= count)
}

/// Waits for `count` dead letters, and returns their numbers and codes.
async fn dead_jobs(world: &World, on: &Arc<dyn Transport>, count: u64) -> Vec<(u64, String)> {
    let letters = wait_for_dead_letters(&world.dead_letters(on, &world.job_queue()), count).await;
    let read = |letter: &postrider_patterns::DeadMessage| {
        let body: serde_json::Value = rmp_serde::from_slice(&letter.message().body).unwrap();
        (body["params"]["number"].as_u64().unwrap(), letter.code().unwrap_or_default().to_owned())
    };
    letters.iter().map(read).collect()
}
