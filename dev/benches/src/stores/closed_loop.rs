//! Callers that each start their next operation when the last one has ended.

use std::time::Duration;

use futures_util::future::try_join_all;
use postrider_core::Env;
use serde::Serialize;

use crate::process::cpu_time;

const WARM_UP: Duration = Duration::from_millis(700);

/// How many operations run at once, and for how long after a warm-up.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// The number of callers.
    pub at_once: usize,
    /// The measured time.
    pub duration: Duration,
}

/// The result of a [`Load`].
#[derive(Debug, Serialize)]
pub struct Speed {
    at_once: usize,
    ops: usize,
    per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    /// Without that of a database server.
    client_cpu_us_per_op: f64,
}

impl Load {
    /// Repeats the operation that `caller` returns for the number of each caller.
    pub(super) async fn run<O: Operation>(self, caller: impl Fn(usize) -> O) -> Speed {
        let env = Env::system();
        let (start, cpu) = (env.now() + WARM_UP, cpu_time("self").unwrap_or_default());
        let callers = (0..self.at_once).map(caller).map(|mut operation| {
            let env = env.clone();
            tokio::spawn(async move {
                let (mut times, mut runs) = (Vec::new(), 0);
                // On a slow machine, the warm-up may last beyond the end.
                while env.now() < start + self.duration || times.is_empty() {
                    let began = env.now();
                    operation.run(runs).await;
                    runs += 1;
                    times.extend((began >= start).then(|| env.now() - began));
                }
                (times, runs)
            })
        });
        let callers = try_join_all(callers).await.expect("no panic");
        let (elapsed, cpu) = (env.now() - start, cpu_time("self").unwrap_or_default() - cpu);
        let runs: u64 = callers.iter().map(|(_, runs)| runs).sum();
        let mut times: Vec<_> = callers.into_iter().flat_map(|(times, _)| times).collect();
        Speed {
            at_once: self.at_once,
            ops: times.len(),
            per_s: times.len() as f64 / elapsed.as_secs_f64(),
            p50_ms: percentile_ms(&mut times, 50),
            p99_ms: percentile_ms(&mut times, 99),
            client_cpu_us_per_op: cpu.as_secs_f64() * 1e6 / runs as f64,
        }
    }
}

/// The work of one caller.
pub(super) trait Operation: Send + 'static {
    /// `number` counts the earlier runs.
    fn run(&mut self, number: u64) -> impl Future<Output = ()> + Send;
}

pub(super) fn percentile_ms(times: &mut [Duration], percent: usize) -> f64 {
    let (_, time, _) = times.select_nth_unstable((times.len() - 1) * percent / 100);
    time.as_secs_f64() * 1e3
}
