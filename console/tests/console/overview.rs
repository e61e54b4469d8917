//! The overview, the map and the pages of services.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use postrider::{
    Changes, HandlerError, RunningService, Service, Task, Transport, WorkQueue, Worker,
    core::{Address, Envelope, Message},
    inmemory::InMemory,
};
use postrider_console::Console;
use postrider_patterns::{OutboxRelay, Store, store::InMemoryStore};
use serde::{Deserialize, Serialize};

use crate::support::{Site, transport};

const PART: &str = "service=mail&part=worker%20send_email";

#[derive(Serialize, Deserialize)]
struct SendEmail {
    error: Option<String>,
}

impl Task for SendEmail {
    const TYPE: &'static str = "send_email";
}

async fn start_mail(name: &str, transport: &Arc<dyn Transport>) -> RunningService {
    let worker = Worker::new("send_email").on(async |task: SendEmail, _| {
        task.error.map_or(Ok(()), |error| Err(HandlerError::invalid(error)))
    });
    Service::new(name, transport).worker(worker).start().await.unwrap()
}

async fn submit(transport: &Arc<dyn Transport>, error: Option<&str>) {
    let task = SendEmail { error: error.map(str::to_owned) };
    WorkQueue::new(transport).await.unwrap().submit(&task).await.map(drop).unwrap();
}

#[tokio::test]
async fn explains_that_there_are_no_services() {
    let site = Site::start(Console::new().transport(&transport())).await;
    site.wait_for("/", "No services yet").await;
    site.get("/map").await.assert_has("No messages yet");
    assert_eq!(site.get("/services?name=mail").await.status, 404);
    site.get("/services").await.assert_has("missing field `name`");
}

#[tokio::test]
async fn starts_without_broker_and_store_and_connects_later() {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    let broker = transport();
    let _mail = start_mail("mail", &broker).await;
    let console = Console::new()
        .transport_with(move || {
            std::future::ready(IS_UP.load(Relaxed).then(|| broker.clone()).ok_or("refused"))
        })
        .store_with(async || Err("the disk is full"));
    let site = Site::start(console).await;
    let page = site.wait_for("/", "Cannot reach the broker: refused").await;
    page.assert_has("Cannot reach the store: the disk is full");
    IS_UP.store(true, Relaxed);
    site.wait_for("/", "worker send_email consuming").await;
}

#[tokio::test]
async fn marks_the_last_state_as_outdated_while_the_broker_is_down() {
    let connection = Arc::new(InMemory::connect("memory://").unwrap());
    let transport: Arc<dyn Transport> = connection.clone();
    let _mail = start_mail("mail", &transport).await;
    let site = Site::start(Console::new().transport(&transport)).await;
    site.wait_for("/", "No problems").await;
    connection.lose_connection();
    let page = site.wait_for("/", "no connection to the broker").await;
    page.assert_has("as last seen at");
    assert!(!page.text().contains("No problems"));
    page.assert_has("mail: unknown");
}

