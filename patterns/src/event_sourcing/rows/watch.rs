//! Streams the changes of single rows.
//!
//! One task follows the events of their entities, and wakes the task of each watched key that an event concerns. So the cost does not
//! grow with idle keys. The versions of the rows would not do, because a row that is deleted and created again can have the same one.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, stream};
use postrider_core::{Error, ErrorKind, Escaped, Result, sync::lock, watch};
use tokio::{
    runtime::{self, Handle},
    sync::{Notify, Semaphore},
};
use tokio_util::sync::DropGuard;

use super::{
    Rows, ViewRow,
    local::{Local, Marks},
};
use crate::{
    background::{self, Backoff},
    codec::from_json_slice,
    consumer::catch_panic,
    error::HandlerError,
    event_sourcing::{Aggregate, recorded::Decoder, repository::PAGE, view::encode},
    store::{
        Board, EventQuery, Store, Topics, category_of,
        kinds::{ERASURE, LAST_REBUILD},
    },
    version::Tolerance,
};

const OUTAGE_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Leaves connections to other work when all keys are read again.
const CONCURRENT_READS: usize = 4;

/// The encoded row. Rows need not be `Clone`, so each watcher decodes it.
type Value = Option<Bytes>;

impl<R: ViewRow> Rows<R> {
    /// Returns a stream of the row with this key: first as [`get`](Self::get) returns it, and then after each change by any process.
    /// `None` means that the row does not exist, as after an erasure. A rebuild does not make it vanish.
    ///
    /// The stream has no buffer. If you read it slowly, it skips to the newest value. All watchers of a key in one process share
    /// their reads.
    ///
    /// It waits during an outage of the store, and ends only after any other error of `get`. `ServiceBuilder::http` ends
    /// server-sent events at a stop. With another server, end the stream yourself, as with `take_until`.
    pub fn watch(
        &self,
        key: &str,
    ) -> impl Stream<Item = Result<Option<R>>> + Send + Unpin + use<R> {
        let start = (self.clone().within(None), key.to_owned(), None::<Watcher>);
        Box::pin(stream::unfold(Some(start), |state| async move {
            let (rows, key, watcher) = state?;
            let mut watcher = watcher.unwrap_or_else(|| Watcher::new(&rows, &key));
            let row = watcher.next().await.and_then(|value| {
                value.map(|json| from_json_slice(&json)).transpose().map_err(unreadable)
            });
            let next = row.is_ok().then_some((rows, key, Some(watcher)));
            Some((row, next))
        }))
    }
}

fn unreadable(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Invalid, "watch", "the row does not survive its JSON").with_source(error)
}

struct Watcher {
    /// With the number of its read.
    values: watch::Receiver<(u64, Result<Value>)>,
    /// The number of the last read that is of no use.
    seen: u64,
    last: Option<Value>,
    _key: Arc<Key>,
}

impl Watcher {
    fn new<R: ViewRow>(rows: &Rows<R>, name: &str) -> Self {
        let key = Follower::of(rows).key(rows, name);
        // A read that has begun may lack the caller's own command.
        let seen = key.reads.begun.load(SeqCst);
        key.reads.is_needed.notify_one();
        Self { values: key.values.clone(), seen, last: None, _key: key }
    }

    async fn next(&mut self) -> Result<Value> {
        loop {
            let seen = self.seen;
            let value;
            (self.seen, value) = match self.values.wait_for(|(read, _)| *read > seen).await {
                Ok(newest) => (*newest).clone(),
                Err(_) => {
                    return Err(Error::new(
                        ErrorKind::Closed,
                        "watch",
                        "the row is no longer read",
                    ));
                }
            };
            let value = value?;
            if self.last.replace(value.clone()).is_none_or(|last| last != value) {
                return Ok(value);
            }
        }
    }
}

#[derive(Default)]
struct Reads {
    is_needed: Notify,
    begun: AtomicU64,
}

/// A watched key, until its last watcher is dropped.
struct Key {
    name: String,
    reads: Arc<Reads>,
    values: watch::Receiver<(u64, Result<Value>)>,
    follower: Arc<Follower>,
    _task: DropGuard,
}

impl Drop for Key {
    fn drop(&mut self) {
        let mut keys = lock(&self.follower.keys);
        if keys.get(&self.name).is_some_and(|(key, _)| key.strong_count() == 0) {
            keys.remove(&self.name);
        }
    }
}

type Keys = Mutex<BTreeMap<String, (Weak<Key>, Arc<Reads>)>>;

pub(super) struct Follower {
    keys: Arc<Keys>,
    turns: Arc<Semaphore>,
    /// Its tasks end with this runtime.
    runtime: runtime::Id,
    _task: DropGuard,
}

impl Follower {
    fn of<R: ViewRow>(rows: &Rows<R>) -> Arc<Self> {
        let (local, runtime) = (Local::of::<R>(&rows.store), Handle::current().id());
        let mut known = lock(&local.follower);
        known.upgrade().filter(|it| it.runtime == runtime).unwrap_or_else(|| {
            let keys = Arc::default();
            let _task = background::spawn(follow::<R>(Arc::clone(&rows.store), Arc::clone(&keys)));
            let turns = Arc::new(Semaphore::new(CONCURRENT_READS));
            let follower = Arc::new(Self { keys, turns, runtime, _task });
            *known = Arc::downgrade(&follower);
            follower
        })
    }

