//! The pages of schedules and tasks.

use std::{sync::Arc, time::Duration};

use postrider::{
    HandlerError, Limit, Postrider, Schedule, Scheduler, Service, Store, SubmitOptions, Task,
    TaskWithResult, Tasks, Tick, WorkQueue, Worker, store::InMemoryStore,
};
use postrider_console::Console;
use serde::{Deserialize, Serialize};

use crate::support::{Site, transport};

#[derive(Serialize, Deserialize)]
struct Echo(String);

impl Task for Echo {
    const TYPE: &'static str = "echo";
}

impl TaskWithResult for Echo {
    type Output = String;
}

async fn start() -> (Arc<dyn Store>, Site) {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let site = Site::start(Console::new().store(&store)).await;
    (store, site)
}

#[tokio::test]
async fn runs_pauses_and_removes_a_schedule() {
    let (store, site) = start().await;
    site.get("/schedules").await.assert_has("No schedules");
    let leap = Schedule::cron("<b>&/", "0 2 29 2 *").submit(|_: &Tick| Echo(String::new()));
    let scheduler = Scheduler::new(&store).schedule(leap).start(&transport()).await.unwrap();
    let page = site.wait_for("/schedules", "-02-29 02:00:00 UTC").await;
    page.assert_has("<b>&/ active task echo");
    let to = |change: &str| format!("/schedules/{change}?tenant=%2F&name=%3Cb%3E%26%2F");
    assert!(page.body.contains(&to("run").replace('&', "&#38;")) && !page.body.contains("<b>"));

    let pause = format!("POST {}", to("pause"));
    assert_eq!(site.send(&pause, &[&site.origin()], "confirmed=yes").await.status, 401);
    site.get("/schedules").await.assert_has(" active ");
    site.confirm(&to("pause"), &[]).await.assert_has("<b>&/ paused");
    site.confirm(&to("run"), &[]).await.assert_has("Requested a run of schedule <b>&/");
    site.wait_for("/schedules", "by hand").await;
    site.post(&to("resume"), &[]).await.assert_has("<b>&/ active");
    assert_eq!(site.confirm(&to("remove"), &[]).await.status, 409);
    assert_eq!(site.confirm(&to("pause").replace("=%2F&", "=other&"), &[]).await.status, 404);

    scheduler.stop(Duration::from_secs(60)).await;
    site.get("/schedules").await.assert_has("no running instance defines it");
    site.confirm(&to("remove"), &[]).await.assert_has("No schedules");
    site.get("/changes").await.assert_has("Paused schedule <b>&/");
}

#[tokio::test]
async fn says_that_a_pause_drops_ticks() {
    let (store, transport): (Arc<dyn Store>, _) = (Arc::new(InMemoryStore::default()), transport());
    let site = Site::start(Console::new().store(&store).transport(&transport)).await;
    let leap = Schedule::cron("leap", "0 2 29 2 *").submit(|_: &Tick| Echo(String::new()));
    let service = Service::new("shop", &transport).scheduler(Scheduler::new(&store).schedule(leap));
    let _service = service.start().await.unwrap();
    let question = site.post("/services/pause?service=shop&part=scheduler", &[]).await;
    question.assert_has("Their ticks do not wait");
    site.confirm("/schedules/pause?tenant=%2F&name=leap", &[]).await;
    site.wait_for("/", "schedule 'leap' is paused, and its ticks are dropped").await;
}

#[tokio::test]
async fn shows_and_cancels_tasks() {
    let ((store, site), transport) = (start().await, transport());
    site.get("/tasks").await.assert_has("No tasks here");
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    let submit = async |text: &str| {
        let (task, options) = (Echo(text.to_owned()), SubmitOptions::default().stored());
        queue.submit_with(&task, options).await.unwrap()
    };
    let (done, failed, cancelled) = (submit("<b>").await, submit("").await, submit("c").await);
    let page = site.confirm(&format!("/tasks/cancel?id={cancelled}"), &[]).await;
    page.assert_has(&format!("{cancelled} cancelled"));
    assert!(!page.text().contains("Cancel task"));

    let echo = |Echo(text), _| async move {
        if text.is_empty() { Err(HandlerError::invalid("<i>")) } else { Ok(text) }
    };
    let _worker =
        Worker::new("echo").store(&store).on_result(echo).start(&transport).await.unwrap();
    for id in [&done, &failed] {
        Tasks::new(&store).wait(id).await.unwrap();
    }
    let page = site.get(&format!("/tasks/show?id={done}")).await;
    assert!(page.text().contains("Result \"<b>\"") && !page.body.contains("<b>"), "{}", page.body);
    let page = site.get(&format!("/tasks/show?id={failed}")).await;
    assert!(page.text().contains("INVALID: <i>") && !page.body.contains("<i>"), "{}", page.body);
    assert!(page.body.contains("/dead-letters?queue=echo"));
    let page = site.get("/tasks?status=failed&queue=echo").await;
    page.assert_has(&format!("{failed} \"\" failed echo INVALID: <i>"));
    page.assert_has("All 3 queued 0 running 0 retrying 0 done 1 failed 1 cancelled 1 duplicate 0");
    assert!(!page.text().contains(done.as_str()));
    site.get("/tasks?queue=other").await.assert_has("No task matches");

    assert_eq!(site.confirm(&format!("/tasks/cancel?id={done}"), &[]).await.status, 409);
    assert_eq!(site.get("/tasks/show?id=%00").await.status, 404);
    assert_eq!(site.get("/tasks?status=lost").await.status, 400);
}

