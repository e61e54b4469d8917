//! Follows the log of events, to find out which streams have changed.

use std::{
    future::pending,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::Result;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;
use uuid::Uuid;

use crate::{
    background::{self, Backoff},
    store::{EventQuery, Reporter, Store, StoredEvent, kinds::ERASURE},
};

const SLOTS: u64 = 1 << 16;

const PAGE: usize = 500;

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The positions of the last events of all streams.
#[derive(Debug)]
pub(super) struct StreamChanges {
    /// The position of the last event that was recorded.
    position: AtomicU64,
    generation: AtomicU64,
    /// The positions by the hash of the stream, so that the size is fixed. If two streams share a slot, answers are
    /// outdated more often.
    slots: Box<[AtomicU64]>,
}

impl StreamChanges {
    fn new(position: u64) -> Self {
        let slots = (0..SLOTS).map(|_| AtomicU64::default()).collect();
        Self { position: AtomicU64::new(position), generation: AtomicU64::default(), slots }
    }

    /// Starts to follow the log from its end, until the guard is dropped.
    pub(super) async fn follow(store: &Arc<dyn Store>) -> Result<(Arc<Self>, DropGuard)> {
        let last = last_event(&**store).await?;
        let changes = Arc::new(Self::new(last.map_or(0, |(position, _)| position)));
        let follow = follow(Arc::clone(store), Arc::clone(&changes), last);
        let task = background::spawn(follow);
        Ok((changes, task))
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

async fn last_event(store: &dyn Store) -> Result<Option<Place>> {
    Ok(store.events(&EventQuery::all(1).newest_first()).await?.first().map(place))
}

/// Continues at the end of the log, and outdates all answers.
async fn restart(
    store: &dyn Store,
    changes: &StreamChanges,
    last: &mut Option<Place>,
) -> Result<()> {
    *last = last_event(store).await?;
    changes.restart(last.map_or(0, |(position, _)| position));
    Ok(())
}

/// Records the events after `last`. Returns whether there may be more.
async fn read_page(
    store: &dyn Store,
    changes: &StreamChanges,
    last: &mut Option<Place>,
) -> Result<bool> {
    // The last event is read again. If it is gone, it was erased, or a failover has undone it.
    let after = last.map_or(0, |(position, _)| position.saturating_sub(1));
    let events = store.events(&EventQuery::all(PAGE).with_after(after)).await?;
    let new = events.get(usize::from(last.is_some())..).unwrap_or_default();
    let is_gone = last.is_some() && events.first().map(place) != *last;
    if is_gone || new.iter().any(|event| event.event_type == ERASURE) {
        return restart(store, changes, last).await.map(|()| true);
    }
    for event in new {
        changes.record(&event.stream, event.position);
        *last = Some(place(event));
    }
    Ok(events.len() == PAGE)
}

async fn follow(store: Arc<dyn Store>, changes: Arc<StreamChanges>, mut last: Option<Place>) {
    let mut commits = store.subscribe();
    let reporter = Reporter::new(&store, "events for cached answers not read");
    let (mut backoff, mut has_failed) = (STORE_BACKOFF, false);
    loop {
        commits.mark_unchanged();
        // After a failover, answers may include lost events that were never read here.
        let read = if has_failed {
            restart(&*store, &changes, &mut last).await.map(|()| true)
        } else {
            read_page(&*store, &changes, &mut last).await
        };
        has_failed = read.is_err();
        let Some(has_more) = reporter.check(read) else {
            backoff.wait().await;
            continue;
        };
        backoff = STORE_BACKOFF;
        if has_more {
            continue;
        }
        let commit = async {
            if commits.changed().await.is_err() {
                pending::<()>().await;
            }
        };
        let _elapsed = timeout(store.poll_interval("events"), commit).await;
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
