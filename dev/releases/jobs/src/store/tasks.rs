//! Stored tasks in each status, of which one is parked, one was resumed, and one is being submitted.

use std::{future::pending, sync::Arc};

use postrider::{
    HandlerError, Limit, OutboxRelay, Store, StoredStatus, SubmitOptions, Task, TaskInfo,
    TaskWithResult, Tasks, Transport, WorkQueue, Worker, core::Env, work_queue::TaskQuery,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc};

use super::{broker, count, with_tenant};
use crate::support::{DAY, TIMEOUT, wait_until};

#[derive(Serialize, Deserialize)]
struct Invoice(String);

impl Task for Invoice {
    const TYPE: &'static str = "invoice";
}

impl TaskWithResult for Invoice {
    type Output = String;
}

fn options() -> SubmitOptions {
    SubmitOptions::default().stored_for(36_500 * DAY)
}

fn worker(store: &Arc<dyn Store>, at_once: u32) -> Worker {
    let limit = Limit::per(100, DAY).and_at_once(at_once).lease(DAY).named("printer");
    Worker::new("invoice").store(store).limit(limit.by(|_: &Invoice| "anna"))
}

async fn queue(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) -> WorkQueue {
    WorkQueue::builder(transport).store(store).connect().await.unwrap()
}

async fn list(store: &Arc<dyn Store>) -> Vec<TaskInfo> {
    Tasks::new(store).list(&TaskQuery::default().with_queue("invoice")).await.unwrap().tasks
}

/// Returns the results and errors of the finished tasks, sorted.
async fn outcomes(store: &Arc<dyn Store>) -> Vec<String> {
    let outcome = |task: TaskInfo| match (task.status, &task.error) {
        (StoredStatus::Done, _) => Some(task.result().unwrap()),
        (StoredStatus::Failed, Some(error)) => Some(format!("error: {}", error.message())),
        (status, _) => status.is_finished().then(|| status.as_str().to_owned()),
    };
    let mut outcomes: Vec<String> = list(store).await.into_iter().filter_map(outcome).collect();
    outcomes.sort();
    outcomes
}

pub(super) async fn start(store: Arc<dyn Store>) {
    let broker = broker(Env::system());
    let transport = with_tenant(Arc::clone(&broker));
    let ((sender, started), release) = (mpsc::unbounded_channel(), Arc::new(Notify::new()));
    let released = Arc::clone(&release);
    let handler = move |Invoice(name), _| {
        sender.send(()).unwrap();
        let released = Arc::clone(&released);
        async move {
            match &*name {
                "failed" => return Err(HandlerError::rejected("NO_ADDRESS", "no address")),
                "slow" => released.notified().await,
                "resumed" => pending().await,
                _ => {}
            }
            Ok(name)
        }
    };
    let _worker = worker(&store, 1).on_result(handler).start(&transport).await.unwrap();
    let queue = queue(&store, &transport).await;
    let submit = async |name: &str| {
        let options = options().unique(name.to_owned());
        queue.submit_with(&Invoice(name.to_owned()), options).await.unwrap()
    };
    for name in ["done", "failed"] {
        Tasks::new(&store).wait(&submit(name).await).await.unwrap();
    }
    submit("slow").await;
    wait_until("the slow task has the slot", async || started.len() == 3).await;
    for (name, parked) in [("resumed", 1), ("parked", 2)] {
        submit(name).await;
        let is_parked = async || count(&store, "postrider.parked_task").await == parked;
        wait_until("the task is parked", is_parked).await;
    }
    release.notify_one();
    wait_until("a parked task runs", async || {
        let is_running = |task: &TaskInfo| task.status == StoredStatus::Running;
        started.len() == 4
            && outcomes(&store).await.len() == 3
            && list(&store).await.iter().any(is_running)
            && count(&store, "postrider.task_worker").await == 1
    })
    .await;

    broker.broker().raise_alarm("the disk is full");
    let is_recorded = async || count(&store, "postrider.task_dispatch").await == 1;
    tokio::select! {
        _ = submit("interrupted") => panic!("a blocked broker has confirmed a task"),
        () = wait_until("the submission is recorded", is_recorded) => {}
    }
}

pub(super) async fn write_to_outbox(store: &Arc<dyn Store>) {
    let queue = queue(store, &with_tenant(broker(Env::system()))).await;
    for name in ["cancelled", "queued"] {
        let (id, changes) = queue.outbox_with_id(&Invoice(name.to_owned()), &options()).unwrap();
        store.commit(changes).await.unwrap();
        if name == "cancelled" {
            Tasks::new(store).cancel(&id).await.unwrap();
        }
    }
}

pub(super) async fn resume(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) {
    assert_eq!(list(store).await.len(), 8);
    assert_eq!(outcomes(store).await, ["cancelled", "done", "error: no address", "slow"]);

    let (sender, mut received) = mpsc::unbounded_channel();
    let handler = move |Invoice(name), _| {
        sender.send(name.clone()).unwrap();
        async { Ok(name) }
    };
    // Whether the crashed worker still has its slot depends on the date, so this one needs a second.
    let worker = worker(store, 2).on_result(handler).start(transport).await.unwrap();
    let relay = OutboxRelay::new(store).start(transport).await.unwrap();
    wait_until("all tasks have ended", async || outcomes(store).await.len() == 8).await;
    relay.stop(TIMEOUT).await;
    worker.stop(TIMEOUT).await;

    let mut handled = Vec::new();
    received.recv_many(&mut handled, 100).await;
    handled.sort();
    assert_eq!(handled, ["interrupted", "parked", "queued", "resumed"]);
    let outcomes = outcomes(store).await;
    assert!(handled.iter().all(|name| outcomes.contains(name)), "{outcomes:?}");
}
