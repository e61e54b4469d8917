//! Follows the log of events, to find out which streams have changed.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join;
use postrider_core::Result;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tokio_util::sync::DropGuard;
use uuid::Uuid;

use crate::{
    background::{self, Backoff},
    error::HandlerError,
    store::{
        Board, EventQuery, Item, OutlookQuery, Reporter, Store, StoredEvent, Topics,
        kinds::{ERASURE, LAST_REBUILD},
        known,
    },
};

const SLOTS: u64 = 1 << 16;

const PAGE: usize = 500;

/// A follower that is further behind outdates all answers, so that no query waits for the whole backlog.
const MAX_PAGES: u32 = 4;

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// How far the follower is with its reads, which have increasing numbers.
#[derive(Debug, Default)]
struct Reads {
    /// The last one that has reached the end of the log, or has failed.
    ended: u64,
    /// Why that one has failed.
    failure: Option<HandlerError>,
}

/// The positions of the last events of all streams.
#[derive(Debug)]
pub(super) struct StreamChanges {
    /// The position of the last event that was recorded.
    position: AtomicU64,
    generation: AtomicU64,
    /// The positions by the hash of the stream, so that the size is fixed. If two streams share a slot, answers are
    /// outdated more often.
    slots: Box<[AtomicU64]>,
    /// The number of the last read that has begun.
    begun: AtomicU64,
    reads: watch::Sender<Reads>,
    read_wanted: Notify,
}

impl StreamChanges {
    fn new(position: u64) -> Self {
        let slots = (0..SLOTS).map(|_| AtomicU64::default()).collect();
        Self {
            position: AtomicU64::new(position),
            generation: AtomicU64::default(),
            slots,
            begun: AtomicU64::default(),
            reads: watch::Sender::default(),
            read_wanted: Notify::new(),
        }
    }

    /// Starts to follow the log from its end, until the guard is dropped.
    pub(super) async fn follow(store: &Arc<dyn Store>) -> Result<(Arc<Self>, DropGuard)> {
        let last = Last::read(&**store).await?;
        let changes = Arc::new(Self::new(last.position()));
        let follow = follow(Arc::clone(store), Arc::clone(&changes), last);
        let task = background::spawn(follow);
        Ok((changes, task))
    }

    /// Waits until all events are recorded that were committed before this call. Concurrent callers share one read, and its error.
    pub(super) async fn catch_up(&self) -> Result<(), HandlerError> {
        // The read that is under way may have begun before the caller's commit.
        let wanted = self.begun.load(Ordering::SeqCst) + 1;
        self.read_wanted.notify_one();
        let mut reads = self.reads.subscribe();
        let failure = reads.wait_for(|reads| reads.ended >= wanted).await?.failure.clone();
        failure.map_or(Ok(()), Err)
    }

    /// Returns the slot of a stream, or of all streams with a prefix that ends with a slash.
    pub(super) fn slot(stream: &str) -> usize {
        let mut hasher = DefaultHasher::new();
        stream.hash(&mut hasher);
        usize::try_from(hasher.finish() % SLOTS).unwrap_or(0)
    }

    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    /// Increases whenever all streams may have changed.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Begins a generation at `position`, which may be lower than before.
    fn restart(&self, position: u64) {
        self.slots.iter().for_each(|slot| slot.store(0, Ordering::Release));
        self.position.store(position, Ordering::Release);
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn is_changed_after(&self, position: u64, slots: &[usize]) -> bool {
        slots.iter().any(|slot| self.slots[*slot].load(Ordering::Acquire) > position)
    }

    fn record(&self, stream: &str, position: u64) {
        let prefixes = stream.match_indices('/').map(|(end, _)| &stream[..=end]);
        for name in prefixes.filter(|prefix| prefix.len() < stream.len()).chain([stream]) {
            self.slots[Self::slot(name)].store(position, Ordering::Release);
        }
        // Last: answers from this position on include the event.
        self.position.store(position, Ordering::Release);
    }
}

/// The position and the ID of an event.
type Place = (u64, Uuid);

fn place(event: &StoredEvent) -> Place {
    (event.position, event.id)
}

/// What the follower has last seen.
struct Last {
    event: Option<Place>,
    /// The size of that event.
    bytes: usize,
    rebuild: Option<Item>,
}

impl Last {
    async fn read(store: &dyn Store) -> Result<Self> {
        let rebuild = last_rebuild(store).await?;
        let event = store.events(&EventQuery::all(1).newest_first()).await?.pop();
        Ok(Self {
            bytes: event.as_ref().map_or(0, |it| it.data.len()),
            event: event.as_ref().map(place),
            rebuild,
        })
    }

