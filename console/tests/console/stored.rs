//! The pages of sagas, events, projections and the outbox.

use std::{sync::Arc, time::Duration};

use postrider::{
    Aggregate, Changes, Context, Entity, Error, ErrorKind, Event, HandlerError, OutboxRelay,
    Projection, Recorded, Repository, RpcServer, Saga, Sagas, Store,
    core::{Address, Env, Envelope, Message},
    store::InMemoryStore,
};
use postrider_console::Console;
use postrider_testkit::mock::{MockPublisher, MockTransport};
use serde::{Deserialize, Serialize};

use crate::support::{Site, transport};

async fn start() -> (Arc<dyn Store>, Site) {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let site = Site::start(Console::new().store(&store)).await;
    (store, site)
}

async fn order(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<()>("shop", "reserve", &order).undo_named("release", &order).await?;
    saga.signal::<bool>("approval").await?;
    Ok(saga.pivot().call_named("shop", "ship", &order).await)
}

#[tokio::test]
async fn repairs_sagas() {
    let ((store, site), transport) = (start().await, transport());
    site.get("/sagas?status=stuck").await.assert_has("No saga is stuck");
    let refuse =
        |_: u64, _: Context| async { Err::<(), _>(HandlerError::rejected("NO", "<b>sold")) };
    let shop =
        RpcServer::new("shop").method_named("reserve", |_: u64, _: Context| async { Ok(()) });
    let shop = shop.method_named("release", refuse).method_named("ship", refuse);
    let _shop = shop.idempotent_with(&store).start(&transport).await.unwrap();
    let sagas = Sagas::new(&transport, &store).on("order", order).start().await.unwrap();
    for id in ["a/<7>&", "b"] {
        sagas.start_saga("order", id, &7).await.unwrap();
    }
    let a = "id=a%2F%3C7%3E%26";
    site.wait_for("/sagas/show?id=a", "signal 'approval' waiting").await;
    let signal = format!("/sagas/signal?{a}");
    assert_eq!(site.post(&signal, &[("name", "approval"), ("value", "yes")]).await.status, 400);
    for path in [&signal, &format!("/sagas/answer?{a}&step=1")] {
        let fields = [("name", "approval"), ("value", "12345678901234567.89")];
        site.post(path, &fields).await.assert_has("would be rounded");
    }
    site.post(&signal, &[("name", "approval "), ("value", "true")]).await.assert_has("Stored");
    let list = site.wait_for("/sagas?status=stuck", "NO: <b>sold").await;
    assert!(list.body.contains(a) && !list.body.contains("<b>"), "{}", list.body);
    site.post(&format!("/sagas/retry?{a}"), &[]).await.assert_has("Stored the retry");
    site.wait_for("/sagas/show?id=a", "2 failed attempts").await.assert_has("Passed the pivot");
    site.confirm(&format!("/sagas/answer?{a}&step=2"), &[("value", "\"DHL\"")]).await;
    site.wait_for("/sagas/show?id=a", "Completed").await.assert_has("result \"DHL\"");

    site.wait_for("/sagas/show?id=b", "signal 'approval' waiting").await;
    site.confirm("/sagas/cancel?id=b", &[]).await;
    site.wait_for("/sagas/show?id=b", "Undo 0 shop.release stuck").await;
    site.confirm("/sagas/skip?id=b&step=0", &[]).await;
    site.wait_for("/sagas?status=compensated", "cancelled by an operator").await;
    site.get("/sagas/show?id=b").await.assert_has("Undo 0 shop.release skipped");
    site.get("/sagas?id=c").await.assert_has("No ID begins with");
    assert_eq!(site.get("/sagas/show?id=c").await.status, 404);
    assert_eq!(site.get("/sagas?status=lost").await.status, 400);
}

#[derive(Serialize, Deserialize)]
struct Paid {
    cents: u64,
}

impl Event for Paid {
    const TYPE: &'static str = "order.paid";
}

#[derive(Default)]
struct Order;

