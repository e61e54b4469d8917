//! Events have consecutive versions in their stream, and followers of the log miss none of them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use chrono::DateTime;
use futures_util::future;
use postrider_core::ErrorKind;
use postrider_patterns::store::{
    Changes, EventQuery, EventRecord, OutlookQuery, Store, StoredEvent,
};
use tokio::task::yield_now;
use uuid::Uuid;

use super::{
    Database, Test,
    support::{assert_fails, commit, item, put, try_commit},
};

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(events_are_selected_by_category_and_limited_by_bytes),
        Test::new(an_origin_is_returned_on_request),
        Test::new(marks_show_new_events_and_changed_items),
        Test::new(restores_all_fields_of_events),
        Test::new(events_of_a_stream_have_consecutive_versions),
        Test::new(commits_depend_on_the_versions_of_other_streams),
        Test::new(one_of_several_writers_adds_an_event),
        Test::new(followers_of_the_log_see_each_event_once_and_in_order),
        Test::new(erased_streams_leave_no_events),
    ]
}

fn event(stream: &str, version: u64) -> EventRecord {
    EventRecord {
        stream: stream.to_owned(),
        version,
        id: Uuid::from_u128(version.into()),
        event_type: "counted".to_owned(),
        type_version: 1,
        time: DateTime::UNIX_EPOCH,
        data: version.to_string().into(),
        origin: None,
    }
}

async fn stream(store: &dyn Store, name: &str) -> Vec<StoredEvent> {
    store.events(&EventQuery::stream(name, usize::MAX)).await.unwrap()
}

async fn versions(store: &dyn Store, name: &str) -> Vec<u64> {
    stream(store, name).await.iter().map(|event| event.version).collect()
}

async fn restores_all_fields_of_events(database: Database) {
    let store = &*database.open().await;
    let names = ["", "a", "A", "a ", "user/7", "ä%_'\\"];
    let record = |name: &str| EventRecord {
        id: Uuid::from_u128(u128::MAX),
        event_type: format!("type {name}"),
        type_version: u32::MAX,
        time: DateTime::from_timestamp(1_766_500_000, 123_456_000).unwrap(),
        data: (0..=255).collect(),
        ..event(name, 1)
    };
    commit(store, names.map(record).into_iter().fold(Changes::new(), Changes::event)).await;
    let log = store.events(&EventQuery::all(usize::MAX)).await.unwrap();
    assert!(log.iter().map(|event| &event.record).eq(&names.map(record)));
    assert!(log.is_sorted_by_key(|event| event.position) && log[0].position > 0);
    for (name, stored) in names.into_iter().zip(&log) {
        assert_eq!(stream(store, name).await, std::slice::from_ref(stored));
    }
    let middle = EventQuery::all(2).with_after(log[1].position);
    assert_eq!(store.events(&middle).await.unwrap(), log[2..4]);
    let last = EventQuery::all(2).newest_first();
    assert_eq!(store.events(&last).await.unwrap(), [log[5].clone(), log[4].clone()]);
}

async fn events_of_a_stream_have_consecutive_versions(database: Database) {
    let store = &*database.open().await;
    let add = |version| Changes::new().event(event("a", version));
    for invalid in [0, 2, u64::MAX] {
        assert_fails(store, add(invalid), ErrorKind::Conflict).await;
    }
    commit(store, add(1)).await;
    assert_fails(store, add(1), ErrorKind::Conflict).await;
    assert_fails(store, add(2).event(event("b", 1)).event(event("a", 2)), ErrorKind::Conflict)
        .await;
    assert!(versions(store, "b").await.is_empty());
    commit(store, add(2).event(event("b", 1)).event(event("a", 3))).await;
    assert_eq!((versions(store, "a").await, versions(store, "b").await), (vec![1, 2, 3], vec![1]));
    let query = EventQuery::stream("a", 1).with_after(1);
    assert_eq!(store.events(&query).await.unwrap()[0].version, 2);
    let newest = store.events(&EventQuery::stream("a", 9).with_after(1).newest_first()).await;
    assert!(newest.unwrap().iter().map(|event| event.version).eq([3, 2]));
}

async fn commits_depend_on_the_versions_of_other_streams(database: Database) {
    let store = &*database.open().await;
    commit(store, Changes::new().event(event("a", 1))).await;
    for (stream, version, succeeds) in
        [("a", 0, false), ("a", 1, true), ("a", 2, false), ("b", 0, true), ("b", 1, false)]
    {
        let key = format!("{stream} {version}");
        let changes = Changes::new().item(put(key.clone(), "")).expect_stream(stream, version);
        assert_eq!(try_commit(store, &changes).await, succeeds, "{key}");
        assert_eq!(item(store, &key).await.is_some(), succeeds, "{key}");
    }
    // The requirement concerns the state before the commit.
    commit(store, Changes::new().event(event("b", 1)).expect_stream("b", 0)).await;
}

async fn one_of_several_writers_adds_an_event(database: Database) {
    const EVENTS: u64 = 100;
    let stores = [database.open().await, database.open().await];
    let writers = (0..8).map(|writer| {
        let store = Arc::clone(&stores[writer % 2]);
        tokio::spawn(async move {
            let mut added = 0;
            for version in 1..=EVENTS {
                let changes = Changes::new().event(event("a", version));
                added += u64::from(try_commit(&*store, &changes).await);
            }
            added
        })
    });
    let added = future::try_join_all(writers).await.unwrap();
    assert_eq!(added.iter().sum::<u64>(), EVENTS);
    assert!(versions(&*stores[0], "a").await.into_iter().eq(1..=EVENTS));
}

