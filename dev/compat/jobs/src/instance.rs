//! An instance of a service, which a test controls step by step.

use std::{collections::HashMap, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider::{
    Batch, BatchLimits, Context, Defaults, HandlerError, Limit, Naming, RetryPolicy, Schedule,
    Scheduler, Store, SubmitOptions, Task, Transport, WorkQueue, Worker, schedule::Missed,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::sleep,
};

use crate::support::{DAY, TIMEOUT};

/// The number of both limits.
pub const LIMIT: u32 = 2;

const PAUSE: Duration = Duration::from_millis(200);

/// The version of Postrider in an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Version {
    /// An earlier release.
    Released,
    /// The code of this checkout.
    Today,
}

/// A queue with its worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Queue {
    /// Postpones its jobs until the instance is [unblocked](Command::Unblock).
    Postponing,
    /// Runs [`LIMIT`] jobs at once, and holds them until the instance is unblocked.
    Slots,
    /// Runs [`LIMIT`] jobs a day.
    Rate,
    /// Handles batches, in which each job with an odd number fails once.
    Batches,
    /// Handles the jobs of the schedule. Consecutive ticks have consecutive numbers.
    Ticks,
}

impl Queue {
    /// Returns its name in the broker.
    pub fn name(self) -> String {
        format!("{self:?}.{}", Job::QUEUE)
    }

    /// A type of task has one queue, so each worker has a prefix.
    fn on(self, transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
        Defaults::new().naming(Naming::default().prefixed(&format!("{self:?}."))).on(transport)
    }
}

/// What a test asks of an instance.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Command {
    /// Starts a worker.
    Start(Queue),
    /// Begins to stop a worker, without waiting for its handlers.
    Stop(Queue),
    /// Submits the job with this number as a stored task.
    Submit(Queue, i64),
    /// Lets the handlers finish their jobs from now on.
    Unblock,
    /// Starts the scheduler.
    StartScheduler,
    /// Stops the scheduler.
    StopScheduler,
}

/// What an instance has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// It has connected, or carried out a command.
    Ready,
    /// A handler has begun with the job that has this number.
    Started(Queue, i64),
    /// A handler is about to succeed.
    Completed(Run),
}

/// A successful call of a handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The queue of the job.
    pub queue: Queue,
    /// The number of the job.
    pub number: i64,
    /// The version that has submitted the job, or committed its tick.
    pub submitter: Version,
    /// The version that has handled it.
    pub handler: Version,
    /// The attempt, from 1.
    pub attempt: u32,
    /// When the handler began.
    pub start: DateTime<Utc>,
    /// When it ended.
    pub end: DateTime<Utc>,
}

#[derive(Serialize, Deserialize)]
struct Job {
    number: i64,
    submitter: Version,
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

#[derive(Clone)]
struct Handler {
    version: Version,
    queue: Queue,
    is_unblocked: watch::Receiver<bool>,
    report: Arc<dyn Fn(Report) + Send + Sync>,
}

impl Handler {
    async fn handle(mut self, job: Job, context: Context) -> Result<(), HandlerError> {
        let (queue, Job { number, submitter }) = (self.queue, job);
        let (start, attempt) = (context.env().timestamp(), context.attempt());
        (self.report)(Report::Started(queue, number));
        let is_blocked = !*self.is_unblocked.borrow();
        match queue {
            Queue::Postponing if is_blocked => return Err(HandlerError::postpone(PAUSE)),
            Queue::Batches if number % 2 == 1 && attempt == 1 => {
                return Err(HandlerError::transient("not yet"));
            }
            Queue::Slots => {
                self.is_unblocked.wait_for(|it| *it).await.unwrap();
                // Long enough for other jobs to overlap with it, unless the limit holds.
                sleep(PAUSE / 10).await;
            }
            _ => {}
        }
        let (handler, end) = (self.version, context.env().timestamp());
        let run = Run { queue, number, submitter, handler, attempt, start, end };
        (self.report)(Report::Completed(run));
        Ok(())
    }