    fn key<R: ViewRow>(self: &Arc<Self>, rows: &Rows<R>, name: &str) -> Arc<Key> {
        let mut keys = lock(&self.keys);
        if let Some(key) = keys.get(name).and_then(|(key, _)| key.upgrade()) {
            return key;
        }
        let (reads, (sender, values)) = (Arc::<Reads>::default(), watch::channel((0, Ok(None))));
        let reading = keep_reading(
            rows.clone(),
            name.to_owned(),
            Arc::clone(&reads),
            Arc::clone(&self.turns),
            sender,
        );
        let key = Arc::new(Key {
            name: name.to_owned(),
            reads: Arc::clone(&reads),
            values,
            follower: Arc::clone(self),
            _task: background::spawn(reading),
        });
        keys.insert(name.to_owned(), (Arc::downgrade(&key), reads));
        key
    }
}

async fn keep_reading<R: ViewRow>(
    rows: Rows<R>,
    key: String,
    reads: Arc<Reads>,
    turns: Arc<Semaphore>,
    values: watch::Sender<(u64, Result<Value>)>,
) {
    let mut pauses = OUTAGE_PAUSES;
    loop {
        reads.is_needed.notified().await;
        let _turn = turns.acquire().await;
        let number = reads.begun.fetch_add(1, SeqCst) + 1;
        // Boxed, so that an idle key needs little memory.
        match Box::pin(rows.get(&key)).await {
            // It keeps its turn, so that many keys do not flood a store that is down.
            Err(error) if HandlerError::from(error.clone()).is_outage() => {
                pauses.wait().await;
                reads.is_needed.notify_one();
            }
            row => {
                pauses = OUTAGE_PAUSES;
                let encoded = |row: Option<R>| row.as_ref().map(encode).transpose();
                let value = row.and_then(|row| encoded(row).map_err(unreadable));
                drop(values.send_replace((number, value)));
            }
        }
    }
}

async fn follow<R: ViewRow>(store: Arc<dyn Store>, keys: Arc<Keys>) {
    let own = match category_of(&R::Entity::stream("")) {
        "" => Topics::EVENTS,
        category => Topics::events(category),
    };
    let topics = own | Topics::events(&format!("{ERASURE}/")) | Topics::items(LAST_REBUILD);
    let watch = Board::of(&store).watch(Marks::queries::<R>()[..3].to_vec(), topics);
    let (mut seen, mut pauses) = (None, OUTAGE_PAUSES);
    loop {
        match changed_keys::<R>(&*store, seen.take()).await {
            Ok((marks, changed)) => {
                wake(&keys, changed);
                (seen, pauses) = (Some(marks), OUTAGE_PAUSES);
                watch.changed([marks.event, marks.erasure, marks.rebuild].map(|it| it..=it)).await;
            }
            Err(error) => {
                tracing::debug!(rows = R::NAME, error = %Escaped(&error), "events of watched rows not read");
                // A watcher must learn of an error that is no outage.
                wake(&keys, None);
                pauses.wait().await;
            }
        }
    }
}

/// `None` stands for all keys.
fn wake(keys: &Keys, changed: Option<Vec<String>>) {
    let keys = lock(keys);
    let wake = |(_, reads): &(_, Arc<Reads>)| reads.is_needed.notify_one();
    match changed {
        Some(changed) => changed.iter().filter_map(|key| keys.get(key)).for_each(wake),
        None => keys.values().for_each(wake),
    }
}

/// Returns the current marks, and the keys of the rows that may have changed since `seen`. `None` stands for all keys.
async fn changed_keys<R: ViewRow>(
    store: &dyn Store,
    seen: Option<Marks>,
) -> Result<(Marks, Option<Vec<String>>)> {
    let marks = Marks::read::<R>(store).await?;
    // An erasure does not name its entity, and a restore takes events back.
    let has_only_new_events = |seen: &Marks| {
        (seen.erasure, seen.rebuild) == (marks.erasure, marks.rebuild) && seen.event <= marks.event
    };
    let Some(seen) = seen.filter(has_only_new_events) else { return Ok((marks, None)) };
    let streams = R::Entity::stream("");
    let category = Some(category_of(&streams).to_owned()).filter(|it| !it.is_empty());
    let query =
        EventQuery::all(PAGE).with_after(seen.event).in_categories(category.as_slice()).limited();
    let events = store.events(&query).await?;
    if query.is_full(&events) {
        return Ok((marks, None));
    }
    let strict = Arc::new(Tolerance::default());
    let finding = async {
        let (mut decoder, mut keys) = (Decoder::new(store, &strict), Vec::new());
        for event in events {
            match event.stream.strip_prefix(&streams) {
                None => {}
                Some(id) if !R::KEY.is_shared() => keys.push(id.to_owned()),
                Some(_) => {
                    let event = decoder.recorded(event).await?;
                    keys.extend(R::KEY.of(&event));
                }
            }
        }
        Ok(keys)
    };
    // The reads then report an event that this release cannot handle.
    Ok((marks, catch_panic(finding).await.ok()))
}
