//! Stops, kills and crashes worker processes.

use std::{collections::BTreeMap, ops::Range, process::Stdio, sync::Arc, time::Duration};

use postrider::{DeadLetters, Task, Transport, WorkQueue, dead_letters::DeadReason};
use postrider_testkit::wait::{assert_at_most, eventually_async};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    sync::watch,
    time::timeout,
};

use crate::common::{Protocol, TIMEOUT, VirtualHost};

/// The task of the example.
#[derive(Serialize, Deserialize)]
struct Job {
    number: u32,
    millis: u64,
    crash: bool,
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

fn jobs(numbers: Range<u32>, millis: u64) -> Vec<Job> {
    numbers.map(|number| Job { number, millis, crash: false }).collect()
}

/// Lines by worker number.
#[derive(Debug, Default)]
struct Output(Vec<(usize, String)>);

impl Output {
    fn count(&self, event: &str) -> BTreeMap<u32, u32> {
        let mut counts = BTreeMap::new();
        for (_, line) in &self.0 {
            if let Some((name, number)) = line.split_once(' ')
                && name == event
                && let Ok(number) = number.parse()
            {
                *counts.entry(number).or_default() += 1;
            }
        }
        counts
    }

    fn by(&self, worker: usize) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(by, _)| *by == worker).map(|(_, line)| &**line)
    }
}

/// A protocol, and the suffix of the broker's environment variables.
type Target = (Protocol, &'static str);

struct Workers {
    host: VirtualHost,
    arguments: Vec<&'static str>,
    output: watch::Sender<Output>,
    started: usize,
    transport: Arc<dyn Transport>,
}

struct Process {
    child: Child,
}

impl Workers {
    async fn new((protocol, broker): Target, arguments: &[&'static str]) -> Self {
        let host = VirtualHost::new_on(protocol, broker).await;
        let transport = postrider::connect(&host.url("guest")).await.expect("a connection");
        let (output, _) = watch::channel(Output::default());
        Self { host, arguments: arguments.to_vec(), output, started: 0, transport }
    }

    async fn start(&mut self) -> Process {
        let number = self.started;
        self.started += 1;
        let mut child = Command::new(env!("CARGO_BIN_EXE_worker"))
            .args(["--broker", &self.host.program_url()])
            .args(&self.arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("a worker starts");
        let stdout = BufReader::new(child.stdout.take().expect("its output"));
        let output = self.output.clone();
        tokio::spawn(async move {
            let mut lines = stdout.lines();
            while let Ok(Some(line)) = lines.next_line().await {
                output.send_modify(|output| output.0.push((number, line)));
            }
        });
        // Usually "ready", but a task that waits in the queue can crash the worker before that.
        self.until(|output| output.by(number).next().is_some()).await;
        Process { child }
    }

    async fn until(&self, condition: impl FnMut(&Output) -> bool) {
        let mut output = self.output.subscribe();
        let waited = timeout(TIMEOUT, output.wait_for(condition)).await.is_ok();
        assert!(waited, "timeout: {:?}", self.output.borrow());
    }

    async fn submit(&self, jobs: &[Job]) {
        let queue = WorkQueue::new(&self.transport).await.expect("the queue");
        queue.submit_all(jobs).await.expect("tasks");
    }

    fn dead_letters(&self) -> DeadLetters {
        DeadLetters::of(&self.transport, Job::QUEUE)
    }

    async fn dead_letter(&self) {
        let letters = self.dead_letters();
        eventually_async(async || letters.count().await.expect("dead letters"), |count| *count > 0)
            .await;
    }

    /// Call this after all workers have ended, so that unsettled messages count as ready.
    async fn queue_is_empty(&self) {
        let info = async || {
            let info = self.transport.queue_info(Job::QUEUE).await.expect("an answer");
            info.expect("the queue")
        };
        eventually_async(info, |info| info.ready == 0 && info.consumers == 0).await;
    }

    async fn end(self) {
        self.transport.close(TIMEOUT).await.expect("closing");
        self.host.remove().await;
    }
}

impl Process {
    async fn signal(&self, signal: &str) {
        let command = format!("kill -{signal} {}", self.child.id().expect("it runs"));
        let sent = Command::new("sh").args(["-c", &command]).status().await;
        assert!(sent.expect("a shell").success());
    }

    async fn ended(&mut self) -> Option<i32> {
        timeout(TIMEOUT, self.child.wait()).await.expect("it ends in time").expect("an end").code()
    }
}

async fn finishes_running_tasks_on_sigterm(target: Target) {
    const TASKS: u32 = 400;
    let mut workers = Workers::new(target, &[]).await;
    let (mut first, mut second) = (workers.start().await, workers.start().await);
    workers.submit(&jobs(0..TASKS, 10)).await;
    workers
        .until(|output| output.by(0).filter(|line| line.starts_with("finished")).count() >= 30)
        .await;
    let before = workers.transport.env().now();
    first.signal("TERM").await;
    assert_eq!(first.ended().await, Some(0));
    let took = workers.transport.env().now() - before;
    // Its deadline.
    assert_at_most(took, Duration::from_secs(5));
    workers.until(|output| output.count("finished").len() == TASKS as usize).await;
    let report = workers.output.borrow().by(0).last().expect("a report").to_owned();
    assert!(report.starts_with("stopped: ") && report.ends_with(", 0 requeued"), "{report}");
    second.signal("TERM").await;
    assert_eq!(second.ended().await, Some(0));
    workers.queue_is_empty().await;
    assert_eq!(workers.dead_letters().count().await.expect("dead letters"), 0);
    let twice: Vec<_> = {
        let output = workers.output.borrow();
        let done = output.count("finished").into_iter();
        done.filter(|(_, times)| *times > 1).collect()
    };
    assert_eq!(twice, [], "no task runs twice");
    workers.end().await;
}

async fn requeues_a_task_that_exceeds_the_shutdown_deadline(target: Target) {
    let mut workers = Workers::new(target, &["--deadline", "1"]).await;
    let mut first = workers.start().await;
    workers.submit(&jobs(0..1, 3_600_000)).await;
    workers.until(|output| output.count("started").contains_key(&0)).await;
    let before = workers.transport.env().now();
    first.signal("TERM").await;
    assert_eq!(first.ended().await, Some(0));
    let took = workers.transport.env().now() - before;
    assert!(took >= Duration::from_secs(1), "it took {took:?}");
    assert_at_most(took, Duration::from_secs(4));
    let report = workers.output.borrow().by(0).last().expect("a report").to_owned();
    assert_eq!(report, "stopped: 0 finished, 1 requeued");
    let mut second = workers.start().await;
    workers.until(|output| output.count("started").get(&0) == Some(&2)).await;
    second.signal("KILL").await;
    assert_eq!(second.ended().await, None);
    workers.end().await;
}

async fn redelivers_tasks_of_a_killed_worker(target: Target) {
    const TASKS: u32 = 60;
    let mut workers = Workers::new(target, &[]).await;
    let mut first = workers.start().await;
    workers.submit(&jobs(0..TASKS, 100)).await;
    workers.until(|output| output.count("finished").len() >= 10).await;
    first.signal("KILL").await;
    assert_eq!(first.ended().await, None);
    let mut second = workers.start().await;
    workers.until(|output| output.count("finished").len() == TASKS as usize).await;
    second.signal("TERM").await;
    assert_eq!(second.ended().await, Some(0));
    {
        let output = workers.output.borrow();
        // Only running and unacknowledged tasks run again, not prefetched ones.
        let repeated = output.count("started").values().filter(|times| **times > 1).count();
        assert!(repeated <= 2 * 4, "{repeated} tasks ran twice");
    }
    workers.queue_is_empty().await;
    assert_eq!(workers.dead_letters().count().await.expect("dead letters"), 0);
    workers.end().await;
}

async fn dead_letters_a_task_that_crashes_its_workers(target: Target) {
    const TASKS: u32 = 40;
    const LIMIT: u32 = 6;
    let mut workers = Workers::new(target, &["--delivery-limit", "6"]).await;
    let mut all = jobs(0..TASKS, 10);
    all[3].crash = true;
    let mut worker = workers.start().await;
    workers.submit(&all).await;
    let mut crashes = 0;
    // The last crash and its dead letter can be observed in any order.
    loop {
        tokio::select! {
            code = worker.child.wait() => {
                assert_eq!(code.expect("an end").code(), None);
                crashes += 1;
                worker = workers.start().await;
            }
            () = workers.dead_letter(), if crashes <= LIMIT => {
                assert_eq!(crashes, LIMIT, "{:?}", workers.output.borrow());
            }
            () = workers.until(|output| output.count("finished").len() == TASKS as usize - 1),
                if crashes > LIMIT => break,
        }
    }
    assert_eq!(crashes, LIMIT + 1, "{:?}", workers.output.borrow());
    workers.until(|output| output.count("finished").len() == TASKS as usize - 1).await;
    // SIGKILL, because the worker may not handle signals yet.
    worker.signal("KILL").await;
    assert_eq!(worker.ended().await, None);
    // The queue need not be empty: a task that has finished may not have been acknowledged yet.
    workers.dead_letter().await;
    let dead = workers.dead_letters().peek(10).await.expect("dead letters");
    assert_eq!(dead.len(), 1, "other tasks are not dead-lettered: {dead:?}");
    assert_eq!(dead[0].reason(), DeadReason::DeliveryLimit);
    workers.end().await;
}

macro_rules! on {
    ($module:ident: $protocol:ident, $broker:literal; $($name:ident),+ $(,)?) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name((super::Protocol::$protocol, $broker)).await; })+
        }
    };
}

