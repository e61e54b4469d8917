//! Projections handle each event once, although commits conflict and fail, and processes stop.

use std::{
    collections::BTreeMap,
    env,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future;
use postrider_core::{Env, ErrorKind, Result};
use postrider_patterns::{
    Changes, Event, Projection, Recorded, View,
    store::{EventQuery, EventRecord, Store, StoredEvent},
};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::sleep};
use uuid::Uuid;

use super::{Database, TIMEOUT, Test};

/// Variable with the number of events.
const EVENTS: &str = "POSTRIDER_EVENTS";
const DEFAULT_EVENTS: u32 = 10_000;

const WRITERS: u32 = 16;
const SHARED_STREAMS: u64 = 20;
const PROJECTIONS: [&str; 2] = ["a", "b"];

pub(super) fn tests() -> Vec<Test> {
    let test = Test::new(projections_handle_each_event_once);
    vec![Test { timeout: TIMEOUT * event_count().div_ceil(DEFAULT_EVENTS), ..test }]
}

fn event_count() -> u32 {
    // The tests of this crate only run flawed stores.
    if cfg!(test) {
        return DEFAULT_EVENTS;
    }
    env::var(EVENTS).map_or(DEFAULT_EVENTS, |count| count.parse().expect("a number of events"))
}

#[derive(Serialize, Deserialize)]
struct Counted {
    note: String,
}

impl Event for Counted {
    const TYPE: &'static str = "counted";
}

/// Summary of the events up to a position.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Summary {
    position: u64,
    /// The last version of each stream.
    versions: BTreeMap<String, u64>,
    /// The last parts of the IDs, combined by XOR.
    checksum: u64,
    mistakes: Vec<String>,
}

impl Summary {
    fn add(&mut self, event: &StoredEvent) {
        let last = self.versions.entry(event.stream.clone()).or_default();
        if event.version != *last + 1 || event.position <= self.position {
            let StoredEvent { position, record } = event;
            let (stream, version) = (&record.stream, record.version);
            self.mistakes.push(format!(
                "version {version} of {stream} at {position} after version {last}, and position {}",
                self.position
            ));
        }
        *last = event.version;
        self.position = event.position;
        self.checksum ^= checksum(event.id);
    }
}

fn checksum(id: Uuid) -> u64 {
    id.as_u64_pair().1
}

#[derive(Debug, Default)]
struct Incidents {
    conflicts: AtomicU64,
    failed_commits: AtomicU64,
    restarts: AtomicU64,
}

/// Adds events to the stream of this writer, and to random streams that all writers share. Returns the combined checksum of
/// their IDs.
async fn write(
    store: Arc<dyn Store>,
    writer: u32,
    mut events: u32,
    incidents: Arc<Incidents>,
) -> u64 {
    let (env, mut versions, mut all) = (Env::system(), BTreeMap::new(), 0);
    while events > 0 {
        let count = events.min(1 + (env.random() % 9) as u32);
        let ids: Vec<_> = (0..count).map(|_| env.new_id()).collect();
        let stream = match env.random() % 4 {
            0 => format!("shared/{}", env.random() % SHARED_STREAMS),
            _ => format!("writer/{writer}"),
        };
        let version = versions.entry(stream.clone()).or_default();
        add_events(&*store, &stream, version, &ids, &incidents).await;
        all = ids.into_iter().map(checksum).fold(all, |all, id| all ^ id);
        events -= count;
    }
    all
}