    async fn handle_batch(self, batch: Batch<Job>) -> Vec<Result<(), HandlerError>> {
        let (jobs, contexts) = batch.into_parts();
        let mut outcomes = Vec::new();
        for (job, context) in jobs.into_iter().zip(contexts) {
            outcomes.push(self.clone().handle(job, context).await);
        }
        outcomes
    }

    fn into_worker(self, store: &Arc<dyn Store>) -> Worker {
        let retry = RetryPolicy::never().with_delayed(1).with_delay(PAUSE, 1.0, PAUSE);
        let worker = Worker::new(Job::QUEUE).store(store).retry(retry);
        let worker = match self.queue {
            // No pause of the machine ends this lease.
            Queue::Slots => worker.limit(Limit::at_once(LIMIT).by(|_: &Job| "anna").lease(DAY)),
            Queue::Rate => worker.limit(Limit::per(LIMIT, DAY).named("printer")),
            Queue::Postponing | Queue::Ticks => worker,
            Queue::Batches => {
                return worker.on_batch(BatchLimits::new(4, PAUSE), move |batch: Batch<Job>| {
                    let handler = self.clone();
                    async move { Ok(handler.handle_batch(batch).await) }
                });
            }
        };
        worker.on(move |job: Job, context| self.clone().handle(job, context))
    }
}

fn schedule(submitter: Version) -> Schedule {
    let interval = i64::try_from(PAUSE.as_millis()).unwrap();
    Schedule::every("ticks", PAUSE)
        .submit(move |tick| Job { number: tick.time.timestamp_millis() / interval, submitter })
        .missed(Missed::RunUpTo(10_000))
}

/// Carries out commands until their channel is closed, and then stops.
///
/// # Panics
///
/// If an operation fails.
pub async fn serve(
    version: Version,
    broker: &str,
    store: &str,
    mut commands: mpsc::UnboundedReceiver<Command>,
    report: impl Fn(Report) + Send + Sync + 'static,
) {
    let transport = postrider::connect(broker).await.unwrap();
    let store = postrider::store(store).await.unwrap();
    let mut submitters = HashMap::new();
    for queue in [Queue::Postponing, Queue::Slots, Queue::Rate, Queue::Batches] {
        let submitter = WorkQueue::builder(&queue.on(&transport)).store(&store);
        submitters.insert(queue, submitter.connect().await.unwrap());
    }
    let (report, unblock) = (Arc::new(report), watch::Sender::new(false));
    let (mut workers, mut stopping, mut scheduler) = (HashMap::new(), JoinSet::new(), None);
    report(Report::Ready);
    while let Some(command) = commands.recv().await {
        match command {
            Command::Start(queue) => {
                let (is_unblocked, report) = (unblock.subscribe(), Arc::clone(&report));
                let worker = Handler { version, queue, is_unblocked, report }.into_worker(&store);
                workers.insert(queue, worker.start(&queue.on(&transport)).await.unwrap());
            }
            Command::Stop(queue) => {
                stopping.spawn(workers.remove(&queue).unwrap().stop(TIMEOUT));
            }
            Command::Submit(queue, number) => {
                let (job, options) =
                    (Job { number, submitter: version }, SubmitOptions::default().stored());
                submitters[&queue].submit_with(&job, options).await.unwrap();
            }
            Command::Unblock => {
                unblock.send_replace(true);
            }
            Command::StartScheduler => {
                let starting = Scheduler::new(&store).schedule(schedule(version));
                scheduler = Some(starting.start(&Queue::Ticks.on(&transport)).await.unwrap());
            }
            Command::StopScheduler => {
                scheduler.take().unwrap().stop(TIMEOUT).await;
            }
        }
        report(Report::Ready);
    }
    for worker in workers.into_values() {
        stopping.spawn(worker.stop(TIMEOUT));
    }
    stopping.join_all().await;
    transport.close(TIMEOUT).await.unwrap();
}