impl Aggregate for Order {
    const TYPE: &'static str = "order";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

async fn pay(store: &Arc<dyn Store>, payments: u64) {
    let mut order = Entity::<Order>::new("7");
    (1..=payments).for_each(|cents| order.record(Paid { cents }));
    Repository::new(store).save(&mut order).await.unwrap();
}

#[tokio::test]
async fn pages_through_the_events_of_an_entity() {
    let (store, site) = start().await;
    site.get("/events").await.assert_has("No stored events");
    pay(&store, 51).await;
    let latest = site.get("/events?stream=order/7").await;
    latest.assert_has("\"cents\": 51");
    assert!(!latest.text().contains("version 1 ") && latest.body.contains("until=1\""));
    let earlier = site.get("/events?stream=order/7&until=1").await;
    assert_eq!(earlier.text().matches("order.paid").count(), 1, "{}", earlier.text());
    site.get("/events").await.assert_has("51 order/7 order.paid");
}

#[tokio::test]
async fn skips_and_rebuilds_a_failing_projection() {
    let (store, site) = start().await;
    site.get("/projections").await.assert_has("No projections");
    pay(&store, 1).await;
    let fail = async |_: Vec<Recorded<Paid>>, _| Err(HandlerError::invalid("unlucky"));
    let _running = Projection::new("sales", &store).on(fail).start().await.unwrap();
    site.wait_for("/projections", "unlucky").await.assert_has("order/7, version 1");
    site.confirm("/projections/skip?name=sales&position=1", &[]).await.assert_has("Lag 0 events");
    assert_eq!(site.confirm("/projections/skip?name=sales&position=1", &[]).await.status, 409);
    site.confirm("/projections/rebuild?name=sales", &[]).await.assert_has("Lag 1 event");
}

#[tokio::test]
async fn shows_waiting_messages_and_repairs_unpublished_ones() {
    let (store, site) = start().await;
    for key in ["a", "b", "c"] {
        let envelope = Envelope::new(Address::queue("mail"), Message::new("<hello>"));
        store.commit(Changes::new().publish(key, envelope)).await.unwrap();
    }
    site.get("/outbox").await.assert_has("Messages wait without a relay");
    site.get("/outbox/show?id=2").await.assert_has("<hello>");

    let (mut broker, mut publisher) = (MockTransport::new(), MockPublisher::new());
    publisher
        .expect_send()
        .returning(|_| Err(Error::new(ErrorKind::Invalid, "publish", "too large")));
    let publisher = Arc::new(publisher);
    broker.expect_env().return_const(Env::system());
    broker.expect_publisher().returning(move |_| Ok(publisher.clone()));
    let relay = OutboxRelay::new(&store).start(&(Arc::new(broker) as _)).await.unwrap();
    site.wait_for("/outbox", "Unpublished 3").await;
    let question = site.post("/outbox/discard?all=true", &[]).await;
    question.assert_has("Discard 3 unpublished messages?");
    let late = Envelope::new(Address::queue("mail"), Message::new("late"));
    store.commit(Changes::new().publish("d", late)).await.unwrap();
    site.wait_for("/outbox", "Unpublished 4").await;
    relay.stop(Duration::from_secs(5)).await;
    site.get("/outbox/show?id=2").await.assert_has("too large");
    site.post("/outbox/publish?id=2", &[]).await.assert_has("Waiting 1");
    assert_eq!(site.post("/outbox/publish?id=2", &[]).await.status, 404);
    let page = site.answer("/outbox/discard?all=true", &[], &question).await;
    page.assert_has("2 of 3 discarded");
    assert_eq!(site.post("/outbox/discard?id=1", &[]).await.status, 404);
    site.get("/outbox/show?id=4").await.assert_has("late");
}

#[derive(Serialize, Deserialize, postrider::prelude::Saga)]
#[saga("family")]
struct Family(bool);

#[derive(Serialize, Deserialize, postrider::prelude::Task)]
#[task("chore")]
struct Chore;

async fn family(saga: Saga, Family(is_parent): Family) -> Result<(), HandlerError> {
    if is_parent {
        saga.set_status(&"<busy>");
        saga.task(&Chore).detached().await;
        saga.child(&Family(false)).await?;
        saga.signal::<()>("end").await?;
    }
    Ok(())
}

#[tokio::test]
async fn shows_the_children_tasks_and_unread_signals_of_a_saga() {
    let (store, site) = start().await;
    let sagas = Sagas::new(&transport(), &store).function(family).start().await.unwrap();
    let parent = sagas.saga("p");
    parent.start(&Family(true)).await.unwrap();
    for name in ["misspelt", "end"] {
        sagas.signal("p", name, &()).await.unwrap();
    }
    parent.result().await.unwrap();
    let page = site.get("/sagas/show?id=p").await;
    for text in [
        "Status: \"<busy>\"",
        "task chore",
        "postrider.saga.",
        "child family",
        "Never read by the saga: signal 'misspelt'",
    ] {
        page.assert_has(text);
    }
    site.get("/sagas/show?id=p/").await.assert_has("child of p");
    site.get("/sagas").await.assert_has("without reading the signal 'misspelt'");
}
