//! Brings the records of a store to the current format, after the scripts of its database have changed the tables.
//!
//! Those scripts leave a marker. Each batch of records is committed together with the progress in that marker. So the work goes on
//! after a crash, and of several processes only one succeeds with a batch. The others wait while the marker changes.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    saga,
    store::{
        BATCH, Changes, Expected, IndexKeys, Item, ItemChange, ItemQuery, PAGE_BYTES, Store,
        decode, encode,
        kinds::{FINISHED_SAGA, SAGA, TASK, UPGRADE},
    },
    work_queue,
};

/// The kind of the items that have kept the traces of sagas.
const TRACE: &str = "postrider.saga_trace";
/// In this order, because the sagas take over their traces.
const KINDS: [&str; 4] = [SAGA, TRACE, FINISHED_SAGA, TASK];
/// A process that has lost a batch to another one does the next only after this time without progress.
const PATIENCE: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The data of the marker. It is empty at first.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Progress {
    /// The number of complete kinds.
    kinds: usize,
    /// The last key in the next kind.
    after: String,
    done: u64,
    total: u64,
}

/// Returns when the store needs no upgrade any more. A store calls it when it is opened. Cancellation safe.
///
/// # Errors
///
/// The errors of the store.
pub async fn run(store: &dyn Store) -> Result<()> {
    let env = store.env();
    let mut next_report = env.now();
    // The version of the marker that another process has written.
    let mut foreign = None;
    while let Some(marker) = store.item(UPGRADE, "").await? {
        let progress = match &marker.data[..] {
            [] => Progress { total: count(store).await?, ..Progress::default() },
            data => decode(data)?,
        };
        if env.now() >= next_report {
            next_report = env.deadline(REPORT_INTERVAL);
            let Progress { done, total, .. } = progress;
            tracing::info!(done, total, "migrating the tasks and sagas of the store");
        }
        if foreign.is_some_and(|version| version != marker.version) {
            foreign = Some(marker.version);
            sleep(PATIENCE).await;
            continue;
        }
        foreign = match store.commit(next_batch(store, &marker, progress).await?).await {
            Ok(()) => None,
            Err(error) if error.kind() == ErrorKind::Conflict => Some(marker.version),
            Err(error) => {
                let why = "the records of the store are not migrated yet; the next start or `postrider migrate` goes on";
                return Err(Error::new(error.kind(), "migrate", why).with_source(error));
            }
        };
    }
    Ok(())
}

async fn count(store: &dyn Store) -> Result<u64> {
    Ok(try_join_all(KINDS.map(|kind| store.count_items(kind))).await?.into_iter().sum())
}

async fn next_batch(store: &dyn Store, marker: &Item, mut progress: Progress) -> Result<Changes> {
    let end = ItemChange::delete(UPGRADE, "").expect(Expected::Version(marker.version));
    let Some(&kind) = KINDS.get(progress.kinds) else { return Ok(Changes::new().item(end)) };
    let mut query = ItemQuery::new(kind, BATCH).with_after(&*progress.after);
    query.max_bytes = PAGE_BYTES;
    let page = store.items(&query).await?;
    let sagas = page.iter().filter(|_| kind == SAGA);
    let traces = try_join_all(sagas.map(|saga| store.item(TRACE, &saga.key))).await?;
    let traces: BTreeMap<_, _> = traces.iter().flatten().map(|it| (&it.key, it)).collect();
    let upgraded = |item: &Item| match kind {
        TASK => work_queue::upgrade::upgraded(item),
        TRACE => Some(ItemChange::delete(TRACE, &*item.key)),
        _ => Some(saga::upgrade::upgraded(kind, item, traces.get(&item.key).copied())),
    };
    let changes = page.iter().filter_map(upgraded).fold(Changes::new(), Changes::item);
    progress.done += page.len() as u64;
    match page.last().filter(|_| query.is_full(&page)) {
        Some(last) => progress.after.clone_from(&last.key),
        None => (progress.kinds, progress.after) = (progress.kinds + 1, String::new()),
    }
    Ok(changes.item(ItemChange { data: Some(encode(&progress)?.into()), ..end }))
}

/// For tests: returns the index keys that the task or saga in a change must have. Other items have none.
#[must_use]
pub fn index_keys(change: &ItemChange) -> IndexKeys {
    let ItemChange { kind, key, data: Some(data), due, owner, .. } = change.clone() else {
        return IndexKeys::default();
    };
    match &*kind {
        TASK => work_queue::upgrade::index_keys(&data).unwrap_or_default(),
        SAGA | FINISHED_SAGA => {
            saga::upgrade::index_keys(&kind, &Item { key, version: 0, data, due, owner })
        }
        _ => IndexKeys::default(),
    }
}
