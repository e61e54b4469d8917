//! Limits by key over all instances.

pub(super) mod batches;
pub(super) mod failures;
mod link;
pub(super) mod operators;
pub(super) mod parking;
pub(super) mod rates;
pub(super) mod several;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::Transport;
use postrider_patterns::{
    Context, Limit, Running, Store, Task, TaskWithResult, WorkQueue, Worker, store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use self::link::Link;
use crate::support::{SECOND, World, three_attempts};

const MILLI: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Invoice {
    customer: String,
    number: u32,
}

impl Task for Invoice {
    const TYPE: &'static str = "invoice";
}

impl TaskWithResult for Invoice {
    type Output = ();
}

#[derive(Debug, Serialize, Deserialize)]
struct Reminder(Invoice);

impl Task for Reminder {
    const TYPE: &'static str = "reminder";
    const QUEUE: &'static str = Invoice::QUEUE;
}

fn invoice(customer: &str, number: u32) -> Invoice {
    Invoice { customer: customer.to_owned(), number }
}

fn by_customer(limit: Limit) -> Limit {
    limit.by(|task: &Invoice| task.customer.clone())
}

/// One call of a handler.
#[derive(Debug, Clone)]
struct Run {
    task: Invoice,
    start: Instant,
    /// Also set if it was dropped.
    end: Option<Instant>,
    is_done: bool,
}

#[derive(Debug, Clone, Default)]
struct Runs(Arc<Mutex<Vec<Run>>>);

struct Ending<'a>(&'a Runs, usize, &'a Context);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.0.lock().unwrap()[self.1].end = Some(self.2.env().now());
    }
}

impl Runs {
    async fn work(&self, task: Invoice, context: &Context, time: Duration) {
        let index = {
            let mut runs = self.0.lock().unwrap();
            runs.push(Run { task, start: context.env().now(), end: None, is_done: false });
            runs.len() - 1
        };
        let _ending = Ending(self, index, context);
        sleep(time).await;
        self.0.lock().unwrap()[index].is_done = true;
    }

    /// In the order of their starts.
    fn of(&self, customer: &str) -> Vec<Run> {
        self.0.lock().unwrap().iter().filter(|run| run.task.customer == customer).cloned().collect()
    }

    fn numbers(&self, customer: &str) -> Vec<u32> {
        self.of(customer).iter().map(|run| run.task.number).collect()
    }

    /// The number of different tasks that were completed.
    fn done(&self) -> usize {
        let runs = self.0.lock().unwrap();
        let done = runs.iter().filter(|run| run.is_done);
        done.map(|run| (&run.task.customer, run.task.number)).collect::<BTreeSet<_>>().len()
    }

    fn most_within(&self, customer: &str, period: Duration) -> usize {
        let runs = self.of(customer);
        let within = |index: usize| {
            runs[index..].partition_point(|it| it.start <= runs[index].start + period)
        };
        (0..runs.len()).map(within).max().unwrap_or(0)
    }

    fn most_at_once(&self, customer: &str) -> usize {
        let runs = self.of(customer);
        let at = |now: Instant| {
            runs.iter().filter(|it| it.start <= now && it.end.is_none_or(|end| end > now)).count()
        };
        runs.iter().map(|run| at(run.start)).max().unwrap_or(0)
    }

    /// From the first start to the last.
    fn span(&self, customer: &str) -> Duration {
        let runs = self.of(customer);
        runs[runs.len() - 1].start - runs[0].start
    }
}

/// Instances that share a store.
struct Billing {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    queue: WorkQueue,
    runs: Runs,
}

impl Billing {
    async fn new(world: &World) -> Self {
        let transport = world.transport().await;
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
        let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
        Self { transport, store, queue, runs: Runs::default() }
    }

    /// Its handler takes `time`.
    fn worker(&self, time: Duration) -> Worker {
        let runs = self.runs.clone();
        Worker::new(Invoice::QUEUE).retry(three_attempts()).on(move |task: Invoice, context| {
            let runs = runs.clone();
            async move {
                runs.work(task, &context, time).await;
                Ok(())
            }
        })
    }

    async fn start(&self, worker: Worker) -> (Running, Arc<Link>) {
        let link = link::connect(&self.store, self.transport.env());
        let worker = worker.store(&(Arc::clone(&link) as Arc<dyn Store>));
        (worker.start(&self.transport).await.unwrap(), link)
    }

    async fn start_three(
        &self,
        limit: impl Fn() -> Limit,
        time: Duration,
    ) -> Vec<(Running, Arc<Link>)> {
        let mut instances = Vec::new();
        for _ in 0..3 {
            instances.push(self.start(self.worker(time).limit(limit())).await);
        }
        instances
    }

    async fn submit(&self, customer: &str, numbers: impl IntoIterator<Item = u32>) {
        let tasks: Vec<_> = numbers.into_iter().map(|number| invoice(customer, number)).collect();
        self.queue.submit_all(&tasks).await.unwrap();
    }

    /// Runs task 0 of each customer, and leaves tasks 1 to `last` in lines that are due.
    async fn park(&self, customers: &[impl AsRef<str> + Sync], last: u32) {
        let limit = by_customer(Limit::per(1, 10 * SECOND));
        let (running, _) = self.start(self.worker(MILLI).concurrency(1).limit(limit)).await;
        for customer in customers {
            self.submit(customer.as_ref(), 0..=last).await;
        }
        sleep(8 * SECOND).await;
        running.stop(SECOND).await;
        assert_eq!(self.parked().await, customers.len() as u64 * u64::from(last));
        sleep(20 * SECOND).await;
    }

    async fn wait_for(&self, tasks: usize) {
        for _ in 0..1_200 {
            if self.runs.done() >= tasks {
                return;
            }
            sleep(SECOND / 4).await;
        }
        panic!("{} of {tasks} tasks are done", self.runs.done());
    }

    async fn parked(&self) -> u64 {
        self.store.count_items("postrider.parked_task").await.unwrap()
    }

    async fn assert_leaves_nothing(&self) {
        sleep(60 * SECOND).await;
        for kind in ["limit_gate", "limit_guard", "limit_line", "parked_task", "resumed_task"] {
            assert_eq!(
                self.store.count_items(&format!("postrider.{kind}")).await.unwrap(),
                0,
                "{kind}"
            );
        }
    }
}
