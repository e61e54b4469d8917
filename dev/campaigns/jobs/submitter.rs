//! Submits and cancels tasks at random. It is never killed, so it knows each task.

use std::{pin::pin, sync::Arc, time::Duration};

use postrider::{
    CancelOutcome, MessageId, Store, SubmitOptions, Task, Tasks, Transport, WorkQueue,
    core::Env,
    reexports::chrono::{DateTime, Utc},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::jobs::{
    MAX_WAIT,
    instance::Program,
    job::{AT_ONCE, Batched, Expiring, Job, PER_PERIOD, Plan, Rate, Single, Slots},
};

const STEP: Duration = Duration::from_millis(200);

/// A new customer submits more than the limits admit after each this many steps.
const WAVE_EVERY: u64 = 12;

const TIME_TO_LIVE: Duration = Duration::from_millis(20);

const DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Submitted {
    pub(crate) id: MessageId,
    pub(crate) job: Job,
    /// What the cancellation has returned, and when.
    pub(crate) cancellation: Option<(CancelOutcome, DateTime<Utc>)>,
}

#[derive(Debug)]
pub(crate) struct Submitter {
    program: i32,
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    queue: WorkQueue,
    tasks: Tasks,
    random: Env,
}

/// The tasks that are being submitted or cancelled.
type Pending = JoinSet<Submitted>;

impl Submitter {
    pub(crate) async fn connect(program: &Program, random: Env) -> Self {
        let transport = postrider::connect(&program.broker).await.expect("a connection");
        let store = postrider::store(&program.database).await.expect("a store");
        let queue =
            WorkQueue::builder(&transport).store(&store).connect().await.expect("a work queue");
        let tasks = Tasks::new(&store).on(&transport);
        Self { program: program.number, transport, store, queue, tasks, random }
    }

    pub(crate) fn tasks(&self) -> Tasks {
        self.tasks.clone()
    }

    /// Submits tasks that expire, because there is no worker yet.
    pub(crate) async fn submit_expired(&self) -> Vec<Submitted> {
        let mut submitted = Vec::new();
        for _ in 0..3 {
            let job = self.job(Plan::Succeed, "expired", Duration::ZERO);
            let options = SubmitOptions::default().stored().with_ttl(TIME_TO_LIVE);
            let id = self
                .queue
                .submit_with(&Expiring(job.clone()), options)
                .await
                .expect("a submission");
            submitted.push(Submitted { id, job, cancellation: None });
        }
        sleep(TIME_TO_LIVE * 5).await;
        submitted
    }

    pub(crate) async fn submit_during(&self, kills: impl Future<Output = ()>) -> Vec<Submitted> {
        let (mut kills, mut pending) = (pin!(kills), Pending::new());
        for step in 0.. {
            self.step(step, &mut pending);
            if timeout(STEP, &mut kills).await.is_ok() {
                break;
            }
        }
        pending.join_all().await
    }

    fn step(&self, step: u64, pending: &mut Pending) {
        self.submit(Single, "any", pending);
        self.submit(Batched, "any", pending);
        if step.is_multiple_of(4) {
            self.submit(Expiring, "any", pending);
        }
        if step.is_multiple_of(WAVE_EVERY) {
            let customer = format!("customer {step}");
            for _ in 0..2 * PER_PERIOD + 1 {
                self.submit(Rate, &customer, pending);
            }
            for _ in 0..4 * AT_ONCE {
                self.submit(Slots, &customer, pending);
            }
        }
    }

    fn job(&self, plan: Plan, key: &str, delay: Duration) -> Job {
        let not_before = self.transport.env().timestamp_after(delay);
        Job { program: self.program, plan, key: key.to_owned(), not_before }
    }

    fn one_in(&self, count: u64) -> bool {
        self.random.random().is_multiple_of(count)
    }

    fn submit<T: Task>(&self, task: fn(Job) -> T, key: &str, pending: &mut Pending) {
        let plan = match self.random.random() % 10 {
            0 => Plan::Fail,
            1 => Plan::FailOnce,
            2 => Plan::PostponeTwice,
            3 if T::TYPE == Single::TYPE => Plan::AwaitCancellation,
            _ => Plan::Succeed,
        };
        let (options, is_delayed) = (SubmitOptions::default().stored(), self.one_in(10));
        let (options, delay) = match () {
            () if T::TYPE == Expiring::TYPE => (options.with_ttl(TIME_TO_LIVE), Duration::ZERO),
            () if is_delayed => (options.with_delay(DELAY), DELAY),
            () => (options, Duration::ZERO),
        };
        let job = self.job(plan, key, delay);
        let (task, uses_outbox) = (task(job.clone()), self.one_in(4));
        let (queue, store) = (self.queue.clone(), Arc::clone(&self.store));
        let is_cancelled =
            plan == Plan::AwaitCancellation || self.one_in(if is_delayed { 2 } else { 8 });
        let (tasks, pause) = (self.tasks(), DELAY.mul_f64(self.random.random_unit().powi(2)));
        pending.spawn(async move {
            let id = if uses_outbox {
                let (id, changes) = queue.outbox_with_id(&task, &options).expect("changes");
                store.commit(changes).await.expect("a commit");
                id
            } else {
                queue.submit_with(&task, options).await.expect("a submission")
            };
            let mut cancellation = None;
            if is_cancelled {
                sleep(pause).await;
                let outcome = tasks.cancel(&id).await.expect("a cancellation");
                cancellation = Some((outcome, Env::system().timestamp()));
            }
            Submitted { id, job, cancellation }
        });
    }

    pub(crate) async fn close(self) {
        self.transport.close(MAX_WAIT).await.expect("closing");
    }
}
