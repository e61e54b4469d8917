//! Events of earlier versions.

use chrono::DateTime;
use postrider_core::ErrorKind;
use postrider_patterns::{
    Aggregate, Changes, CodecError, Event, EventSet, EventVariant, RawEvent, Repository,
    store::{EventQuery, EventRecord},
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::event_sourcing::in_memory;

/// Version 1 had a single `name`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Registered {
    first_name: String,
    last_name: String,
}

impl Event for Registered {
    const TYPE: &'static str = "user.registered";
    const VERSION: u32 = 2;
}

#[derive(Deserialize)]
struct RegisteredV1 {
    name: String,
}

impl From<RegisteredV1> for Registered {
    fn from(old: RegisteredV1) -> Self {
        let (first, last) = old.name.split_once(' ').unwrap_or((&old.name, ""));
        Self { first_name: first.to_owned(), last_name: last.to_owned() }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Deleted;

impl Event for Deleted {
    const TYPE: &'static str = "user.deleted";
}

#[derive(Debug, PartialEq)]
enum UserEvent {
    Registered(Registered),
    Deleted(Deleted),
}

impl EventSet for UserEvent {
    const TYPES: &'static [&'static str] = &[Registered::TYPE, Deleted::TYPE];

    fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
        Ok(match (event.event_type(), event.version()) {
            (Registered::TYPE, 1) => Some(Self::Registered(event.data::<RegisteredV1>()?.into())),
            (Registered::TYPE, _) => Some(Self::Registered(event.data()?)),
            (Deleted::TYPE, _) => Some(Self::Deleted(event.data()?)),
            _ => None,
        })
    }

    fn variant(&self) -> EventVariant<'_> {
        match self {
            Self::Registered(event) => EventVariant::of(event),
            Self::Deleted(event) => EventVariant::of(event),
        }
    }
}

#[derive(Default)]
struct User {
    name: Option<String>,
}

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = UserEvent;

    fn apply(&mut self, event: &UserEvent) {
        self.name = match event {
            UserEvent::Registered(event) => Some(event.last_name.clone()),
            UserEvent::Deleted(_) => None,
        };
    }
}

fn ann() -> UserEvent {
    UserEvent::Registered(Registered { first_name: "Ann".into(), last_name: "Lee".into() })
}

#[test]
fn decodes_the_data_of_all_versions() {
    for (version, data) in
        [(1, r#"{"name":"Ann Lee"}"#), (2, r#"{"first_name":"Ann","last_name":"Lee"}"#)]
    {
        let event = RawEvent::from_json("user.registered", version, data);
        assert_eq!(UserEvent::decode(&event).unwrap(), Some(ann()), "{version}");
    }
}

fn record(version: u64, event_type: &str, type_version: u32, data: &'static str) -> EventRecord {
    EventRecord {
        stream: "user/7".to_owned(),
        version,
        id: Uuid::from_u128(version.into()),
        event_type: event_type.to_owned(),
        type_version,
        time: DateTime::UNIX_EPOCH,
        data: data.into(),
        origin: None,
    }
}

#[tokio::test(start_paused = true)]
async fn the_data_is_stored_as_json_with_type_and_version() {
    let (store, _) = in_memory();
    let users = Repository::<User>::new(&store);
    let old = record(1, "user.registered", 1, r#"{"name":"Ann Lee"}"#);
    store.commit(Changes::new().event(old)).await.unwrap();
    let mut user = users.load("7").await.unwrap();
    assert_eq!(user.name.as_deref(), Some("Lee"));

    user.record(UserEvent::Deleted(Deleted));
    user.record(ann());
    assert_eq!(user.name.as_deref(), Some("Lee"));
    users.save(&mut user).await.unwrap();
    let events = store.events(&EventQuery::stream("user/7", 9).with_after(1)).await.unwrap();
    let events = events.into_iter().map(|event| {
        let data = String::from_utf8(event.data.to_vec()).unwrap();
        (event.version, event.event_type.clone(), event.type_version, data)
    });
    let ann = r#"{"first_name":"Ann","last_name":"Lee"}"#;
    let expected = [(2, "user.deleted", 1, "null"), (3, "user.registered", 2, ann)];
    let expected =
        expected.map(|(at, name, version, data)| (at, name.into(), version, data.into()));
    assert_eq!(events.collect::<Vec<_>>(), expected);
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_event_is_reported_with_its_version() {
    for (name, data, reason) in
        [("user.renamed", "{}", "returned None"), ("user.registered", "[]", "cannot be decoded")]
    {
        let (store, _) = in_memory();
        let events = Changes::new().event(record(1, "user.deleted", 1, "null"));
        store.commit(events.event(record(2, name, 3, data))).await.unwrap();
        let error = Repository::<User>::new(&store).load("7").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        let error = error.to_string();
        let place =
            format!("(position: 2, stream: user/7, version: 2, type: {name}, type version: 3)");
        assert!(error.contains(reason) && error.ends_with(&place), "{error}");
    }
}
