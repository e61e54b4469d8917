//! What an operator sees before a repair: payloads, next runs, conditions, IDs and children.

use std::sync::Arc;

use postrider::{Store, prelude::*, store::InMemoryStore};
use postrider_console::Console;
use serde::{Deserialize, Serialize};

use crate::support::{Site, transport};

#[derive(Serialize, Deserialize, Task)]
#[task("remind", stored)]
struct Remind {
    to: String,
    text: String,
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order;

#[derive(Serialize, Deserialize, Saga)]
#[saga("shipment")]
struct Shipment;

const HOUR: Duration = Duration::from_secs(3_600);

async fn start() -> (Postrider, Site) {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let transport = transport();
    let site = Site::start(Console::new().store(&store).transport(&transport)).await;
    (Postrider::new(&transport).with_store(&store), site)
}

async fn remind(post: &Postrider, id: &str, text: &str, delay: Option<Duration>) {
    let options = SubmitOptions::default().with_id(id);
    let options = delay.into_iter().fold(options, SubmitOptions::with_delay);
    let task = Remind { to: "ann".to_owned(), text: text.to_owned() };
    post.submit_with(&task, options).await.unwrap();
}

#[tokio::test]
async fn shows_a_payload_and_names_the_fields_that_a_replacement_drops() {
    let (post, site) = start().await;
    remind(&post, "a", "</textarea><b>", Some(HOUR)).await;
    let page = site.get("/tasks/show?id=a").await;
    assert_eq!(page.text().matches(r#""text": "</textarea><b>""#).count(), 2, "{}", page.text());
    assert!(!page.body.contains("<b>"), "{}", page.body);

    let path = "/tasks/replace?id=a";
    let question = site.post(path, &[("payload", r#"{"to":"<i>"}"#)]).await;
    for text in [
        "The new payload drops 1 field: “text”.",
        "</textarea><b>",
        r#"New payload { "to": "<i>" }"#,
    ] {
        question.assert_has(text);
    }
    assert!(!question.body.contains("<b>") && !question.body.contains("<i>"), "{}", question.body);

    let whole = [("payload", r#"{"to":"bob","text":"hello"}"#)];
    site.post(path, &whole).await.assert_has("drops no field");
    site.confirm(path, &whole).await.assert_has(r#""to": "bob""#);
    assert_eq!(site.post("/tasks/replace?id=b", &whole).await.status, 404);
}

#[tokio::test]
async fn does_not_offer_the_beginning_of_a_payload_as_the_whole() {
    let (post, site) = start().await;
    remind(&post, "a", &"long ".repeat(1_000), None).await;
    let page = site.get("/tasks/show?id=a").await;
    page.assert_has("does not have all of the current payload");
    assert!(page.body.contains("required></textarea>"), "{}", page.body);
    site.post("/tasks/replace?id=a", &[("payload", "{}")]).await.assert_has("cannot compare");
}

#[tokio::test]
async fn shows_and_selects_the_next_run_and_counts_tasks_that_would_run_earlier() {
    let (post, site) = start().await;
    remind(&post, "soon", "", Some(HOUR)).await;
    remind(&post, "next-week", "", Some(HOUR * 168)).await;
    let list = site.get("/tasks?status=queued").await;
    list.assert_has("in 7 days");
    assert!(list.body.split("<option").nth(1).unwrap().starts_with(r#" value="">"#));
    assert_eq!(site.post("/tasks/repair?status=queued", &[("repair", "")]).await.status, 400);
    for path in ["/tasks?due_before=later", "/sagas?since=later"] {
        let page = site.get(path).await;
        page.assert_has("“later” is no time");
        assert!(page.status == 400 && page.body.contains(r#"value="later""#), "{}", page.body);
    }

    let question = site.post("/tasks/repair?status=queued", &[("repair", "run-now")]).await;
    question.assert_has("Run 2 tasks now? 2 tasks would run earlier than planned");
    question.assert_has("UTC (in 7 days).");
    question.assert_has("Status queued Other filters none IDs next-week soon");
    let fields = [("repair", "reschedule"), ("at", "1d")];
    site.post("/tasks/repair", &fields).await.assert_has("1 task would run earlier");

    let list = site.get("/tasks?status=queued&due_before=2h").await;
    assert!(!list.text().contains("next-week"), "{}", list.text());
    assert!(list.body.contains("/tasks/repair?status=queued&#38;due_before=2h"), "{}", list.body);
    let path = "/tasks/repair?status=queued&due_before=2h";
    let question = site.post(path, &[("repair", "run-now")]).await;
    question.assert_has("Next run before");
    site.answer(path, &[], &question).await.assert_has("1 changed");
    site.get("/tasks?due_after=1d").await.assert_has("next-week");
}

#[tokio::test]
async fn a_confirmation_shows_its_conditions_and_first_ids_as_text() {
    let (post, site) = start().await;
    for number in 0..13 {
        remind(&post, &format!("<b>{number:02}"), "", Some(HOUR)).await;
    }
    let fields = [("repair", "cancel"), ("first", "12")];
    let question = site.post("/tasks/repair?text=%3Cb%3E&type=remind", &fields).await;
    question.assert_has("Text <b> Type remind Only the first 12, by ID IDs <b>00 <b>01");
    question.assert_has("<b>09 and 2 more");
    question.assert_has("Cancel 12 tasks Back");
    assert!(!question.body.contains("<b>"), "{}", question.body);
}

async fn order(saga: Saga, _: Order) -> Result<(), HandlerError> {
    saga.child(&Shipment).await?;
    Ok(())
}

async fn shipment(saga: Saga, _: Shipment) -> Result<(), HandlerError> {
    saga.task(&Remind { to: String::new(), text: String::new() }).await?;
    Ok(())
}

/// Waits until each order has a child that has submitted its task.
async fn start_orders(post: &Postrider, site: &Site, ids: &[&str]) {
    for id in ids {
        post.saga(*id).start(&Order).await.unwrap();
    }
    site.wait_for("/tasks", &format!("All {}", ids.len())).await;
}

#[tokio::test]
async fn a_pause_includes_the_children_and_counts_what_goes_on() {
    let (post, site) = start().await;
    let _service = post.service("shop").saga_fn(order).saga_fn(shipment).start().await.unwrap();
    start_orders(&post, &site, &["a", "b"]).await;
    let path = "/sagas/repair?name=order";
    let question = site.post(path, &[("repair", "cancel")]).await;
    question.assert_has("Status unfinished Function order Unfinished 2 children IDs a b");
    question.assert_has("Undo 2 sagas Back");

    for (repair, text, tabs) in [
        ("pause", "does not stop 2 tasks", "Stuck 4 Held 0 Paused 4"),
        ("resume", "with their children", "Stuck 0 Held 0 Paused 0"),
    ] {
        let question = site.post(path, &[("repair", repair)]).await;
        question.assert_has(text);
        assert_eq!(site.answer(path, &[], &question).await.status, 200);
        site.wait_for("/sagas", tabs).await;
    }
}

#[tokio::test]
async fn the_pause_and_the_cancellation_of_one_saga_reach_its_child() {
    let (post, site) = start().await;
    let _service = post.service("shop").saga_fn(order).saga_fn(shipment).start().await.unwrap();
    start_orders(&post, &site, &["a"]).await;
    let done = site.post("/sagas/pause?id=a", &[]).await;
    done.assert_has("Paused saga a. The pause does not stop 1 task.");
    done.assert_has("(shipment) is paused by an operator");
    site.post("/sagas/resume?id=a", &[]).await.assert_has("the end of the pause");
    site.wait_for("/sagas", "Paused 0").await;

    site.post("/sagas/pause?id=a", &[]).await;
    let question = site.post("/sagas/cancel?id=a", &[]).await;
    question.assert_has("Paused children: 1. The cancellation ends their pause too");
    site.answer("/sagas/cancel?id=a", &[], &question).await;
    site.wait_for("/sagas", "Compensated 2").await;

    post.saga("b").start(&Order).await.unwrap();
    site.wait_for("/tasks", "All 2").await;
    let child = post.saga_client().unwrap().resolve("b/").await.unwrap();
    site.post(&format!("/sagas/pause?id={child}"), &[]).await;
    site.post("/sagas/cancel?id=b", &[]).await.assert_has("They hold up the undo");
    site.confirm("/sagas/cancel?id=b", &[("children", "yes")]).await;
    site.wait_for("/sagas", "Compensated 4").await;
    assert!(!site.get("/sagas/show?id=b/").await.body.contains("/sagas/restart"));
}

#[tokio::test]
async fn the_page_of_a_saga_names_its_held_child() {
    let (post, site) = start().await;
    let refuse = async |_: Remind| {
        Err::<(), _>(HandlerError::unsupported("<b>no address").with_code("NOT_CONFIGURED"))
    };
    let service = post.service("shop").saga_fn(order).saga_fn(shipment).task(refuse);
    let _service = service.sagas(|sagas| sagas.hold_failures(HOUR)).start().await.unwrap();
    start_orders(&post, &site, &["a"]).await;
    let page = site.wait_for("/sagas/show?id=a", "(shipment) is held").await;
    assert!(page.text().contains("<b>no address") && !page.body.contains("<b>"), "{}", page.body);
    site.get("/sagas").await.assert_has("Stuck 1 Held 1 Paused 0");
    let refusal = site.post("/sagas/repair?status=all", &[("repair", "retry")]).await;
    refusal.assert_has("nothing matches. The repair cannot change 1 matching saga");
    let child = site.get("/sagas/show?id=a/").await.body;
    assert!(child.contains("/sagas/rerun") && !child.contains("/sagas/retry"), "{child}");
    let tasks = site.wait_for("/tasks?text=+remind&queue=remind+", "no address").await;
    assert!(tasks.body.contains("text=%20remind&#38;code=NOT_CONFIGURED"), "{}", tasks.body);
}

#[tokio::test]
async fn a_selection_takes_whole_words_of_ids_and_a_search_ignores_spaces() {
    let (post, site) = start().await;
    let _service = post.service("shop").saga_fn(order).saga_fn(shipment).start().await.unwrap();
    start_orders(&post, &site, &["order-1", "order-17"]).await;
    site.get("/sagas?id=+order-1+").await.assert_has("order-17");
    let question =
        site.post("/sagas/repair?id=+order-1+&name=order", &[("repair", "cancel")]).await;
    question.assert_has("Undo 1 saga?");
}

#[tokio::test]
async fn an_edit_keeps_digits_and_does_not_overwrite_another() {
    let (post, site) = start().await;
    remind(&post, "a", "", Some(HOUR)).await;
    let (page, path) = (site.get("/tasks/show?id=a").await, "/tasks/replace?id=a");
    let edit = |payload| [("revision", page.field("revision")), ("payload", payload)];
    let (first, second) = (edit(r#"{"sum":12345678901234567.89}"#), edit("{}"));
    let question = site.post(path, &second).await;
    site.post(path, &first).await.assert_has("12345678901234567.89");
    site.confirm(path, &first).await;

    for late in [site.answer(path, &second, &question).await, site.post(path, &second).await] {
        late.assert_has("the task was changed after you had opened it");
    }
    site.get("/tasks/show?id=a").await.assert_has("12345678901234567.89");
}