/// Repeats the commit until the stream contains the events. `version` is the last known one of the stream.
async fn add_events(
    store: &dyn Store,
    stream: &str,
    version: &mut u64,
    ids: &[Uuid],
    incidents: &Incidents,
) {
    loop {
        let events = ids.iter().zip(*version + 1..).map(|(id, version)| EventRecord {
            stream: stream.to_owned(),
            version,
            id: *id,
            event_type: Counted::TYPE.to_owned(),
            type_version: 1,
            time: Env::system().timestamp(),
            data: r#"{"note":"one more"}"#.into(),
            origin: None,
        });
        let Err(error) = store.commit(events.fold(Changes::new(), Changes::event)).await else {
            break;
        };
        match error.kind() {
            ErrorKind::Conflict => &incidents.conflicts,
            ErrorKind::Unavailable | ErrorKind::Unknown => &incidents.failed_commits,
            _ => panic!("{error}"),
        }
        .fetch_add(1, Ordering::Relaxed);
        let query = EventQuery::stream(stream, usize::MAX).with_after(*version);
        let stored = repeat(|| store.events(&query)).await;
        if stored.iter().map(|event| event.id).take(ids.len()).eq(ids.iter().copied()) {
            // Only the result of the commit was lost.
            break;
        }
        *version += stored.len() as u64;
    }
    *version += ids.len() as u64;
}

/// Repeats a query while the store is unavailable.
async fn repeat<T, F: Future<Output = Result<T>>>(query: impl Fn() -> F) -> T {
    loop {
        match query().await {
            Ok(result) => return result,
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Runs a projection that stores a summary of its events. Stops or interrupts it about twice a second.
async fn restart_projection(store: Arc<dyn Store>, name: &'static str, incidents: Arc<Incidents>) {
    let env = Env::system();
    loop {
        let (target, view) = (Arc::clone(&store), View::<Summary>::new(name, &store));
        let handle = move |events: Vec<Recorded<Counted>>, checkpoint: Changes| {
            let (store, view) = (Arc::clone(&target), view.clone());
            async move {
                let mut summary = view.get("").await?.unwrap_or_default();
                events.iter().for_each(|event| summary.add(event));
                Ok(store.commit(checkpoint.item(view.put("", &summary)?)).await?)
            }
        };
        let running = Projection::new(name, &store).on(handle).start().await.unwrap();
        sleep(Duration::from_millis(env.random() % 1_000)).await;
        if env.random().is_multiple_of(2) {
            running.stop(Duration::from_secs(5)).await;
        }
        incidents.restarts.fetch_add(1, Ordering::Relaxed);
    }
}

async fn disturb(database: Database) {
    loop {
        database.disturb().await;
        sleep(Duration::from_millis(500)).await;
    }
}

async fn projections_handle_each_event_once(database: Database) {
    let (events, start) = (event_count(), Env::system().now());
    let stores = [database.open().await, database.open().await];
    let incidents = Arc::<Incidents>::default();
    let mut background = JoinSet::new();
    background.spawn(disturb(database));
    for (store, name) in stores.iter().flat_map(|store| PROJECTIONS.map(|name| (store, name))) {
        background.spawn(restart_projection(Arc::clone(store), name, Arc::clone(&incidents)));
    }
    let writers = stores.iter().cycle().zip(0..WRITERS).map(|(store, writer)| {
        let share = events / WRITERS + u32::from(writer < events % WRITERS);
        tokio::spawn(write(Arc::clone(store), writer, share, Arc::clone(&incidents)))
    });
    let acknowledged = future::try_join_all(writers).await.unwrap();

    let mut log = Summary::default();
    loop {
        let query = EventQuery::all(1_000).with_after(log.position);
        let page = repeat(|| stores[0].events(&query)).await;
        if page.is_empty() {
            break;
        }
        page.iter().for_each(|event| log.add(event));
    }
    assert!(log.mistakes.is_empty(), "{:?}", log.mistakes);
    assert_eq!(log.versions.values().sum::<u64>(), u64::from(events));
    assert_eq!(log.checksum, acknowledged.into_iter().fold(0, |all, writer| all ^ writer));
    for name in PROJECTIONS {
        let view = View::<Summary>::new(name, &stores[1]);
        repeat(|| view.at_least(log.position)).await;
        assert_eq!(repeat(|| view.get("")).await.as_ref(), Some(&log));
    }
    println!("{events} events in {:?}, {incidents:?}", start.elapsed());
}
