use std::sync::Arc;

use postrider_core::{Address, Exchange};
use postrider_patterns::{
    Aggregate, Codec, Event, EventBus, OutboxRelay, Repository, Store,
    store::{EventQuery, InMemoryStore},
};
use serde::{Deserialize, Serialize};

use crate::{
    support::{int, receive, text},
    wire::{START, assert_body, bind, connect},
};

#[derive(Serialize, Deserialize)]
struct UserRegistered {
    name: String,
    email: String,
}

impl Event for UserRegistered {
    const TYPE: &'static str = "UserRegistered";
}

#[derive(Default)]
struct User;

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = UserRegistered;

    fn apply(&mut self, _: &UserRegistered) {}
}

#[tokio::test(start_paused = true)]
async fn stored_event() {
    let transport = connect().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let bus = EventBus::new(&transport).await.unwrap();
    let users = Repository::<User>::new(&store).with_env(transport.env().clone());
    let users = users.publish_json(&bus).await.unwrap();
    bind(&*transport, Exchange::topic("event_store"), "events", "events.*").await;
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let event = UserRegistered { name: "Ann".to_owned(), email: "ann@example.com".to_owned() };
    let mut user = users.load("user-123").await.unwrap();
    user.record(event);
    users.save(&mut user).await.unwrap();

    let delivery = receive(&*transport, "events").await;
    assert_eq!(*delivery.address(), Address::exchange("event_store", "events.UserRegistered"));
    let event = delivery.message();
    let id = store.events(&EventQuery::all(1)).await.unwrap()[0].id.to_string();
    let json = format!(
        r#"{{"event_id":"{id}","aggregate_id":"user-123","version":1,"event_type":"UserRegistered","event_data":{{"name":"Ann","email":"ann@example.com"}},"timestamp":"{START}"}}"#
    );
    assert_body(event, Codec::Json, &json, "");
    assert_eq!(event.message_id.as_deref(), Some(&*id));
    assert_eq!(event.message_type.as_deref(), Some("UserRegistered"));
    assert_eq!(text(event, "aggregate_id"), Some("user-123"));
    assert_eq!(text(event, "event_type"), Some("UserRegistered"));
    assert_eq!(int(event, "version"), Some(1));
    assert_eq!(event.headers.len(), 3);
    assert!(event.durable && event.timestamp.is_some());
}
