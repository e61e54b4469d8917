//! Event-sourced entities lose no events if several processes change them.

use futures_util::future;
use postrider_core::ErrorKind;
use postrider_patterns::{
    Aggregate, Changes, Entity, Event, HandlerError, Repository, View,
    event_sourcing::ConcurrencyError, store::EventQuery,
};
use serde::{Deserialize, Serialize};

use super::{Database, Test};

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(concurrent_updates_of_an_entity_are_all_kept),
        Test::new(the_second_writer_of_an_entity_receives_both_versions),
        Test::new(an_erased_entity_leaves_no_events_snapshot_or_rows),
        Test::new(an_erasure_and_concurrent_updates_do_not_mix),
    ]
}

#[derive(Serialize, Deserialize)]
struct Counted;

impl Event for Counted {
    const TYPE: &'static str = "counted";
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Counter(u64);

impl Aggregate for Counter {
    const TYPE: &'static str = "counter";
    type Event = Counted;

    fn apply(&mut self, _: &Counted) {
        self.0 += 1;
    }
}

fn count(counter: &mut Entity<Counter>) -> Result<u64, HandlerError> {
    counter.record(Counted);
    Ok(counter.0)
}

async fn concurrent_updates_of_an_entity_are_all_kept(database: Database) {
    const UPDATES: u64 = 10;
    let mut writers = Vec::new();
    for _ in 0..4 {
        let counters = Repository::<Counter>::new(&database.open().await).with_snapshots(7);
        writers.push(tokio::spawn(async move {
            let mut counts = Vec::new();
            for _ in 0..UPDATES {
                counts.push(counters.update("a", count).await.unwrap());
            }
            counts
        }));
    }
    let mut counts = future::try_join_all(writers).await.unwrap().concat();
    counts.sort_unstable();
    assert!(counts.into_iter().eq(1..=4 * UPDATES));
    let counter = Repository::<Counter>::new(&database.open().await).load("a").await.unwrap();
    assert_eq!((counter.0, counter.version()), (4 * UPDATES, 4 * UPDATES));
}

async fn the_second_writer_of_an_entity_receives_both_versions(database: Database) {
    let counters = Repository::<Counter>::new(&database.open().await);
    counters.update("a", count).await.unwrap();
    let mut late = counters.load("a").await.unwrap();
    for _ in 0..2 {
        counters.update("a", count).await.unwrap();
    }
    count(&mut late).unwrap();
    let error = counters.save(&mut late).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let versions = ConcurrencyError { expected: 1, actual: 3 };
    assert_eq!(ConcurrencyError::find(&error), Some(&versions));
}

async fn an_erased_entity_leaves_no_events_snapshot_or_rows(database: Database) {
    let store = database.open().await;
    let [counts, names] = ["counts", "names"].map(|name| View::<u64>::new(name, &store));
    let counters = Repository::<Counter>::new(&store).with_snapshots(1);
    let counters = counters.with_view(&counts, |_, counter| Some(counter.0));
    for id in ["ann", "ann", "anna"] {
        counters.update(id, count).await.unwrap();
    }
    store.commit(Changes::new().item(names.put("Ann Lee", &1).unwrap())).await.unwrap();
    let mut late = counters.load("ann").await.unwrap();

    let erased = counters.erase("ann", Changes::new().item(names.delete("Ann Lee"))).await;
    erased.unwrap();
    count(&mut late).unwrap();
    assert_eq!(counters.save(&mut late).await.unwrap_err().kind(), ErrorKind::Conflict);
    let events = store.events(&EventQuery::all(9)).await.unwrap();
    let types: Vec<_> = events.iter().map(|event| &*event.event_type).collect();
    assert_eq!((types, &*events[0].stream), (vec!["counted", "postrider.erased"], "counter/anna"));
    assert_eq!(store.count_items("snapshot").await.unwrap(), 1);
    assert_eq!(counts.page(1, 9).await.unwrap().items, [1]);
    assert_eq!(names.get("Ann Lee").await.unwrap(), None);
    assert_eq!(counters.update("ann", count).await.unwrap(), 1);
}

async fn an_erasure_and_concurrent_updates_do_not_mix(database: Database) {
    let stores = [database.open().await, database.open().await];
    let counts = View::<u64>::new("counts", &stores[0]);
    let [writer, eraser] = stores.each_ref().map(|store| {
        let counters = Repository::<Counter>::new(store).with_snapshots(1);
        counters.with_view(&counts, |_, counter| Some(counter.0))
    });
    for id in (0..10).map(|id| id.to_string()) {
        writer.update(&id, count).await.unwrap();
        let (updated, erased) =
            future::join(writer.update(&id, count), eraser.erase(&id, Changes::new())).await;
        erased.unwrap();
        // The update was erased too, or has begun a new entity.
        let version = if updated.unwrap() == 1 { 1 } else { 0 };
        let counter = writer.load(&id).await.unwrap();
        assert_eq!((counter.0, counter.version()), (version, version));
        assert_eq!(counts.get(&id).await.unwrap().unwrap_or(0), version);
    }
}
