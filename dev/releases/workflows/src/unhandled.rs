//! Tasks that a worker without their handler has left: one in the queue `labels.postrider.unhandled`, and one that visits the
//! consumers of `stamps`.

use std::sync::Arc;

use postrider::{
    Context, Running, Transport, WorkQueue, Worker, consumer::Unhandled, prelude::Task,
};
use postrider_compat_jobs::support::{TIMEOUT, wait_until};
use serde::{Deserialize, Serialize};

use crate::log::Log;

const QUEUES: [&str; 2] = ["labels", "stamps"];
const LABELS: usize = 0;
const STAMPS: usize = 1;

#[derive(Serialize, Deserialize, Task)]
#[task("known", queue = QUEUES[Q])]
struct Known<const Q: usize>;

#[derive(Serialize, Deserialize, Task)]
#[task("added", queue = QUEUES[Q])]
struct Added<const Q: usize>;

async fn start_without_the_handler<const Q: usize>(transport: &Arc<dyn Transport>) -> Running {
    Worker::new(QUEUES[Q]).on(|_: Known<Q>, _| async { Ok(()) }).start(transport).await.unwrap()
}

async fn start_with_the_handler<const Q: usize>(
    transport: &Arc<dyn Transport>,
    log: Log,
) -> Running {
    let handler = move |_: Added<Q>, context: Context| {
        // A consumer removes the headers that it knows, so a renamed one would remain.
        let headers = &context.message().headers;
        let own = ["postrider-unhandled-since", "postrider-visits"];
        let left = own.into_iter().filter(|name| headers.get(name).is_some()).count();
        log.add(format!("{} with {left} headers", QUEUES[Q]));
        async { Ok(()) }
    };
    Worker::new(QUEUES[Q]).on(handler).start(transport).await.unwrap()
}

async fn is_set_aside(transport: &Arc<dyn Transport>, queue: &str) -> bool {
    Unhandled::of(transport, queue).count().await.unwrap() > 0
}

/// Fills an empty broker.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let transport = &postrider::connect(url).await.unwrap();
    let tasks = WorkQueue::new(transport).await.unwrap();
    tasks.submit(&Added::<LABELS>).await.unwrap();
    // Before it stops, a worker can send the task on another visit.
    while !is_set_aside(transport, "labels").await {
        let worker = start_without_the_handler::<LABELS>(transport).await;
        wait_until("the task is set aside", async || is_set_aside(transport, "labels").await).await;
        worker.stop(TIMEOUT).await;
    }

    tasks.submit(&Added::<STAMPS>).await.unwrap();
    let worker = start_without_the_handler::<STAMPS>(transport).await;
    wait_until("the task has begun its visits", async || worker.stats().postponed > 0).await;
    worker.stop(TIMEOUT).await;
    wait_until("the task is in no delay queue", async || {
        transport.queue_info("stamps").await.unwrap().expect("a queue").ready > 0
            || is_set_aside(transport, "stamps").await
    })
    .await;
    transport.close(TIMEOUT).await.unwrap();
}

/// Handles what [`write()`] has left.
///
/// # Panics
///
/// If a task is missing or has another meaning.
pub async fn resume(url: &str) {
    let transport = &postrider::connect(url).await.unwrap();
    wait_until("the task is counted", async || is_set_aside(transport, "labels").await).await;

    let log = Log::default();
    let labels = start_with_the_handler::<LABELS>(transport, log.clone()).await;
    let stamps = start_with_the_handler::<STAMPS>(transport, log.clone()).await;
    log.expect(&["labels with 0 headers", "stamps with 0 headers"]).await;
    tokio::join!(labels.stop(TIMEOUT), stamps.stop(TIMEOUT));
    transport.close(TIMEOUT).await.unwrap();
}