async fn followers_of_the_log_see_each_event_once_and_in_order(database: Database) {
    const WRITERS: u64 = 8;
    const EVENTS: u64 = 50;
    let stores = [database.open().await, database.open().await];
    let writers = (0..WRITERS).map(|writer| {
        let store = Arc::clone(&stores[usize::from(writer % 2 == 0)]);
        tokio::spawn(async move {
            for version in 1..=EVENTS {
                commit(&*store, Changes::new().event(event(&writer.to_string(), version))).await;
            }
        })
    });
    let all_written = AtomicBool::new(false);
    let write = async {
        future::try_join_all(writers).await.unwrap();
        all_written.store(true, Ordering::Relaxed);
    };
    let follow = async {
        let (mut position, mut last_versions) = (0, BTreeMap::new());
        loop {
            let is_end = all_written.load(Ordering::Relaxed);
            let events = stores[0].events(&EventQuery::all(7).with_after(position)).await.unwrap();
            if is_end && events.is_empty() {
                return last_versions.into_values().collect::<Vec<_>>();
            }
            for event in events {
                let last = last_versions.entry(event.stream.clone()).or_default();
                assert_eq!(event.version, *last + 1, "an event of {} is missing", event.stream);
                assert!(event.position > position, "the positions do not increase");
                (*last, position) = (event.version, event.position);
            }
            yield_now().await;
        }
    };
    let ((), last_versions) = future::join(write, follow).await;
    assert_eq!(last_versions, [EVENTS; WRITERS as usize]);
}

async fn erased_streams_leave_no_events(database: Database) {
    let store = &*database.open().await;
    commit(store, Changes::new().event(event("ab", 1)).event(event("a", 1)).event(event("a", 2)))
        .await;
    let last = stream(store, "a").await[1].position;
    let erase = |version| Changes::new().expect_stream("a", version).erase_stream("a");
    assert_fails(store, erase(1), ErrorKind::Conflict).await;
    assert_eq!(versions(store, "a").await, [1, 2]);

    commit(store, erase(2).erase_stream("missing")).await;
    assert_eq!(store.events(&EventQuery::all(10)).await.unwrap(), stream(store, "ab").await);
    assert_fails(store, Changes::new().event(event("a", 3)), ErrorKind::Conflict).await;
    commit(store, Changes::new().event(event("a", 1))).await;
    assert!(stream(store, "a").await[0].position > last, "an erased position is used again");
}

async fn events_are_selected_by_category_and_limited_by_bytes(database: Database) {
    let store = database.open().await;
    let streams = ["user/1", "users/1", "order/1", "user", "user/2/3", "order/2", "ä/1"];
    for stream in streams {
        let event = EventRecord { data: vec![7; 100].into(), ..event(stream, 1) };
        commit(&*store, Changes::new().event(event)).await;
    }
    let read = async |query: EventQuery| -> Vec<_> {
        store.events(&query).await.unwrap().into_iter().map(|it| it.record.stream).collect()
    };
    let query = EventQuery::all(3).in_categories(["order/", "user/", "none/"].map(String::from));
    assert_eq!(read(query.clone()).await, ["user/1", "order/1", "user/2/3"]);
    assert_eq!(read(query.clone().newest_first()).await, ["order/2", "user/2/3", "order/1"]);
    let third = store.events(&query).await.unwrap()[2].position;
    assert_eq!(read(query.clone().with_after(third)).await, ["order/2"]);
    assert_eq!(read(EventQuery::all(3).in_categories(["ä/".to_owned()])).await, ["ä/1"]);
    for (mut query, expected) in
        [(query, ["user/1", "order/1"]), (EventQuery::all(9).newest_first(), ["ä/1", "order/2"])]
    {
        query.max_bytes = 101;
        assert_eq!(read(query).await, expected);
    }
}

async fn an_origin_is_returned_on_request(database: Database) {
    let store = database.open().await;
    let first = EventRecord { origin: Some("origin".into()), ..event("user/1", 1) };
    let second = event("user/1", 2);
    commit(&*store, Changes::new().event(first.clone()).event(second.clone())).await;
    let mut query = EventQuery::stream("user/1", 9);
    assert_eq!(store.events(&query).await.unwrap()[0].origin, None);
    query.needs_origins = true;
    let found = store.events(&query).await.unwrap();
    assert_eq!(
        found.into_iter().map(|it| it.record.origin).collect::<Vec<_>>(),
        [first.origin, None]
    );
}

async fn marks_show_new_events_and_changed_items(database: Database) {
    let (store, other) = (database.open().await, database.open().await);
    let queries = [
        OutlookQuery::newest_event(""),
        OutlookQuery::newest_event("user/"),
        OutlookQuery::item("job", "a"),
        OutlookQuery::item("job", "a\0"),
    ];
    let marks = async || -> Vec<_> {
        other.outlook(&queries).await.unwrap().iter().map(|it| it.mark.unwrap()).collect()
    };
    assert_eq!(marks().await, [0; 4]);
    for stream in ["user/1", "users/1"] {
        let changes = Changes::new().event(event(stream, 1));
        commit(&*store, changes.item(put("a", ""))).await;
    }
    let events = store.events(&EventQuery::all(2)).await.unwrap();
    assert_eq!(marks().await, [events[1].position, events[0].position, 2, 0]);
}
