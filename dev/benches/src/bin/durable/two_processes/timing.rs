//! Times a message from a sender to a worker in another process. The program `durable-rivals` includes this file.
//!
//! The sender starts the worker from its own executable. The worker prints a line with the system time for each mark that it passes.

#![allow(clippy::disallowed_methods, reason = "the rivals have no `Env`")]

use std::{
    collections::HashMap,
    env, io,
    process::Stdio,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::workloads::{Result, Run};

pub(crate) const WORKLOAD: &str = "two-processes";

/// The rows that a rival has too.
pub(crate) const SIGNAL: &str = "signal";
pub(crate) const IN_TRANSACTION: &str = "task in a transaction";

/// The marks. A workflow is about to wait, and a sample has ended.
pub(crate) const WAITING: &str = "waiting";
pub(crate) const REACHED: &str = "reached";
const READY: &str = "ready";

/// The variable that is set in the worker.
const IS_WORKER: &str = "POSTRIDER_BENCHMARK_WORKER";

/// The discarded samples of each row. They open connections, declare queues and prepare statements.
const WARM_UP: u64 = 2;

/// For the start of the worker, and for each sample.
const MAX_WAIT: Duration = Duration::from_secs(60);

pub(crate) fn is_worker() -> bool {
    env::var_os(IS_WORKER).is_some()
}

/// Reports that the worker has passed a mark in the sample with this number. Only the first report counts, so a replay may repeat it.
pub(crate) fn mark(name: &str, number: u64) {
    println!("{name} {number} {}", now().as_micros());
}

/// Reports that the worker is ready. Returns when its input closes, so that it does not outlive a killed sender.
pub(crate) async fn serve() -> Result {
    mark(READY, 0);
    spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await??;
    Ok(())
}

/// The clock of both processes.
pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub(crate) fn between(began: Duration, ended: Duration) -> Result<Duration> {
    Ok(ended.checked_sub(began).ok_or("the system clock has gone back")?)
}

/// Lets both processes become idle, for 250 to 350 ms. Steps of the golden ratio spread the samples evenly between two polls.
pub(crate) async fn rest(number: u64) {
    sleep(Duration::from_micros(250_000 + number * 61_803 % 100_000)).await;
}

/// The worker, as the sender sees it. Dropping it kills the process.
pub(crate) struct Worker {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// The times of the marks so far, by their names and numbers.
    marks: HashMap<String, Duration>,
    samples: u64,
    /// Numbers begin at 0, and continue from row to row.
    next_number: u64,
}

impl Worker {
    /// Starts this program again with the same arguments, and waits until it is ready.
    pub(crate) async fn start(run: &Run) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.args(env::args_os().skip(1)).env(IS_WORKER, "1").kill_on_drop(true);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().ok_or("the worker has no output")?;
        let (lines, marks) = (BufReader::new(output).lines(), HashMap::new());
        let mut worker = Self { process, lines, marks, samples: run.count.max(1), next_number: 0 };
        let ready = timeout(MAX_WAIT, worker.wait_for(READY, 0)).await;
        ready.map_err(|_| format!("the worker is not ready after {MAX_WAIT:?}"))??;
        Ok(worker)
    }

    /// Takes the samples of a row, and prints a line of JSON with their median and maximum in milliseconds.
    pub(crate) async fn measure(
        &mut self,
        row: &str,
        sample: impl AsyncFn(&mut Self, u64) -> Result<Duration>,
    ) -> Result {
        let mut millis = Vec::new();
        for index in 0..WARM_UP + self.samples {
            let number = self.next_number;
            self.next_number += 1;
            let latency = timeout(MAX_WAIT, Box::pin(sample(self, number)))
                .await
                .unwrap_or_else(|_| Err(format!("it has not ended after {MAX_WAIT:?}").into()))
                .map_err(|error| format!("sample {index} of `{row}` has failed: {error}"))?;
            millis.extend((index >= WARM_UP).then_some(latency.as_secs_f64() * 1e3));
        }
        millis.sort_by(f64::total_cmp);
        let figures = [millis[millis.len() / 2], millis[millis.len() - 1]];
        println!("{}", serde_json::to_string(&(row, figures))?);
        Ok(())
    }

    /// Rests, and then returns the time from the beginning of `send` to the mark [`REACHED`].
    pub(crate) async fn time(
        &mut self,
        number: u64,
        send: impl AsyncFnOnce() -> Result,
    ) -> Result<Duration> {
        rest(number).await;
        let began = now();
        send().await?;
        between(began, self.wait_for(REACHED, number).await?)
    }

    /// Returns the time at which the worker has first passed a mark.
    pub(crate) async fn wait_for(&mut self, name: &str, number: u64) -> Result<Duration> {
        let awaited = format!("{name} {number}");
        while !self.marks.contains_key(&awaited) {
            let Some(line) = self.lines.next_line().await? else {
                return Err(
                    format!("the worker has ended with {}", self.process.wait().await?).into()
                );
            };
            let parsed =
                line.rsplit_once(' ').and_then(|(mark, time)| Some((mark, time.parse().ok()?)));
            let (mark, micros) =
                parsed.ok_or_else(|| format!("the worker has printed `{line}`"))?;
            self.marks.entry(mark.to_owned()).or_insert(Duration::from_micros(micros));
        }
        Ok(self.marks[&awaited])
    }
}
