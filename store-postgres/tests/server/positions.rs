//! The positions of events do not depend on the sequence of their table.

use chrono::DateTime;
use postrider_patterns::store::{Changes, EventQuery, EventRecord, Store};
use uuid::Uuid;

use crate::support::{TestDatabase, execute};

fn first_event(stream: &str) -> Changes {
    Changes::new().event(EventRecord {
        stream: stream.to_owned(),
        version: 1,
        id: Uuid::nil(),
        event_type: "opened".to_owned(),
        type_version: 1,
        time: DateTime::UNIX_EPOCH,
        data: "{}".into(),
        origin: None,
    })
}

#[tokio::test]
async fn no_event_lands_behind_a_newer_one_if_the_sequence_is_behind() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    for stream in ["a", "erased", "c", "d"] {
        store.commit(first_event(stream)).await.unwrap();
    }
    store.commit(Changes::new().erase_stream("erased")).await.unwrap();
    // Its next value is a taken position, the free one, and the last one.
    for (next, stream) in [(1, "e"), (2, "f"), (6, "g")] {
        execute(
            &database.url,
            &format!("alter table postrider.events alter position restart with {next}"),
        )
        .await;
        store.commit(first_event(stream)).await.unwrap();
    }
    let events = store.events(&EventQuery::all(10)).await.unwrap();
    assert!(
        events.iter().map(|event| &*event.stream).eq(["a", "c", "d", "e", "f", "g"]),
        "{events:?}"
    );
    database.delete().await;
}
