//! The origins of events, and the rows and versions of projections.

use postrider::{
    Aggregate, Entity, Projection, Recorded, Unique, ViewRow, prelude::*, store::EventRecord,
};
use postrider_console::Console;
use serde::{Deserialize, Serialize};

use crate::support::Site;

#[derive(Serialize, Deserialize, Event)]
#[event("account.named")]
struct Named(String);

#[derive(Default)]
struct Account;

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Named;

    fn apply(&mut self, _: &Named) {}
}

#[derive(Serialize, Deserialize)]
struct Label<const VERSION: u32> {
    name: String,
}

impl<const VERSION: u32> ViewRow for Label<VERSION> {
    const NAME: &'static str = "labels";
    const VERSION: u32 = VERSION;
    type Entity = Account;

    fn project(_: Option<Self>, named: &Recorded<Named>) -> Option<Self> {
        Some(Self { name: named.event.0.clone() })
    }
}

async fn start() -> (Postrider, Site) {
    let post = Postrider::open("memory:").await.unwrap();
    let site = Site::start(Console::new().store(post.store().unwrap())).await;
    (post, site)
}

async fn open(post: &Postrider, id: u32) {
    let mut account = Entity::<Account>::new(id.to_string());
    account.record(Named("<b>savings".to_owned()));
    account.on_commit().reserve(&Unique::new("number"), &id);
    post.entities::<Account>().unwrap().save(&mut account).await.unwrap();
}

/// Runs a version of the rows until it has no lag.
async fn project<const VERSION: u32>(post: &Postrider) {
    let projection = Projection::of_rows::<Label<VERSION>>(post.store().unwrap()).unwrap();
    let running = projection.start().await.unwrap();
    post.rows::<Label<VERSION>>().unwrap().caught_up().await.unwrap();
    running.stop(Duration::from_secs(60)).await;
}

#[tokio::test]
async fn shows_the_origin_of_an_event() {
    let (post, site) = start().await;
    open(&post.with_metadata(&"<i>teller").unwrap(), 7).await;
    let page = site.get("/events?stream=account/7").await;
    page.assert_has("Metadata \"<i>teller\"");
    page.assert_has("It holds these unique values: number");
    assert!(!page.body.contains("<i>") && !page.body.contains("Caused by"), "{}", page.body);
}

#[tokio::test]
async fn pages_through_the_rows_of_a_view() {
    let (post, site) = start().await;
    for id in 100..=150 {
        open(&post, id).await;
    }
    project::<1>(&post).await;
    let first = site.get("/projections/rows?name=labels").await;
    first.assert_has(r#"Key Row 100 {"name":"<b>savings"}"#);
    assert!(first.body.contains("after=149") && !first.body.contains("<b>"), "{}", first.body);
    open(&post, 7).await;
    let last = site.get("/projections/rows?name=labels.v1&after=149").await;
    last.assert_has("The projection is stopped, with a lag of 1 event. Key Row 150");
    let entity = site.get("/events?stream=+account/120+").await;
    assert!(
        entity.body.contains("/projections/rows?name=labels.v1&#38;key=120"),
        "{}",
        entity.body
    );
    let found = site.get("/projections/rows?name=labels&key=120+").await.text();
    assert!(found.ends_with(r#"Key Row 120 {"name":"<b>savings"}"#), "{found}");
    assert_eq!(site.get("/projections/rows?name=label").await.status, 404);
    assert_eq!(site.get("/projections/rows?name=labels&after=%00").await.status, 400);
}

#[tokio::test]
async fn removes_a_replaced_version() {
    let (post, site) = start().await;
    open(&post, 7).await;
    project::<1>(&post).await;
    open(&post, 8).await;
    project::<2>(&post).await;
    let list = site.get("/projections").await;
    list.assert_has("labels.v1 stopped Version 1 Position 1 Lag 1 event Progress 50 %");
    list.assert_has(
        "It was replaced by labels.v2. Remove it when no rollback needs it. Show rows Remove",
    );
    site.post("/projections/remove?name=labels", &[])
        .await
        .assert_has("use labels.v1 or labels.v2");
    assert_eq!(list.body.matches("/projections/rebuild").count(), 1);
    site.post("/projections/rebuild?name=labels.v1", &[]).await.assert_has("has replaced this");
    let question = site.post("/projections/rebuild?name=labels.v2", &[]).await;
    question
        .assert_has("nothing is rebuilt until one does. This empties labels.v2, now with 2 rows");
    let removed = site.confirm("/projections/remove?name=labels.v1", &[]).await;
    removed.assert_has("Removed projection labels.v1, and 1 row.");
    assert!(!site.get("/projections").await.text().contains("labels.v1 stopped"));
}

#[tokio::test]
async fn says_what_happens_to_the_tables_of_a_projection() {
    let (post, site) = start().await;
    open(&post, 7).await;
    let store = post.store().unwrap();
    let refuse = async |_| Err(HandlerError::invalid("unlucky"));
    let totals =
        Projection::of_tables::<Account, _>("totals", None, "Totals", store, refuse).unwrap();
    let running = totals.start().await.unwrap();
    assert!(!site.wait_for("/projections", "unlucky").await.text().contains("Show rows"));
    running.stop(Duration::from_secs(60)).await;
    site.confirm("/projections/rebuild?name=totals", &[]).await.assert_has("clears its tables");
    site.confirm("/projections/remove?name=totals", &[]).await.assert_has("Its tables remain");
}

#[tokio::test]
async fn shows_an_incomplete_erasure() {
    let (post, site) = start().await;
    open(&post, 7).await;
    project::<1>(&post).await;
    let store = post.store().unwrap();
    let erasure = EventRecord {
        stream: "postrider.erased/1".into(),
        version: 1,
        id: store.env().new_id(),
        event_type: "postrider.erased".into(),
        type_version: 1,
        time: store.timestamp(),
        data: "{}".into(),
        origin: None,
    };
    store.commit(Changes::new().event(erasure)).await.unwrap();
    project::<1>(&post).await;
    site.get("/projections").await.assert_has("an entity whose erasure was incomplete");
}
