//! Projections, and the views that they keep.

#[path = "../outbox/store.rs"]
#[allow(dead_code, reason = "the tests of the outbox use more of it")]
mod store;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use chrono::DateTime;
use postrider_core::{Env, ErrorKind, Transport};
use postrider_patterns::{
    Changes, Event, HandlerError, Projection, Recorded, Running, Service, Store, View,
    store::{EventRecord, InMemoryStore, ItemChange},
};
use postrider_transport_inmemory::InMemory;
use serde::{Deserialize, Serialize};
use store::RemoteStore;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::support::{Log, SECOND, eventually};

#[derive(Debug, Serialize, Deserialize)]
struct Counted {
    number: u64,
}

impl Event for Counted {
    const TYPE: &'static str = "counted";
}

fn new_store() -> Arc<dyn Store> {
    Arc::new(InMemoryStore::new(Env::simulated(1)))
}

/// Adds the events with these numbers to a stream that has the numbers before them.
async fn count(store: &dyn Store, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        add(store, number, Counted::TYPE, &format!(r#"{{"number":{number}}}"#)).await;
    }
}

async fn add(store: &dyn Store, version: u64, event_type: &str, data: &str) {
    let event = EventRecord {
        stream: "counter/7".to_owned(),
        version,
        id: Uuid::from_u128(version.into()),
        event_type: event_type.to_owned(),
        type_version: 1,
        time: DateTime::UNIX_EPOCH,
        data: data.to_owned().into(),
        origin: None,
    };
    store.commit(Changes::new().event(event)).await.unwrap();
}

/// A projection that adds the numbers to the log.
fn projection(store: &Arc<dyn Store>, log: &Log<u64>) -> Projection {
    let (target, log) = (Arc::clone(store), log.clone());
    let handle = move |events: Vec<Recorded<Counted>>, checkpoint| {
        let (store, log) = (Arc::clone(&target), log.clone());
        async move {
            store.commit(checkpoint).await?;
            events.iter().for_each(|recorded| log.push(recorded.event.number));
            Ok(())
        }
    };
    Projection::new("numbers", store).on(handle)
}

async fn start(store: &Arc<dyn Store>, log: &Log<u64>) -> Running {
    projection(store, log).start().await.unwrap()
}

#[track_caller]
fn wait_for(log: &Log<u64>, last: u64) -> impl Future<Output = Vec<u64>> {
    eventually(|| log.items(), move |numbers| numbers.last() == Some(&last))
}

#[tokio::test(start_paused = true)]
async fn handles_stored_events_and_then_new_ones_at_once() {
    let (store, log) = (new_store(), Log::default());
    count(&*store, 1..=1_200).await;
    let running = start(&store, &log).await;
    wait_for(&log, 1_200).await;
    for number in 1_201..=1_210 {
        sleep(SECOND).await;
        count(&*store, [number]).await;
        let view = View::<()>::new("numbers", &store);
        timeout(SECOND / 100, view.at_least(number)).await.unwrap().unwrap();
    }
    assert!(log.items().into_iter().eq(1..=1_210));
    assert_eq!(running.stats().acked, 1_210);
    running.stop(SECOND).await;

    count(&*store, [1_211]).await;
    let _restarted = start(&store, &log).await;
    wait_for(&log, 1_211).await;
    assert!(log.items().into_iter().eq(1..=1_211));
}

#[tokio::test(start_paused = true)]
async fn events_are_handled_again_until_their_checkpoint_is_committed() {
    let (store, log, attempts) = (new_store(), Log::default(), Arc::new(AtomicU32::new(0)));
    count(&*store, 1..=3).await;
    let (target, numbers) = (Arc::clone(&store), log.clone());
    let handle = move |events: Vec<Recorded<Counted>>, checkpoint| {
        let (store, log, attempts) = (Arc::clone(&target), numbers.clone(), Arc::clone(&attempts));
        async move {
            log.push(events[0].event.number);
            match attempts.fetch_add(1, Ordering::Relaxed) {
                1 => return Err(HandlerError::transient("no connection")),
                2 => panic!("a mistake"),
                3 => return Ok(()),
                _ => {}
            }
            Ok(store.commit(checkpoint).await?)
        }
    };
    let projection = Projection::new("numbers", &store).on(handle).max_events(1);
    let running = projection.start().await.unwrap();
    assert_eq!(wait_for(&log, 3).await, [1, 2, 2, 2, 2, 3]);
    eventually(|| running.stats().acked, |acked| *acked == 3).await;
    assert_eq!(running.stats().retried, 3);
}

#[tokio::test(start_paused = true)]
async fn waits_at_an_event_that_cannot_be_decoded() {
    let (store, log) = (new_store(), Log::default());
    count(&*store, [1]).await;
    add(&*store, 2, Counted::TYPE, "{}").await;
    count(&*store, [3]).await;
    let running = start(&store, &log).await;
    eventually(|| running.stats().retried, |retried| *retried > 10).await;
    assert_eq!(log.items(), [1]);
}

#[tokio::test(start_paused = true)]
async fn ignores_events_of_other_sets() {
    let (store, log) = (new_store(), Log::default());
    let _running = start(&store, &log).await;
    add(&*store, 1, "other", "").await;
    View::<()>::new("numbers", &store).at_least(1).await.unwrap();
    assert_eq!(log.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn another_process_takes_over() {
    let (store, log) = (new_store(), Log::default());
    let stores = [(); 3].map(|()| RemoteStore::with_notifications(&store));
    let mut processes = Vec::new();
    for store in &stores {
        processes.push(start(&(Arc::clone(store) as Arc<dyn Store>), &log).await);
        sleep(SECOND).await;
    }
    count(&*store, [1]).await;
    timeout(SECOND / 10, wait_for(&log, 1)).await.unwrap();

    processes.remove(0).stop(SECOND).await;
    count(&*store, [2]).await;
    timeout(SECOND, wait_for(&log, 2)).await.unwrap();

    let is_active = |process: &Running| process.stats().acked > 0;
    let active = processes.iter().position(is_active).unwrap();
    stores[1 + active].set_reachable(false);
    count(&*store, [3]).await;
    timeout(11 * SECOND, wait_for(&log, 3)).await.unwrap();
    assert!(processes.iter().all(is_active));
    stores[1 + active].set_reachable(true);
    sleep(60 * SECOND).await;
    assert_eq!(log.items(), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_can_be_committed_once() {
    let (store, checkpoints) = (new_store(), Log::default());
    count(&*store, [1]).await;
    let received = checkpoints.clone();
    let handle = move |_: Vec<Recorded<Counted>>, checkpoint| {
        received.push(checkpoint);
        std::future::pending()
    };
    let _running = Projection::new("numbers", &store).on(handle).start().await.unwrap();
    eventually(|| checkpoints.len(), |count| *count == 1).await;
    let checkpoint = checkpoints.items().remove(0);
    store.commit(checkpoint.clone()).await.unwrap();
    assert_eq!(store.commit(checkpoint).await.unwrap_err().kind(), ErrorKind::Conflict);
}

#[tokio::test(start_paused = true)]
async fn runs_as_a_part_of_a_service() {
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").unwrap());
    let (store, log) = (new_store(), Log::default());
    let service = Service::new("shop", &transport).projection(projection(&store, &log));
    assert_eq!(service.plan().unwrap().parts[0].part, "projection numbers");
    let service = service.start().await.unwrap();
    count(&*store, [1]).await;
    wait_for(&log, 1).await;
    assert!(service.monitor().health().is_ready());
    assert!(service.stop().await.is_clean());
    count(&*store, [2]).await;
    sleep(60 * SECOND).await;
    assert_eq!(log.items(), [1]);
}

#[tokio::test]
async fn rejects_projections_that_can_handle_nothing() {
    let store = new_store();
    let handle = |_: Vec<Recorded<Counted>>, _| async { Ok(()) };
    for (projection, reason) in [
        (Projection::new("numbers", &store), "no handler"),
        (Projection::new("numbers", &store).on(handle).max_events(0), "`max_events` is 0"),
    ] {
        let error = projection.start().await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn views_return_rows_by_key_and_by_page() {
    let store = new_store();
    let view = View::<BTreeMap<String, u32>>::new("rows", &store);
    let row = |number| BTreeMap::from([("number".to_owned(), number)]);
    let rows = (10..35).map(|number| view.put(number.to_string(), &row(number)).unwrap());
    store.commit(rows.fold(Changes::new(), Changes::item)).await.unwrap();
    assert_eq!(view.get("12").await.unwrap(), Some(row(12)));
    assert_eq!(view.get("1").await.unwrap(), None);
    store.commit(Changes::new().item(view.delete("12"))).await.unwrap();
    assert_eq!(view.clone().get("12").await.unwrap(), None);

    for (page, expected) in [(1, 10..21), (2, 21..31), (3, 31..35), (4, 35..35), (u64::MAX, 35..35)]
    {
        let found = view.page(page, 10).await.unwrap();
        assert!(found.items.into_iter().eq(expected.filter(|number| *number != 12).map(row)));
        assert_eq!((found.page, found.page_size, found.total), (page, 10, 24));
    }
    for (page, page_size) in [(0, 10), (1, 0), (1, 1_001)] {
        assert_eq!(view.page(page, page_size).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[tokio::test]
async fn reports_rows_of_another_type() {
    let store = new_store();
    let view = View::<u32>::new("rows", &store);
    let text = View::<String>::new("rows", &store).put("7", &"seven".to_owned()).unwrap();
    store.commit(Changes::new().item(text)).await.unwrap();
    for error in [view.get("7").await.unwrap_err(), view.page(1, 1).await.unwrap_err()] {
        assert!(error.to_string().ends_with("(view: rows, key: 7)"), "{error}");
    }
    // Other items do not belong to the view.
    store.commit(Changes::new().item(ItemChange::put("rows", "8", "8"))).await.unwrap();
    assert_eq!(view.get("8").await.unwrap(), None);
}
