//! A submitter and a worker, each with a transport of its own, as in separate programs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider::{Running, Task, Transport, WorkQueue, Worker, core::Env};
use postrider_benches::postgres::{Result, connect};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_postgres::Client;

/// As in `dev/benches/rivals`.
pub(crate) const SUBMITTED_AT_ONCE: u64 = 1_000;
const LOOK_AGAIN: Duration = Duration::from_millis(2);

const MAX_STANDSTILL: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
struct Job {
    number: u64,
    text: String,
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

pub(crate) struct Load {
    pub(crate) database: Client,
    transports: [Arc<dyn Transport>; 2],
    queue: WorkQueue,
    running: Option<Running>,
    submitted: u64,
    handled: Arc<Handled>,
}

#[derive(Debug, Default)]
struct Handled {
    count: AtomicU64,
    sum: AtomicU64,
}

impl Load {
    /// Starts the worker, and passes one batch as a warm-up.
    pub(crate) async fn start(url: &str) -> Result<Self> {
        let transports = [postrider::connect(url).await?, postrider::connect(url).await?];
        let mut load = Self {
            database: connect(url).await?,
            queue: WorkQueue::new(&transports[0]).await?,
            transports,
            running: None,
            submitted: 0,
            handled: Arc::default(),
        };
        load.start_worker().await?;
        load.submit(SUBMITTED_AT_ONCE).await?;
        load.drain().await?;
        Ok(load)
    }

    pub(crate) async fn start_worker(&mut self) -> Result {
        let handled = Arc::clone(&self.handled);
        let worker = Worker::new(Job::TYPE).on(move |job: Job, _| {
            handled.sum.fetch_add(job.number, Ordering::Relaxed);
            handled.count.fetch_add(1, Ordering::Release);
            async { Ok(()) }
        });
        self.running = Some(worker.start(&self.transports[1]).await?);
        Ok(())
    }

    pub(crate) async fn stop_worker(&mut self) {
        if let Some(running) = self.running.take() {
            running.stop(MAX_STANDSTILL).await;
        }
    }

    pub(crate) async fn submit(&mut self, count: u64) -> Result {
        let end = self.submitted + count;
        while self.submitted < end {
            let numbers = self.submitted..end.min(self.submitted + SUBMITTED_AT_ONCE);
            let jobs: Vec<_> =
                numbers.map(|number| Job { number, text: "x".repeat(200) }).collect();
            self.submitted += self.queue.submit_all(&jobs).await?.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn handled(&self) -> u64 {
        self.handled.count.load(Ordering::Acquire)
    }

    /// Waits until at most so many tasks are not handled.
    pub(crate) async fn wait_for_backlog(&self, length: u64) -> Result {
        let mut progress = (self.handled(), Env::system().now());
        while self.handled() + length < self.submitted {
            sleep(LOOK_AGAIN).await;
            if self.handled() > progress.0 {
                progress = (self.handled(), Env::system().now());
            } else if progress.1.elapsed() > MAX_STANDSTILL {
                return Err("the worker is stuck".into());
            }
        }
        Ok(())
    }

    /// Waits until the server has all acknowledgements.
    pub(crate) async fn drain(&self) -> Result {
        self.wait_for_backlog(0).await?;
        let unfinished = "select from postrider_broker.messages where holder > 0 limit 1";
        while self.database.query_opt(unfinished, &[]).await?.is_some() {
            sleep(LOOK_AGAIN).await;
        }
        Ok(())
    }

    /// Fails unless each task was handled once.
    pub(crate) async fn finish(mut self) -> Result {
        self.stop_worker().await;
        for transport in &self.transports {
            transport.close(MAX_STANDSTILL).await?;
        }
        let handled = (self.handled(), self.handled.sum.load(Ordering::Acquire));
        if handled == (self.submitted, (0..self.submitted).sum()) {
            Ok(())
        } else {
            Err("tasks were lost or repeated".into())
        }
    }
}
