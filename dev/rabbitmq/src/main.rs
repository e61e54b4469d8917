//! Writes the fixture of RabbitMQ, or measures a work queue. `scripts/old-program` also builds it with the released code.

use std::{env, error::Error, sync::Arc, time::Duration};

use postrider::{
    Context, Event, EventBus, HandlerError, RetryPolicy, SubmitOptions, Subscription, Task,
    Transport, WorkQueue, Worker, core::Env,
};
use postrider_patterns::Jitter;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::sleep};

type Outcome = Result<(), Box<dyn Error>>;

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Job {
    number: u32,
    text: String,
}

impl Job {
    fn new(number: u32) -> Self {
        Self { number, text: "x".repeat(200) }
    }
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

impl Event for Job {
    const TYPE: &'static str = "job.done";
}

/// Leaves the work of a fixture: the jobs 0 to 3 are retried, dead, waiting and delayed, and 4 is a waiting event.
async fn write(transport: &Arc<dyn Transport>) -> Outcome {
    // Long enough to save the messages, and the sum of two delay queues.
    const DELAY: Duration = Duration::from_secs(9);
    let job = |number| Job { number, text: String::new() };
    let (bus, queue) = (EventBus::new(transport).await?, WorkQueue::new(transport).await?);
    let subscription = Subscription::durable("billing", "jobs").on(|_: Job, _| async { Ok(()) });
    bus.subscribe(subscription).await?.stop(STOP_TIMEOUT).await;

    let retry = RetryPolicy::never().with_delayed(1).with_delay(DELAY, 1.0, DELAY);
    let handler = |Job { number, .. }: Job, _: Context| async move {
        Err(match number {
            0 => HandlerError::transient("not yet"),
            _ => HandlerError::rejected("NO_ADDRESS", "the address is missing"),
        })
    };
    let worker = Worker::new("job").retry(retry.with_jitter(Jitter::None));
    let worker = worker.on(handler).start(transport).await?;
    queue.submit_all(&[job(0), job(1)]).await?;
    while (worker.stats().retried, worker.stats().dead_lettered) != (1, 1) {
        sleep(Duration::from_millis(20)).await;
    }
    worker.stop(STOP_TIMEOUT).await;
    queue.submit(&job(2)).await?;
    queue.submit_with(&job(3), SubmitOptions::default().with_delay(DELAY)).await?;
    bus.publish(&job(4)).await?;
    Ok(())
}

/// Prints how many jobs a second are submitted, and then handled, with default options.
async fn speed(transport: &Arc<dyn Transport>, count: u32) -> Outcome {
    let jobs: Vec<Job> = (0..count).map(Job::new).collect();
    let queue = WorkQueue::new(transport).await?;
    let start = Env::system().now();
    queue.submit_all(&jobs).await?;
    let submitting = start.elapsed();

    let handled = Arc::new(Semaphore::new(0));
    let counter = handled.clone();
    let handler = move |_: Job, _: Context| {
        counter.add_permits(1);
        async { Ok(()) }
    };
    let worker = Worker::new("job").on(handler).start(transport).await?;
    drop(handled.acquire_many(count).await?);
    let rate = |time: Duration| f64::from(count) / time.as_secs_f64();
    println!("submit {:.0} handle {:.0}", rate(submitting), rate(start.elapsed() - submitting));
    worker.stop(STOP_TIMEOUT).await;
    Ok(())
}

#[tokio::main]
async fn main() -> Outcome {
    const USAGE: &str = "usage: old-queues URL (write | speed COUNT)";
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (url, command) = arguments.split_first().ok_or(USAGE)?;
    let transport = postrider::connect(url).await?;
    match command {
        ["write"] => write(&transport).await?,
        ["speed", count] => speed(&transport, count.parse()?).await?,
        _ => return Err(USAGE.into()),
    }
    Ok(transport.close(STOP_TIMEOUT).await?)
}
