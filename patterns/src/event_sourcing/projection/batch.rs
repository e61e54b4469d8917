//! Keeps a handler from computing a row from an outdated one.
//!
//! A handler may call `get` and `put` for each event. That is right for single events, but `get` does not return a row that
//! waits for the commit of the same batch. Such a call is dropped, and its events are handled again in smaller batches.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    future::pending,
    mem,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use postrider_core::sync::lock;
use tokio_util::sync::CancellationToken;

use crate::store::{Expected, ItemChange, StoredEvent};

tokio::task_local! {
    static CURRENT: Arc<Batch>;
}

/// Which of its events a handler may receive together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Batching {
    #[default]
    Any,
    /// It suffices for a row for each entity, and is still fast.
    DistinctStreams,
    Single,
}

impl Batching {
    pub(super) const fn smaller(self) -> Self {
        match self {
            Self::Any => Self::DistinctStreams,
            _ => Self::Single,
        }
    }

    /// Returns how many of the first events form a batch.
    pub(super) fn length(
        self,
        events: &[StoredEvent],
        is_handled: impl Fn(&StoredEvent) -> bool,
    ) -> usize {
        let mut streams = HashSet::new();
        let mut fits = |event| match self {
            Self::Any => true,
            Self::DistinctStreams => streams.insert(event),
            Self::Single => streams.insert(""),
        };
        events.iter().take_while(|event| !is_handled(event) || fits(&*event.stream)).count()
    }
}

/// One call of a handler.
pub(super) struct Batch {
    projection: String,
    has_transaction: bool,
    /// By kind and key. `None` for a single event, whose handler may well read the old row after it has prepared the new one.
    rows: Option<Mutex<BTreeMap<(String, String), Row>>>,
    outdated: CancellationToken,
    /// The kinds of the rows that it has changed.
    views: Mutex<BTreeSet<String>>,
}

#[derive(Default)]
struct Row {
    /// Those before the first change.
    reads: u32,
    /// The last one.
    change: Option<ItemChange>,
}

impl Batch {
    /// Also returns the kinds of the rows that the handler has changed. Returns `None` if it has used an outdated row. It has
    /// not committed its checkpoint then.
    pub(super) async fn run<F: Future>(
        projection: &str,
        events: usize,
        has_transaction: bool,
        handler: F,
    ) -> Option<(F::Output, BTreeSet<String>)> {
        let batch = Arc::new(Self {
            projection: projection.to_owned(),
            has_transaction,
            rows: (events > 1).then(Mutex::default),
            outdated: CancellationToken::new(),
            views: Mutex::default(),
        });
        let output =
            batch.outdated.run_until_cancelled(CURRENT.scope(Arc::clone(&batch), handler)).await;
        let views = mem::take(&mut *lock(&batch.views));
        output.filter(|_| !batch.outdated.is_cancelled()).map(|output| (output, views))
    }

    /// Returns what `is_outdated` says about a row of the current batch, and ends that batch if it is true.
    fn check(kind: &str, key: &str, is_outdated: impl FnOnce(&mut Row) -> bool) -> bool {
        let check = |batch: &Arc<Self>| {
            let Some(rows) = &batch.rows else { return false };
            if is_outdated(lock(rows).entry((kind.to_owned(), key.to_owned())).or_default()) {
                batch.outdated.cancel();
            }
            batch.outdated.is_cancelled()
        };
        CURRENT.try_with(check).unwrap_or(false)
    }
}

/// Returns whether the caller is the handler of this projection.
pub(super) fn is_within(projection: &str) -> bool {
    CURRENT.try_with(|batch| batch.projection == projection).unwrap_or(false)
}

/// Returns whether the caller is within the transaction of a projection of tables.
pub(crate) fn has_transaction() -> bool {
    CURRENT.try_with(|batch| batch.has_transaction).unwrap_or(false)
}

/// Call it with what the store has for a row. It never ends if that is outdated, because a handler could ignore an error.
pub(crate) async fn after_read(kind: &str, key: &str, stored: Option<&Bytes>) {
    let is_outdated = |row: &mut Row| {
        row.reads += u32::from(row.change.is_none());
        // The handler may have committed the row by itself.
        row.change.as_ref().is_some_and(|change| change.data.as_ref() != stored)
    };
    if Batch::check(kind, key, is_outdated) {
        pending::<()>().await;
    }
}

/// Call it with each change of a row. The result cannot be committed if concurrent code has read the same row for two changes.
pub(crate) fn before_commit(change: ItemChange) -> ItemChange {
    let _outside_a_handler =
        CURRENT.try_with(|batch| lock(&batch.views).insert(change.kind.clone()));
    let is_outdated = |row: &mut Row| row.change.replace(change.clone()).is_some() && row.reads > 1;
    match Batch::check(&change.kind, &change.key, is_outdated) {
        true => change.expect(Expected::Version(u64::MAX)),
        false => change,
    }
}

/// Returns the keys of the rows of this kind that the current batch has changed.
pub(crate) fn changed_keys(kind: &str) -> Vec<String> {
    let keys = |batch: &Arc<Batch>| {
        let rows = batch.rows.as_ref().map(lock)?;
        let changed = rows.iter().filter(|((of, _), row)| of == kind && row.change.is_some());
        Some(changed.map(|((_, key), _)| key.clone()).collect())
    };
    CURRENT.try_with(keys).ok().flatten().unwrap_or_default()
}
