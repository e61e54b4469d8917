//! The program that is killed.

use std::{
    env,
    io::{read_to_string, stdin},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use postrider::{
    Batch, BatchLimits, Context, HandlerError, Limit, RetryPolicy, Schedule, Scheduler, Service,
    SubmitOptions, Task, Tick, WorkQueue, Worker,
    core::Env,
    reexports::chrono::{DateTime, Utc},
    schedule::Missed,
};
use postrider_compat_jobs::service::READY;
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::sleep};

use crate::jobs::{
    job::{
        AT_ONCE, Batched, Beat, Expiring, Job, PER_PERIOD, PERIOD, Plan, REFUSED, Rate, SCHEDULES,
        Single, Slots,
    },
    record::{Record, Run},
};

/// The variable of child processes with their [`Program`] as JSON.
pub(crate) const PROGRAM: &str = "POSTRIDER_JOBS_PROGRAM";

/// Long enough for runs to overlap, and for kills to meet them.
const WORK: Duration = Duration::from_millis(80);

const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Program {
    pub(crate) number: i32,
    pub(crate) broker: String,
    pub(crate) database: String,
    /// Whether the instances submit tasks too.
    pub(crate) submits: bool,
}

impl Program {
    pub(crate) fn of_this_process() -> Option<Self> {
        env::var(PROGRAM).ok().map(|json| serde_json::from_str(&json).expect("a program"))
    }

    /// Runs an instance until its standard input is closed.
    pub(crate) async fn serve(self) {
        let (program, since) = (self.number, Env::system().timestamp());
        let transport = postrider::connect(&self.broker).await.expect("a connection");
        let store = postrider::store(&self.database).await.expect("a store");
        let handlers =
            Arc::new(Handlers { program, since, record: Record::connect(&self.database).await });

        // Kills count as failures, and must not be the reason why a task fails.
        let retry = RetryPolicy::default()
            .with_immediate(0)
            .with_delayed(500)
            .with_delay(PAUSE, 1.0, PAUSE);
        let worker =
            |queue| Worker::new(queue).store(&store).retry(retry.clone()).delivery_limit(1_000);
        macro_rules! worker {
            ($task:ident, $method:ident) => {{
                let handlers = Arc::clone(&handlers);
                worker($task::TYPE).on_result(move |$task(job), context| {
                    Arc::clone(&handlers).$method(job, context)
                })
            }};
        }
        let rate = Limit::per(PER_PERIOD, PERIOD).by(|Rate(job): &Rate| job.key.clone());
        let slots = Limit::at_once(AT_ONCE).by(|Slots(job): &Slots| job.key.clone());
        let service = Service::new("jobs", &transport)
            .worker(worker!(Single, single))
            .worker(worker!(Expiring, single))
            .worker(worker!(Rate, single).limit(rate))
            .worker(worker!(Slots, single).limit(slots))
            .worker(worker!(Beat, beat))
            .worker(
                worker(Batched::TYPE).on_batch_result(BatchLimits::new(5, PAUSE), move |batch| {
                    Arc::clone(&handlers).batch(batch)
                }),
            )
            .scheduler(
                SCHEDULES
                    .into_iter()
                    .map(|it| schedule(program, it))
                    .fold(Scheduler::new(&store), Scheduler::schedule),
            );
        let _running = service.start().await.expect("a service");
        println!("{READY}");
        if self.submits {
            let queue = WorkQueue::builder(&transport).store(&store).connect().await;
            tokio::spawn(submit_for_a_while(queue.expect("a work queue"), program, since));
        }
        let _end = spawn_blocking(|| read_to_string(stdin())).await;
    }
}

fn schedule(program: i32, (name, interval): (&str, Duration)) -> Schedule {
    let options = SubmitOptions::default();
    let options = if name == "stored" { options.stored() } else { options };
    let beat = move |tick: &Tick| {
        let key = format!("tick {program} {} {};", tick.schedule, tick.time.timestamp_millis());
        Beat(Job { program, plan: Plan::Succeed, key, not_before: tick.time })
    };
    Schedule::every(name, interval).missed(Missed::RunUpTo(10_000)).submit_with(options, beat)
}

/// Ends, so that the campaign can wait for all tasks.
async fn submit_for_a_while(queue: WorkQueue, program: i32, not_before: DateTime<Utc>) {
    let task = Single(Job { program, plan: Plan::Succeed, key: "instance".into(), not_before });
    for _ in 0..40 {
        queue.submit_with(&task, SubmitOptions::default().stored()).await.expect("a submission");
        sleep(Duration::from_millis(50)).await;
    }
}

#[derive(Debug)]
struct Handlers {
    program: i32,
    since: DateTime<Utc>,
    record: Record,
}

impl Handlers {
    async fn work(&self, job: &Job, context: &Context) -> Run {
        let run = self.record.start(self.program, self.since, job, context).await;
        sleep(WORK).await;
        self.record.end(run, context.env().timestamp()).await;
        run
    }

    async fn finish(&self, job: &Job, run: Run, context: &Context) -> Result<i64, HandlerError> {
        match job.plan {
            Plan::Fail => return Err(refusal()),
            Plan::FailOnce if run.earlier == 0 => return Err(HandlerError::transient("planned")),
            Plan::PostponeTwice if run.earlier < 2 => return Err(HandlerError::postpone(PAUSE)),
            Plan::AwaitCancellation => {
                context.cancellation().cancelled().await;
                return Err(HandlerError::transient("cancelled"));
            }
            _ => {}
        }
        let result = context.completion().await?.reply(&run.number)?;
        self.record.commit(run, &result).await?;
        // A kill in this time repeats a task that is done.
        sleep(WORK / 2).await;
        Ok(run.number)
    }

    async fn single(self: Arc<Self>, job: Job, context: Context) -> Result<i64, HandlerError> {
        self.finish(&job, self.work(&job, &context).await, &context).await
    }

    async fn beat(self: Arc<Self>, job: Job, context: Context) -> Result<i64, HandlerError> {
        if job.key.contains("stored") {
            return self.single(job, context).await;
        }
        Ok(self.work(&job, &context).await.number)
    }

    /// One bad task fails the whole call, as it would fail one SQL statement.
    async fn batch(
        self: Arc<Self>,
        batch: Batch<Batched>,
    ) -> Result<Vec<Result<i64, HandlerError>>, HandlerError> {
        let jobs = || batch.iter().map(|Batched(job)| job).zip(batch.contexts());
        let runs = join_all(jobs().map(|(job, context)| self.work(job, context))).await;
        if jobs().any(|(job, _)| job.plan == Plan::Fail) {
            return Err(refusal());
        }
        Ok(join_all(jobs().zip(runs).map(|((job, context), run)| self.finish(job, run, context)))
            .await)
    }
}

fn refusal() -> HandlerError {
    HandlerError::rejected(REFUSED, "planned")
}