#[tokio::test]
async fn links_problems_to_their_repair_and_shows_text_as_text() {
    let (transport, markup) = (transport(), r#""><b>bold</b>"#);
    let _mail = start_mail(markup, &transport).await;
    submit(&transport, Some(markup)).await;
    let site = Site::start(Console::new().transport(&transport)).await;
    let overview = site.wait_for("/", "has 1 dead letter").await;
    assert!(overview.body.contains(r#"href="/dead-letters?queue=send_email""#));
    assert_eq!(overview.text().matches("has 1 dead letter").count(), 1);
    let link = "/services?name=%22%3E%3Cb%3Ebold%3C%2Fb%3E";
    assert!(overview.body.contains(link));
    for page in [overview, site.wait_for(link, "Last error").await, site.get("/map").await] {
        page.assert_has(markup);
        assert!(!page.body.contains("<b>"), "{}", page.body);
    }
}

#[tokio::test]
async fn pauses_after_a_confirmation_and_resumes() {
    let transport = transport();
    let _mail = start_mail("mail", &transport).await;
    let site = Site::start(Console::new().transport(&transport)).await;
    let pause = format!("/services/pause?{PART}");
    site.post(&pause, &[]).await.assert_has("Pause 'worker send_email' of mail?");
    site.get("/changes").await.assert_has("No changes yet");

    let page = site.confirm(&pause, &[("confirmed_from", "/services?name=mail")]).await;
    page.assert_has("Paused 'worker send_email' of mail;");
    assert!(page.body.contains("<title>mail ·"));
    site.wait_for("/", "worker send_email paused").await;
    submit(&transport, None).await;
    site.wait_for("/services?name=mail", "1 waiting").await;

    site.post(&format!("/services/resume?{PART}"), &[]).await.assert_has("Resumed");
    site.wait_for("/services?name=mail", "1 acked").await;
    let changes = site.get("/changes").await;
    changes.assert_has("done Resumed");
    changes.assert_has("services pause: service mail, part worker send_email console (127.0.0.1)");
}

#[tokio::test]
async fn forgets_only_a_stopped_service() {
    let transport = transport();
    let mail = start_mail("mail", &transport).await;
    let site = Site::start(Console::new().transport(&transport)).await;
    site.wait_for("/", "No problems").await;
    let refusal = site.confirm("/services/forget?name=mail", &[("confirmed_from", "/map")]).await;
    refusal.assert_has("stop it first");
    assert!(refusal.body.contains(r#"href="/map" data-back"#), "{}", refusal.body);
    mail.stop().await;
    site.wait_for("/", "No instance in mail").await;
    site.confirm("/services/forget?name=mail", &[]).await.assert_has("Forgot the service mail");
    site.wait_for("/", "No services yet").await;
}

#[tokio::test]
async fn the_map_shows_which_service_sends_what() {
    let connection = InMemory::connect("memory://").unwrap();
    let shop: Arc<dyn Transport> = Arc::new(InMemory::connect_to(connection.broker()).unwrap());
    let _mail = start_mail("mail", &(Arc::new(connection) as _)).await;
    let service = Service::new("shop", &shop).background("web", async |stopped| {
        stopped.await;
        Ok(())
    });
    let _shop = service.start().await.unwrap();
    submit(&shop, None).await;
    let site = Site::start(Console::new().transport(&shop)).await;
    let page = site.wait_for("/map", "shop → mail: send_email").await;
    page.assert_has("shop send_email task mail worker send_email");
    site.get("/map?service=mail").await.assert_has("shop → mail: send_email");
    assert_eq!(site.get("/map?service=other").await.status, 404);
}

#[tokio::test]
async fn lists_a_healthy_outbox_only_if_it_is_the_only_part() {
    let transport = transport();
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let service = |name: &str| Service::new(name, &transport).outbox(OutboxRelay::new(&store));
    let worker = Worker::new("send_email").on(|_: SendEmail, _| async { Ok(()) });
    let _mail = service("mail").worker(worker).start().await.unwrap();
    let _relay = service("relay").start().await.unwrap();
    let site = Site::start(Console::new().transport(&transport)).await;
    let page = site.wait_for("/", "2 services with 2 instances No problems").await;
    assert!(page.body.contains("part-relay/outbox"), "{}", page.body);
    assert!(!page.body.contains("part-mail/outbox"), "{}", page.body);
    site.get("/services?name=mail").await.assert_has("outbox consuming");
}

#[tokio::test]
async fn lists_the_backlog_of_each_outbox_once() {
    let transport = transport();
    let stores = [(); 2].map(|()| Arc::new(InMemoryStore::default()) as Arc<dyn Store>);
    let mut services = Vec::new();
    for (name, store) in [("a", &stores[0]), ("b", &stores[0]), ("c", &stores[1])] {
        let worker = Worker::new("send_email").on(|_: SendEmail, _| async { Ok(()) });
        let service = Service::new(name, &transport).worker(worker).store(store);
        services.push(service.start().await.unwrap());
        let message = Envelope::new(Address::queue(name), Message::new(""));
        store.commit(Changes::new().publish("", message)).await.unwrap();
    }
    let site = Site::start(Console::new().transport(&transport)).await;
    site.wait_for("/", "Outbox in c 1 message waits").await;
    site.wait_for("/", "Outbox in a, b 2 messages wait").await.assert_has("Problems 2");
    site.get("/services?name=b").await.assert_has("2 messages wait");
}