on!(amqp091: Amqp091, "";
    finishes_running_tasks_on_sigterm,
    requeues_a_task_that_exceeds_the_shutdown_deadline,
    redelivers_tasks_of_a_killed_worker,
    dead_letters_a_task_that_crashes_its_workers,
);

on!(amqp10: Amqp10, "";
    finishes_running_tasks_on_sigterm,
    requeues_a_task_that_exceeds_the_shutdown_deadline,
    redelivers_tasks_of_a_killed_worker,
    dead_letters_a_task_that_crashes_its_workers,
);

on!(postgres: Postgres, "";
    finishes_running_tasks_on_sigterm,
    redelivers_tasks_of_a_killed_worker,
);

mod tag_slow {
    use super::*;

    on!(postgres: Postgres, "";
        requeues_a_task_that_exceeds_the_shutdown_deadline,
        dead_letters_a_task_that_crashes_its_workers,
    );
}

// RabbitMQ 4.0 counts requeued messages as failed, so a crash affects other tasks too.
mod tag_rabbitmq_4_0 {
    use super::*;

    on!(amqp091: Amqp091, "_40";
        finishes_running_tasks_on_sigterm,
        requeues_a_task_that_exceeds_the_shutdown_deadline,
        redelivers_tasks_of_a_killed_worker,
    );

    on!(amqp10: Amqp10, "_40";
        finishes_running_tasks_on_sigterm,
        requeues_a_task_that_exceeds_the_shutdown_deadline,
        redelivers_tasks_of_a_killed_worker,
    );
}
