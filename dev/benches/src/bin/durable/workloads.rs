//! The workloads and their timing. The programs of the rivals include this file, so that all contestants do the same.

#![allow(clippy::disallowed_methods, reason = "the rivals have no `Env`")]

use std::{
    error::Error,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::{sync::Notify, time::sleep};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Each adds 1 to the input of its workflow, as a closure, a child or a task.
pub(crate) const STEPS: [&str; 4] = ["first", "second", "third", "fourth"];

const BULK: u64 = 1_000;
const CALLERS: usize = 64;

/// Lets the worker become idle before the next task.
const REST: Duration = Duration::from_millis(20);

static HANDLED: AtomicU64 = AtomicU64::new(0);
static SUM: AtomicU64 = AtomicU64::new(0);
static AWAITED: AtomicU64 = AtomicU64::new(0);
static REACHED: Notify = Notify::const_new();

pub(crate) fn text() -> String {
    "x".repeat(200)
}

/// The whole work of a task.
pub(crate) fn handle(number: u64) {
    SUM.fetch_add(number, Ordering::SeqCst);
    if HANDLED.fetch_add(1, Ordering::SeqCst) + 1 == AWAITED.load(Ordering::SeqCst) {
        REACHED.notify_one();
    }
}

async fn handled(count: u64) {
    AWAITED.store(count, Ordering::SeqCst);
    while HANDLED.load(Ordering::SeqCst) < count {
        REACHED.notified().await;
    }
}

/// One measurement, in a process and a database of its own.
pub(crate) struct Run {
    pub(crate) contestant: String,
    pub(crate) workload: String,
    pub(crate) url: String,
    pub(crate) count: u64,
}

impl Run {
    pub(crate) fn parse(arguments: Vec<String>) -> Result<Self> {
        let [contestant, workload, url, count] =
            <[String; 4]>::try_from(arguments).or(Err("expected CONTESTANT WORKLOAD URL COUNT"))?;
        Ok(Self { contestant, workload, url, count: count.parse()? })
    }

    /// Returns tasks a second, or for `latency` the median in milliseconds. `stop` ends when the worker has recorded all tasks.
    pub(crate) async fn tasks<T>(
        &self,
        task: impl Fn(u64) -> T,
        submit: impl AsyncFn(T) -> Result,
        submit_all: impl AsyncFn(Vec<T>) -> Result,
        stop: impl Future<Output = Result>,
    ) -> Result<f64> {
        submit(task(0)).await?;
        handled(1).await;
        let (numbers, mut latencies, began) = (1..=self.count, Vec::new(), Instant::now());
        match &*self.workload {
            "bulk" => {
                for first in numbers.step_by(BULK as usize) {
                    submit_all((first..=self.count.min(first + BULK - 1)).map(&task).collect())
                        .await?;
                }
            }
            "singles" => {
                stream::iter(numbers)
                    .map(Ok)
                    .try_for_each_concurrent(CALLERS, |it| submit(task(it)))
                    .await?;
            }
            "latency" => {
                for number in numbers {
                    sleep(REST).await;
                    let submitted = Instant::now();
                    submit(task(number)).await?;
                    handled(number + 1).await;
                    latencies.push(submitted.elapsed());
                }
            }
            other => return Err(format!("`{other}` is no workload of tasks").into()),
        }
        handled(self.count + 1).await;
        stop.await?;
        let rate = self.count as f64 / began.elapsed().as_secs_f64();
        if SUM.load(Ordering::SeqCst) != (1..=self.count).sum::<u64>() {
            return Err("a task was lost or ran twice".into());
        }
        latencies.sort_unstable();
        Ok(latencies.get(latencies.len() / 2).map_or(rate, |median| median.as_secs_f64() * 1e3))
    }

    /// Returns workflows a second.
    pub(crate) async fn workflows(&self, run: impl AsyncFn(u64) -> Result<u64>) -> Result<f64> {
        let check = async |input| match run(input).await? == input + STEPS.len() as u64 {
            true => Result::Ok(()),
            false => Err("a workflow has a wrong result".into()),
        };
        check(0).await?;
        let (at_once, began) =
            (if self.workload.starts_with("one-") { 1 } else { CALLERS }, Instant::now());
        stream::iter(1..=self.count).map(Ok).try_for_each_concurrent(at_once, check).await?;
        Ok(self.count as f64 / began.elapsed().as_secs_f64())
    }
}
