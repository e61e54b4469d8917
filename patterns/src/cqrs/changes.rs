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

use postrider_core::{Escaped, Result};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    io::Backoff,
    store::{EventQuery, Store},
};

const SLOTS: u64 = 1 << 16;

const PAGE: usize = 500;

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The positions of the last events of all streams.
#[derive(Debug)]
pub(super) struct StreamChanges {
    /// The position of the last event that was recorded.
    position: AtomicU64,
    /// The positions by the hash of the stream, so that the size is fixed. If two streams share a slot, answers are
    /// outdated more often.
    slots: Box<[AtomicU64]>,
}

impl StreamChanges {
    fn new(position: u64) -> Self {
        let slots = (0..SLOTS).map(|_| AtomicU64::default()).collect();
        Self { position: AtomicU64::new(position), slots }
    }

    /// Starts to follow the log from its end, until the guard is dropped.
    pub(super) async fn follow(store: &Arc<dyn Store>) -> Result<(Arc<Self>, DropGuard)> {
        let last = store.events(&EventQuery::all(1).newest_first()).await?.pop();
        let changes = Arc::new(Self::new(last.map_or(0, |event| event.position)));
        let ended = CancellationToken::new();
        let follow = follow(Arc::clone(store), Arc::clone(&changes));
        tokio::spawn(ended.clone().run_until_cancelled_owned(follow));
        Ok((changes, ended.drop_guard()))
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

async fn follow(store: Arc<dyn Store>, changes: Arc<StreamChanges>) {
    let mut commits = store.subscribe();
    let mut backoff = STORE_BACKOFF;
    loop {
        commits.mark_unchanged();
        match store.events(&EventQuery::all(PAGE).with_after(changes.position())).await {
            Ok(events) => {
                backoff = STORE_BACKOFF;
                for event in &events {
                    changes.record(&event.stream, event.position);
                }
                if events.len() == PAGE {
                    continue;
                }
            }
            Err(error) => {
                tracing::warn!(error = %Escaped(&error), "events not read; cached answers may be outdated");
                backoff.wait().await;
                continue;
            }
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