#[tokio::test]
async fn pages_and_removes_schedules_that_were_set_at_run_time() {
    let (store, site) = start().await;
    let post = Postrider::new(&transport()).with_store(&store);
    for number in 0..51 {
        let schedule = Schedule::cron(format!("customer {number:02}"), "0 2 29 2 *");
        post.set_schedule(schedule, &Echo(String::new())).await.unwrap();
    }
    let page = site.get("/schedules").await;
    assert!(
        page.text().contains("set at run time") && page.body.contains("after=customer"),
        "{}",
        page.body
    );
    let last = "/schedules?tenant=%2F&after=customer+49";
    site.get(last).await.assert_has("customer 50");
    site.confirm("/schedules/remove?tenant=%2F&name=customer+50", &[]).await;
    site.get(last).await.assert_has("No schedules");
}

#[tokio::test]
async fn lists_and_drops_parked_tasks() {
    let ((store, site), transport) = (start().await, transport());
    site.get("/tasks/parked").await.assert_has("No parked tasks");
    let worker = Worker::new("echo").store(&store).limit(Limit::per(1, Duration::from_secs(3_600)));
    let _worker =
        worker.concurrency(1).on(|_: Echo, _| async { Ok(()) }).start(&transport).await.unwrap();
    let queue = WorkQueue::new(&transport).await.unwrap();
    for id in ["first", "<b>", "third", "fourth"] {
        queue
            .submit_with(&Echo(String::new()), SubmitOptions::default().with_id(id))
            .await
            .unwrap();
    }
    let page = site.wait_for("/tasks/parked?tenant=%2F&queue=echo", "fourth echo").await;
    assert!(page.text().contains("<b> echo") && !page.body.contains("<b>"), "{}", page.body);
    let drop = "/tasks/parked/drop?tenant=%2F&queue=echo&id=%3Cb%3E";
    site.confirm(drop, &[]).await.assert_has("echo / 2");
    assert_eq!(site.post(drop, &[]).await.status, 404);
    let drop_all = "/tasks/parked/drop-all?tenant=%2F&queue=echo";
    let question = site.post(drop_all, &[]).await;
    question.assert_has("Drop 2 parked tasks of queue echo?");
    let late = SubmitOptions::default().with_id("late");
    queue.submit_with(&Echo(String::new()), late).await.unwrap();
    site.wait_for("/tasks/parked", "echo / 3").await;
    let page = site.answer(drop_all, &[], &question).await;
    page.assert_has("Dropped 2 parked tasks");
    page.assert_has("echo / 1");
}

#[tokio::test]
async fn finds_a_stored_task_by_its_body_a_header_or_its_id() {
    let (store, site) = start().await;
    let post = Postrider::new(&transport()).with_store(&store);
    for (id, text, region) in
        [("one", "<b>Ann".to_owned(), "north"), ("two", "Bob ".repeat(999), "south")]
    {
        let options = SubmitOptions::default()
            .stored()
            .with_id(format!("task-{id}"))
            .with_header("region", region);
        post.submit_with(&Echo(text), options).await.unwrap();
    }
    for (text, expected) in [
        ("ann", r#"task-one "<b>Ann""#),
        ("region%3Dsouth", "task-two"),
        ("bob", "Bob Bob"),
        ("k-one", "task-one"),
    ] {
        let page = site.get(&format!("/tasks?text={text}")).await;
        page.assert_has(expected);
        assert_eq!(page.text().matches("task-").count(), 1, "{text}");
    }
}

#[tokio::test]
async fn the_tabs_count_at_most_a_thousand_tasks() {
    let (store, site) = start().await;
    let post = Postrider::new(&transport()).with_store(&store);
    for (added, tabs) in [
        (1_000, "All 1,000 queued 1,000 running 0"),
        (1, "All more than 1,000 queued more than 1,000 running 0"),
    ] {
        for _ in 0..added {
            post.submit_with(&Echo(String::new()), SubmitOptions::default().stored())
                .await
                .unwrap();
        }
        site.get("/tasks").await.assert_has(tabs);
    }
}
