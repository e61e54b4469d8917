use std::sync::Arc;

use postrider_console::Console;
use postrider_core::{ConsumerOptions, Queue, Topology, Transport};
use postrider_patterns::{Codec, DeadLetterFilter, DeadLetters, DeadMessage};
use serde_json::{Value, json};

use crate::support::{Reply, Site, transport};

const QUEUE: &str = "/dead-letters?queue=pay";

struct World {
    site: Site,
    transport: Arc<dyn Transport>,
    letters: DeadLetters,
}

impl World {
    async fn start() -> Self {
        let transport = transport();
        transport.declare(&Topology::new().queue(Queue::durable("pay"))).await.unwrap();
        let site = Site::start(Console::new().transport(&transport)).await;
        Self { site, letters: DeadLetters::of(&transport, "pay"), transport }
    }

    async fn ids(&self) -> Vec<String> {
        let mut ids = Vec::new();
        assert!(self.letters.search(|dead| ids.push(dead.id())).await.unwrap().is_complete());
        ids
    }

    async fn add(&self, code: &str, numbers: impl IntoIterator<Item = u32>) {
        for number in numbers {
            let header = |name: &str, text: &str| json!({"name": name, "text": text});
            let dead: DeadMessage = serde_json::from_value(json!({
                "body": {"text": format!(r#"{{"type":"pay","params":"</textarea>{number}"}}"#)},
                "message_id": format!("id-{number}"),
                "headers": [
                    header("postrider-error-code", code),
                    header("postrider-error-message", &format!("order {number} is <b>empty")),
                    header("postrider-origin-queue", "pay"),
                    header("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
                ],
            }))
            .unwrap();
            self.letters.import(&dead).await.unwrap();
        }
    }
}

/// Returns the first link or action of a page that contains `part`.
fn target(page: &Reply, part: &str) -> String {
    let found = page.body.split('"').find(|it| it.starts_with('/') && it.contains(part));
    found.unwrap_or_else(|| panic!("no {part}: {}", page.body)).replace("&#38;", "&")
}

#[tokio::test]
async fn a_group_is_changed_only_as_it_was_confirmed() {
    let world = World::start().await;
    world.add("BUG", 0..3).await;
    world.add("OLD", [3]).await;
    let page = world.site.wait_for(QUEUE, "order # is <b>empty 3").await;
    assert!(!page.body.contains("<b>"));
    let discard = target(&page, "/discard");
    let question = world.site.post(&discard, &[]).await;
    question.assert_has("Discard 3 dead letters with BUG?");
    question.assert_has("Error order # is <b>empty IDs id-0 id-1 id-2");

    world.add("BUG", [4]).await;
    world.site.wait_for(&target(&page, "again="), "5 dead letters").await;
    world.site.answer(&discard, &[], &question).await.assert_has("Discarded 3 dead letters");
    let page = world.site.wait_for(QUEUE, "order 4 is").await;
    page.assert_has("2 dead letters");

    let unknown = target(&page, "/redrive").replace("group=", "group=earlier");
    world.site.post(&unknown, &[]).await.assert_has("The queue has changed");
    world.site.confirm(&target(&page, "/redrive"), &[]).await;
    world.site.wait_for("/changes", "Redrove 1 dead letter").await;
    assert_eq!(world.transport.queue_info("pay").await.unwrap().unwrap().ready, 1);
}

#[tokio::test]
async fn a_dead_letter_of_a_later_page_is_shown_and_edited() {
    let world = World::start().await;
    world.add("BUG", 0..51).await;
    let groups =
        world.site.wait_for("/dead-letters?queue=dead_letter_pay", "51 dead letters").await;
    let first = world.site.get(&target(&groups, "group=")).await;
    let show = target(&world.site.get(&target(&first, "page=1")).await, "/show");
    let page = world.site.wait_for(&show, r#""params": "</textarea>50""#).await;
    page.assert_has("Trace ID 4bf92f3577b34da6a3ce929d0e0e4736");
    assert_eq!(page.body.matches("</textarea>").count(), 1);

    let edit = target(&page, "/edit");
    world.site.post(&edit, &[("body", "{oops")]).await.assert_has("not valid JSON");
    world.site.confirm(&edit, &[("body", "7")]).await.assert_has("Redrove the dead letter id-50");
    let mut tasks = world.transport.consumer("pay", ConsumerOptions::default()).await.unwrap();
    let task = tasks.recv().await.unwrap().unwrap();
    let body: Value = Codec::decode(None, &task.message().body).unwrap();
    assert_eq!(body, json!({"type": "pay", "params": 7}));
    world.site.wait_for(&show, "no longer in the queue").await;
}

#[tokio::test]
async fn explains_a_missing_queue_and_an_empty_one() {
    let world = World::start().await;
    world.site.wait_for("/dead-letters?queue=typo", "does not exist").await;
    world.add("BUG", [1]).await;
    let page = world.site.wait_for(&format!("{QUEUE}&id=id-"), "id-1").await;
    let discard = target(&page, "/show").replace("/show", "/discard");
    world.site.confirm(&discard, &[]).await.assert_has("Discarded the dead letter id-1");
    world.site.wait_for(QUEUE, "No dead letters").await;
    world.site.wait_for("/dead-letters", "No dead letters").await;
}

#[tokio::test]
async fn an_edit_names_dropped_fields_merges_and_keeps_the_original() {
    let world = World::start().await;
    let body = r#"{"type":"pay","params":{"cents":-5,"to":{"id":7}}}"#;
    let origin = json!({"name": "postrider-origin-queue", "text": "pay"});
    let dead = json!({"body": {"text": body}, "message_id": "id-1", "headers": [origin]});
    world.letters.import(&serde_json::from_value(dead).unwrap()).await.unwrap();
    let page = world.site.wait_for(&format!("{QUEUE}&id=id-"), "id-1").await;
    let edit = target(&page, "/show").replace("/show", "/edit");

    let cents = ("body", r#"{"cents": 5}"#);
    world.site.post(&edit, &[cents]).await.assert_has("The edit drops: params.to.");
    world.site.confirm(&edit, &[cents, ("merge", "yes")]).await.assert_has("Redrove");
    let mut tasks = world.transport.consumer("pay", ConsumerOptions::default()).await.unwrap();
    assert_eq!(tasks.recv().await.unwrap().unwrap().message().body, body.replace("-5", "5"));
    assert_eq!(world.letters.originals().peek(1).await.unwrap()[0].message().body, body);
}

#[tokio::test]
async fn finds_by_text_and_redrives_a_selection_and_the_first_ones() {
    let world = World::start().await;
    world.add("OLD", 8..10).await;
    world.add("BUG", 10..14).await;
    let found = world.site.wait_for(&format!("{QUEUE}&text=bug"), "4 of 6 dead letters").await;
    found.assert_has(r#"id-10 "</textarea>10""#);
    let boxes: Vec<_> = found
        .body
        .split(r#"name="selected" value=""#)
        .skip(1)
        .map(|it| ("selected", &it[..32]))
        .collect();
    world.site.confirm(&target(&found, "/redrive"), &[("first", "1"), ("rate", "")]).await;
    world.site.wait_for(QUEUE, "Redrove the first 1 dead letter with BUG").await;
    world.site.confirm("/dead-letters/redrive?queue=pay", &[boxes[1], boxes[3]]).await;
    world.site.wait_for(QUEUE, "Redrove 2 dead letters (id-11, id-13)").await;
    assert_eq!(world.ids().await, ["id-8", "id-9", "id-12"]);
    world.site.post("/dead-letters/discard?queue=pay", &[]).await.assert_has("Select 1 to 50");
}

#[tokio::test]
async fn a_redrive_of_all_counts_what_was_shown_and_reports_what_was_gone() {
    let world = World::start().await;
    world.add("BUG", 0..11).await;
    let page = world.site.wait_for(QUEUE, "11 dead letters").await;
    world.add("BUG", [11]).await;
    world.site.wait_for(&target(&page, "again="), "12 dead letters").await;
    let _report = world.letters.discard(&DeadLetterFilter::all().message_id("id-3")).await.unwrap();
    assert_eq!(world.site.confirm(&target(&page, "/redrive"), &[]).await.status, 200);
    world.site.wait_for("/changes", "done Redrove 10 of 11 in pay").await;
    assert_eq!(world.ids().await, ["id-11"]);
}

#[tokio::test]
async fn a_slow_redrive_shows_its_progress_and_can_be_stopped() {
    let world = World::start().await;
    world.add("BUG", 0..300).await;
    let redrive = target(&world.site.wait_for(QUEUE, "300 dead letters").await, "/redrive");
    assert_eq!(world.site.post(&redrive, &[("rate", "0")]).await.status, 400);
    let progress = world.site.confirm(&redrive, &[("rate", "2")]).await;
    progress.assert_has("of 300. It continues");
    world.site.post(&target(&progress, "/stop"), &[]).await;
    let page = world.site.wait_for(QUEUE, "Stopped after").await;
    let sent = world.transport.queue_info("pay").await.unwrap().unwrap().ready;
    page.assert_has(&format!("redriving {sent} of 300"));
    assert_eq!(world.ids().await, (sent..300).map(|it| format!("id-{it}")).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_dead_letter_from_a_search_is_named_by_its_id() {
    let world = World::start().await;
    world.add("BUG", [7]).await;
    let found = world.site.wait_for(&format!("{QUEUE}&text=textarea"), "id-7").await;
    let discard = target(&world.site.get(&target(&found, "/show")).await, "/discard");
    // The second is without a search, as after a restart of the console.
    for path in [discard.clone(), discard.replace("&text=textarea", "")] {
        world.site.post(&path, &[]).await.assert_has("Discard the dead letter id-7?");
    }
}
