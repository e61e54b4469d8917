use std::{sync::Arc, time::Duration};

use postrider::{
    Context, HandlerError, Limit, Running, Store, SubmitOptions, Task, TaskWithResult, Transport,
    WorkQueue, Worker,
};
use postrider_testkit::wait::eventually;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{sync::Notify, time::timeout};

use crate::{fail, run};

#[derive(Serialize, Deserialize)]
struct Echo(String);

impl Task for Echo {
    const TYPE: &'static str = "echo";
}

impl TaskWithResult for Echo {
    type Output = String;
}

struct World {
    _folder: TempDir,
    url: String,
    store: Arc<dyn Store>,
    transport: Arc<dyn Transport>,
    queue: WorkQueue,
    is_hanging: Arc<Notify>,
}

impl World {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("shop.db").display());
        let store = postrider::store(&url).await.unwrap();
        let transport = crate::test_broker("memory://");
        let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
        Self { _folder: folder, url, store, transport, queue, is_hanging: Arc::default() }
    }

    async fn submit(&self, text: &str) -> String {
        let (task, options) = (Echo(text.to_owned()), SubmitOptions::default().stored());
        self.queue.submit_with(&task, options).await.unwrap().to_string()
    }

    async fn work(&self) -> Running {
        let is_hanging = Arc::clone(&self.is_hanging);
        let echo = move |Echo(text), context: Context| {
            let is_hanging = Arc::clone(&is_hanging);
            async move {
                if text == "hang" {
                    is_hanging.notify_one();
                    context.cancellation().cancelled().await;
                }
                match &*text {
                    "fail" | "hang" => Err(HandlerError::rejected("NO", "never\x1b[2J")),
                    _ => Ok(text),
                }
            }
        };
        Worker::new("echo").store(&self.store).on_result(echo).start(&self.transport).await.unwrap()
    }

    fn with<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [&["tasks", "--store", &self.url], arguments].concat()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&run(&self.with(&[arguments, &["--json"]].concat()))).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prints_results_and_errors_without_control_characters() {
    let world = World::new().await;
    let (done, failed) = (world.submit("a\u{9b}b").await, world.submit("fail").await);
    assert!(fail(1, &world.with(&["result", &done])).ends_with("still queued; add --wait\n"));
    let error = fail(1, &world.with(&["result", &done, "--wait", "--timeout", "1"]));
    assert!(error.ends_with("still queued after the timeout\n"), "{error}");

    let _worker = world.work().await;
    assert_eq!(run(&world.with(&["result", &done, "--wait"])), "\"a\\u009bb\"\n");
    let error = fail(1, &world.with(&["result", &failed, "--wait"]));
    assert_eq!(error, "error: the task failed: NO: never [2J\n");
    let status = run(&world.with(&["status", &failed]));
    assert!(
        status.contains("\nstatus     failed\n") && status.ends_with("never [2J\n"),
        "{status}"
    );
    let status = world.json(&["status", &done]);
    assert!(status["status"] == "done" && status["result"] == "a\u{9b}b", "{status}");
    assert!(fail(1, &world.with(&["cancel", &done])).contains("too late"));
    let list = run(&world.with(&["list", "--status", "failed"]));
    assert!(list.contains(&failed) && !list.contains(&done) && !list.contains('\x1b'), "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancels_waiting_and_running_tasks() {
    let world = World::new().await;
    let (waiting, running) = (world.submit("a").await, world.submit("hang").await);
    let error = fail(1, &world.with(&["cancel", &waiting[..waiting.len() - 1]]));
    assert!(error.contains(&format!("such as '{waiting}'")), "{error}");
    assert_eq!(run(&world.with(&["cancel", &waiting, "--yes"])), "cancelled\n");
    assert_eq!(world.json(&["cancel", &waiting, "--yes"])["status"], "cancelled");
    let _worker = world.work().await;
    timeout(Duration::from_secs(60), world.is_hanging.notified()).await.unwrap();
    assert!(
        run(&world.with(&["cancel", &running, "--yes"]))
            .starts_with("the handler is asked to stop")
    );
    for id in [waiting, running] {
        let error = fail(1, &world.with(&["result", &id, "--wait"]));
        assert_eq!(error, "error: the task was cancelled\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_tasks_by_page_queue_and_tenant() {
    let world = World::new().await;
    let mut ids = [world.submit("a").await, world.submit("b").await];
    ids.sort();
    let first = run(&world.with(&["list", "--max", "1", "--queue", "echo", "--tenant", "/"]));
    assert!(first.ends_with(&format!("For more, add: --after {}\n", ids[0])), "{first}");
    assert_eq!(world.json(&["list", "--after", &ids[0]])[0]["id"], ids[1]);
    for filter in ["--queue", "--tenant"] {
        assert_eq!(world.json(&["list", filter, "other"]), Value::Array(Vec::new()));
    }
    for arguments in [&["cancel", &ids[0], "--tenant", "other"][..], &["status", ""]] {
        assert!(fail(1, &world.with(arguments)).starts_with("error: there is no task"));
    }
    fail(2, &world.with(&["list", "--status", "lost"]));
    fail(2, &world.with(&["list", "--max", "0"]));
    fail(2, &world.with(&["result", &ids[0], "--timeout", "1"]));
    assert!(fail(2, &["submit", "echo", "--stored"]).contains("no store"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_drops_parked_tasks() {
    let world = World::new().await;
    let worker =
        Worker::new("echo").store(&world.store).limit(Limit::per(1, Duration::from_secs(3_600)));
    let worker = worker.on(|_: Echo, _| async { Ok(()) }).start(&world.transport).await.unwrap();
    for text in ["a", "b", "c", "d"] {
        world.submit(text).await;
    }
    eventually(|| worker.stats(), |stats| stats.acked + stats.postponed == 4).await;
    worker.stop(Duration::from_secs(60)).await;
    let parked =
        |arguments: &[&str]| run(&[&["parked", "--store", &world.url], arguments].concat());

    assert!(parked(&["list"]).ends_with(" 3\n"));
    assert!(parked(&["list", "echo", "--max", "2"]).contains("For more, add: --after "));
    let page: Value = serde_json::from_str(&parked(&["list", "echo", "--json"])).unwrap();
    let id = page["tasks"][0]["id"].as_str().unwrap();
    fail(2, &["parked", "--store", &world.url, "drop", "echo"]);
    assert!(
        fail(1, &["parked", "--store", &world.url, "drop", "echo", &id[..8]])
            .contains("0 of 1 tasks dropped")
    );
    assert_eq!(parked(&["drop", "echo", id, "--yes"]), "1 dropped\n");
    assert!(run(&["tasks", "--store", &world.url, "status", id]).contains("cancelled"));
    assert_eq!(parked(&["drop", "echo", "--all", "--yes"]), "2 dropped\n");
    assert_eq!(parked(&["list", "--json"]), "[]\n");
}