    fn position(&self) -> u64 {
        self.event.map_or(0, |(position, _)| position)
    }
}

async fn last_rebuild(store: &dyn Store) -> Result<Option<Item>> {
    store.item(LAST_REBUILD, "").await
}

/// Continues at the end of the log, and outdates all answers.
async fn restart(store: &dyn Store, changes: &StreamChanges, last: &mut Last) -> Result<()> {
    *last = Last::read(store).await?;
    changes.restart(last.position());
    Ok(())
}

/// Records the events after `last`. Returns whether there may be more.
async fn read_page(store: &dyn Store, changes: &StreamChanges, last: &mut Last) -> Result<bool> {
    // The last event is read again. If it is gone, it was erased, or a failover has undone it.
    let mut query = EventQuery::all(PAGE).with_after(last.position().saturating_sub(1)).limited();
    // That event alone must not fill the page.
    query.max_bytes += last.bytes;
    let (events, rebuild) = try_join(store.events(&query), last_rebuild(store)).await?;
    let new = events.get(usize::from(last.event.is_some())..).unwrap_or_default();
    let is_gone = last.event.is_some() && events.first().map(place) != last.event;
    if is_gone || rebuild != last.rebuild || new.iter().any(|event| event.event_type == ERASURE) {
        return restart(store, changes, last).await.map(|()| false);
    }
    for event in new {
        changes.record(&event.stream, event.position);
        (last.event, last.bytes) = (Some(place(event)), event.data.len());
    }
    Ok(query.is_full(&events))
}

async fn follow(store: Arc<dyn Store>, changes: Arc<StreamChanges>, mut last: Last) {
    let mut commits = store.subscribe(Topics::EVENTS | Topics::items(LAST_REBUILD));
    // For the wake-ups that are lost.
    let marks = vec![OutlookQuery::newest_event(""), OutlookQuery::item(LAST_REBUILD, "")];
    let watch = Board::of(&store).watch(marks, Topics::default());
    let reporter = Reporter::new(&store, "events for cached answers not read");
    let (mut backoff, mut has_failed) = (STORE_BACKOFF, false);
    let mut full_pages = 0;
    loop {
        commits.take();
        let number = changes.begun.fetch_add(1, Ordering::SeqCst) + 1;
        // After a failover, answers may include lost events that were never read here.
        let read = if has_failed || full_pages >= MAX_PAGES {
            restart(&*store, &changes, &mut last).await.map(|()| false)
        } else {
            read_page(&*store, &changes, &mut last).await
        };
        has_failed = read.is_err();
        let failure = read.as_ref().err().map(|error| HandlerError::outage(error.to_string()));
        let Some(has_more) = reporter.check(read) else {
            changes.reads.send_replace(Reads { ended: number, failure });
            let _elapsed = timeout(backoff.next_delay(), changes.read_wanted.notified()).await;
            continue;
        };
        backoff = STORE_BACKOFF;
        if has_more {
            full_pages += 1;
            continue;
        }
        full_pages = 0;
        changes.reads.send_replace(Reads { ended: number, failure: None });
        let seen = [last.position()..=last.position(), known(last.rebuild.as_ref())];
        tokio::select! {
                    biased;
                    () = changes.read_wanted.notified() => {}
                    _woken = commits.next() => {}
        () = watch.changed(seen) => {}
                }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_changes_its_stream_and_all_streams_of_its_kind() {
        let changes = StreamChanges::new(6);
        changes.record("user/7", 7);
        changes.record("lone", 8);
        changes.record("shop/user/9", 9);
        let is_changed =
            |stream, position| changes.is_changed_after(position, &[StreamChanges::slot(stream)]);
        assert!(is_changed("shop/", 8) && is_changed("shop/user/", 8));
        for stream in ["user/7", "user/"] {
            assert!(is_changed(stream, 6) && !is_changed(stream, 7), "{stream}");
        }
        assert!(is_changed("lone", 7));
        assert!(!is_changed("user/8", 0) && !is_changed("order/", 0));
        assert_eq!(changes.position(), 9);
    }
}
