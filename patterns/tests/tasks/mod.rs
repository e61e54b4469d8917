//! Tasks: work queues, workers and handles.

mod cancellation;
mod expiry;
mod handles;
mod limits;
mod queue;
mod stopping;
mod stored;
mod unique;
mod workers;

use postrider_patterns::{SubmitOptions, TaskHandle, TaskStatus, WorkQueue, Worker};

use crate::support::{Job, Patterns, Test, World, in_time};

/// A worker that handles one task at a time.
fn single_worker(world: &World) -> Worker {
    world.worker().concurrency(1).prefetch(1)
}

async fn submit(queue: &WorkQueue, number: u32) -> TaskHandle<u32> {
    queue.submit_for_result(&Job { number }, SubmitOptions::default()).await.unwrap()
}

async fn wait_for_status<R>(handle: &TaskHandle<R>, status: TaskStatus) {
    let mut states = handle.watch();
    in_time(states.wait_for(|state| state.status == status)).await.unwrap();
}

pub(crate) const MODULES: &[&[Test]] = &[
    queue::TESTS,
    workers::TESTS,
    expiry::TESTS,
    stopping::TESTS,
    handles::TESTS,
    cancellation::TESTS,
    unique::TESTS,
    limits::rates::TESTS,
    limits::parking::TESTS,
    limits::batches::TESTS,
    limits::failures::TESTS,
    limits::several::TESTS,
    limits::operators::TESTS,
    stored::basics::TESTS,
    stored::batches::TESTS,
    stored::cancellation::TESTS,
    stored::completion::TESTS,
    stored::crashes::TESTS,
    stored::dead_letters::TESTS,
    stored::keys::TESTS,
    stored::lost::TESTS,
    stored::slow_commits::TESTS,
    stored::twins::TESTS,
];
