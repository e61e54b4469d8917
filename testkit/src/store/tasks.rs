//! Stored tasks, with a worker, a submitter and a client that each open the database.

use std::sync::Arc;

use futures_util::future::join_all;
use postrider_core::Transport;
use postrider_patterns::{
    CancelOutcome, Context, HandlerError, StoredStatus, SubmitOptions, Task, TaskWithResult, Tasks,
    WorkQueue, Worker, store::ItemChange, work_queue::TaskQuery,
};
use postrider_transport_inmemory::InMemory;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::{Database, Test};

const COUNT: u32 = 300;

pub(super) fn tests() -> Vec<Test> {
    vec![Test::new(results_commit_with_their_rows), Test::new(cancellations_reach_running_handlers)]
}

#[derive(Serialize, Deserialize)]
struct Double(u32);

impl Task for Double {
    const TYPE: &'static str = "double";
}

impl TaskWithResult for Double {
    type Output = u32;
}

async fn submitter(database: &Database) -> (Arc<dyn Transport>, WorkQueue) {
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").expect("a broker"));
    let queue = WorkQueue::builder(&transport).store(&database.open().await).connect().await;
    (transport, queue.expect("a work queue"))
}

async fn results_commit_with_their_rows(database: Database) {
    let ((transport, queue), store) = (submitter(&database).await, database.open().await);
    let rows = Arc::clone(&store);
    let handler = move |Double(number), context: Context| {
        let rows = Arc::clone(&rows);
        async move {
            if number % 2 == 0 {
                let row = ItemChange::put("row", context.env().new_id().to_string(), "");
                rows.commit(context.completion().await?.reply(&(number * 2))?.item(row)).await?;
            }
            Ok(number * 2)
        }
    };
    let worker = Worker::new(Double::QUEUE).store(&store).on_result(handler);
    let _running = worker.start(&transport).await.expect("a worker");
    let numbers: Vec<_> = (0..COUNT).map(Double).collect();
    let ids =
        queue.submit_all_with(&numbers, SubmitOptions::default().stored()).await.expect("IDs");

    let tasks = Tasks::new(&database.open().await);
    let results = join_all(ids.iter().map(|id| tasks.result::<u32>(id))).await;
    let results: Vec<_> = results.into_iter().map(|result| result.expect("a result")).collect();
    assert_eq!(results, (0..COUNT).map(|number| number * 2).collect::<Vec<_>>());
    assert_eq!(store.count_items("row").await.expect("a count"), u64::from(COUNT / 2));
    let done = TaskQuery::default().with_status(StoredStatus::Done).with_max(1_000);
    assert_eq!(tasks.list(&done).await.expect("a page").tasks.len(), ids.len());
}

async fn cancellations_reach_running_handlers(database: Database) {
    let ((transport, queue), started) = (submitter(&database).await, Arc::new(Notify::new()));
    let starting = Arc::clone(&started);
    let handler = move |_: Double, context: Context| {
        starting.notify_one();
        async move {
            context.cancellation().cancelled().await;
            Err(HandlerError::transient("cancelled"))
        }
    };
    let worker = Worker::new(Double::QUEUE).store(&database.open().await).on(handler);
    let _running = worker.start(&transport).await.expect("a worker");
    let options = SubmitOptions::default().stored().unique("key");
    let id = queue.submit_with(&Double(1), options).await.expect("an ID");
    started.notified().await;

    let tasks = Tasks::new(&database.open().await);
    assert_eq!(tasks.cancel(&id).await.expect("an outcome"), CancelOutcome::Requested);
    assert_eq!(tasks.wait(&id).await.expect("a task").status, StoredStatus::Cancelled);
}
