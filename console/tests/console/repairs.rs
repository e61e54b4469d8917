//! Repairs of waiting tasks, of sagas and of selections, with their records.

use std::sync::Arc;

use postrider::{Store, prelude::*, store::InMemoryStore};
use postrider_console::Console;
use serde::{Deserialize, Serialize};

use crate::support::{Site, transport};

#[derive(Serialize, Deserialize, Task)]
#[task("echo", output = String, stored)]
struct Echo(String);

#[derive(Serialize, Deserialize, Saga)]
#[saga("nap")]
struct Nap;

const HOUR: Duration = Duration::from_secs(3_600);

async fn start() -> (Postrider, Site) {
    let (store, transport): (Arc<dyn Store>, _) = (Arc::new(InMemoryStore::default()), transport());
    let site = Site::start(Console::new().store(&store).transport(&transport)).await;
    (Postrider::new(&transport).with_store(&store), site)
}

async fn delay(post: &Postrider, id: &str) -> TaskId<Echo> {
    let options = SubmitOptions::default().with_id(id).with_delay(HOUR);
    post.submit_with(&Echo(id.to_owned()), options).await.unwrap()
}

#[tokio::test]
async fn a_confirmation_changes_only_what_it_has_counted_and_only_once() {
    let (post, site) = start().await;
    let (counted, path) = (delay(&post, "a").await, "/tasks/repair?status=queued");
    let question = site.post(path, &[("repair", "cancel")]).await;
    question.assert_has("1 task?");
    let later = delay(&post, "b").await;

    let fields = [("reason", "<i>spam")];
    assert_eq!(site.answer("/tasks/repair", &fields, &question).await.status, 409);
    site.answer(path, &fields, &question).await.assert_has("1 changed");
    assert_eq!(post.status(&counted).await.unwrap().status, StoredStatus::Cancelled);
    assert_eq!(site.answer(path, &fields, &question).await.status, 409);
    assert_eq!(post.status(&later).await.unwrap().status, StoredStatus::Queued);

    let other = Site::start(Console::new().store(post.store().unwrap())).await;
    for path in ["/changes", "/tasks/show?id=a"] {
        let page = other.get(path).await;
        assert!(
            page.text().contains("Reason: <i>spam") && !page.body.contains("<i>"),
            "{}",
            page.body
        );
    }
}

#[tokio::test]
async fn changes_a_waiting_task() {
    let (post, site) = start().await;
    let id = delay(&post, "a").await;
    assert_eq!(site.post("/tasks/reschedule?id=a", &[("at", "soon")]).await.status, 400);
    for path in ["/tasks/reschedule?id=a", "/tasks/repair"] {
        let fields = [("repair", "reschedule"), ("at", "2001-01-01T00:00:00Z")];
        site.post(path, &fields).await.assert_has("is in the past");
    }
    site.post("/tasks/reschedule?id=a", &[("at", "3h")]).await;
    let info = post.status(&id).await.unwrap();
    assert!(info.next_run_at > Some(info.submitted_at + 2 * HOUR), "{info:?}");
    site.confirm("/tasks/replace?id=a", &[("payload", "\"new\"")]).await;
    site.post("/tasks/run-now?id=a", &[]).await;

    let _service = post
        .service("shop")
        .task(async |Echo(text): Echo| Ok::<_, HandlerError>(text))
        .start()
        .await
        .unwrap();
    assert_eq!(post.result(&id).await.unwrap(), "new");
    assert_eq!(site.post("/tasks/run-now?id=a", &[]).await.status, 409);
}

#[tokio::test]
async fn the_page_of_a_task_shows_the_redrive_of_its_group() {
    let (post, site) = start().await;
    let refuse = async |_: Echo| Err::<String, _>(HandlerError::invalid("no"));
    let _service = post.service("shop").task(refuse).start().await.unwrap();
    post.submit_with(&Echo(String::new()), SubmitOptions::default().with_id("a")).await.unwrap();
    let groups = site.wait_for("/dead-letters?queue=echo", "Redrive all").await;
    let redrive = groups.body.split('"').find(|it| it.starts_with("/dead-letters/redrive"));
    site.confirm(&redrive.unwrap().replace("&#38;", "&"), &[("reason", "it is fixed")]).await;
    site.get("/tasks/show?id=a").await.assert_has("Reason: it is fixed");
}

#[tokio::test]
async fn pauses_restarts_and_deletes_a_saga() {
    let (post, site) = start().await;
    let nap = async |saga: Saga, _: Nap| {
        saga.sleep(HOUR).await;
        Ok::<_, HandlerError>(())
    };
    let _service = post.service("shop").saga_fn(nap).start().await.unwrap();
    post.saga("a").start(&Nap).await.unwrap();
    site.post("/sagas/pause?id=a", &[]).await.assert_has("The saga is paused by an operator");
    site.post("/sagas/resume?id=a", &[]).await;
    assert!(!post.saga::<Nap>("a").status().await.unwrap().is_paused());
    site.confirm("/sagas/cancel?id=a", &[]).await;
    site.wait_for("/sagas/show?id=a", "Restart").await.assert_has("Operator sagas pause: id a");

    site.confirm("/sagas/restart?id=a", &[]).await.assert_has("a/restart-");
    let earlier = site.post("/sagas/cancel?id=a", &[]).await;
    site.confirm("/sagas/delete?id=a", &[]).await;
    assert!(post.saga_client().unwrap().status("a").await.unwrap().is_none());

    post.saga("a").start(&Nap).await.unwrap();
    let refusal = site.answer("/sagas/cancel?id=a", &[], &earlier).await;
    refusal.assert_has("no longer what the question has shown");
}
