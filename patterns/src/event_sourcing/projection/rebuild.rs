//! Starts a projection again from the first event.
//!
//! A view may be too large for one commit. So the checkpoint is first replaced by a mark, with which no instance handles
//! events. Each later commit expects the version of that mark, so that any number of processes can finish the rebuild.

use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use tokio::time::sleep;

use super::{Checkpoint, Projection, ProjectionFailure, unknown_projection};
use crate::store::{
    Changes, ItemChange, ItemQuery, Store, decode, encode,
    kinds::{CONTRIBUTION, LAST_REBUILD, REBUILD, VIEW},
};

/// The number of rows that one commit deletes.
const BATCH: usize = 1_000;

const PAUSE: Duration = Duration::from_millis(100);

impl Projection {
    /// Deletes the rows of the [`View`](crate::View) with the name of the projection, and those of `other_views`. The
    /// projection then starts again with the first event. Returns the number of rows that these views had.
    ///
    /// The projection may be running, also in other processes. Queries see incomplete views until it has caught up.
    /// [Query caches](crate::QueryCache) drop all answers.
    ///
    /// **All other effects of the handler remain, and happen again**: rows in your own tables or in further views, and
    /// messages. Unless they are idempotent, stop the projection and remove them first. An `SqlProjection` clears its tables
    /// itself. Skipped events are tried again.
    ///
    /// If the future is dropped, a running projection or the next call finishes the rebuild.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if no projection with this name has run, [`ErrorKind::Invalid`] if one of `other_views` has the name
    /// of another projection, or has no rows, which suggests a wrong name, and if another version has
    /// [replaced](super::ProjectionStatus::replaced_by) the projection. Also the errors of the store.
    pub async fn rebuild(
        store: &Arc<dyn Store>,
        name: &str,
        other_views: &[String],
    ) -> Result<u64> {
        Self::check_not_replaced(store, name).await?;
        clear(&**store, "rebuild", name, other_views).await
    }

    /// Nothing would fill a replaced projection again, and a rollback needs its rows.
    pub(crate) async fn check_not_replaced(store: &Arc<dyn Store>, name: &str) -> Result<()> {
        let status = Self::list(store).await?.into_iter().find(|status| status.name == name);
        let Some(other) = status.and_then(|status| status.replaced_by) else { return Ok(()) };
        let why = format!(
            "'{other}' has replaced this projection, so nothing would fill it again, and a rollback needs its rows"
        );
        Err(Error::new(ErrorKind::Invalid, "rebuild", why).with_context("projection", name))
    }
}

/// Empties the views of a projection, and moves it before the first event. Returns the number of rows.
pub(super) async fn clear(
    store: &dyn Store,
    operation: &'static str,
    name: &str,
    other_views: &[String],
) -> Result<u64> {
    if !Projection::has_run(store, name).await? {
        return Err(unknown_projection(operation, name));
    }
    // Those of an interrupted rebuild have lost some of their rows.
    let mut views = pending_views(store, name).await?;
    for view in other_views.iter().filter(|view| *view != name) {
        if Projection::has_run(store, view).await? {
            let why = "another projection fills this view, and would not fill it again";
            let error = Error::new(ErrorKind::Invalid, operation, why);
            return Err(error.with_context("view", view.clone()));
        }
        let first_row = ItemQuery::new(format!("{VIEW}{view}"), 1);
        if !views.contains(view) && store.items(&first_row).await?.is_empty() {
            let why = "this view has no rows. Check its name; if it is right, pause the projection and \
                       leave this view out";
            let error = Error::new(ErrorKind::Invalid, operation, why);
            return Err(error.with_context("view", view.clone()));
        }
    }
    views.extend(other_views.iter().cloned().chain([name.to_owned()]));
    views.sort();
    views.dedup();
    let mut rows = 0;
    for view in &views {
        rows += store.count_items(&format!("{VIEW}{view}")).await?;
    }
    let begin = Checkpoint::begin_rebuild(name)
        .item(ItemChange::put(REBUILD, name, encode(&views)?))
        .item(ProjectionFailure::delete(name))
        .item(mark_rebuild(store));
    store.commit(begin).await?;
    tracing::warn!(projection = name, ?views, rows, operation, "rebuilding a projection");
    finish(store, name).await?;
    Ok(rows)
}

/// After this change, query caches and lists no longer trust the rows that they have read.
pub(crate) fn mark_rebuild(store: &dyn Store) -> ItemChange {
    ItemChange::put(LAST_REBUILD, "", store.env().new_id().to_string())
}

async fn pending_views(store: &dyn Store, projection: &str) -> Result<Vec<String>> {
    store.item(REBUILD, projection).await?.map_or(Ok(Vec::new()), |item| decode(&item.data))
}

/// Deletes the remaining rows of a rebuild, and lets the projection start.
pub(super) async fn finish(store: &dyn Store, projection: &str) -> Result<()> {
    loop {
        let checkpoint = Checkpoint::read(store, projection).await?;
        if !checkpoint.is_rebuilding {
            return Ok(());
        }
        let mut changes = Changes::new();
        let views = pending_views(store, projection).await?;
        for kind in views
            .iter()
            .map(|view| format!("{VIEW}{view}"))
            .chain([format!("{CONTRIBUTION}{projection}")])
        {
            let mut rows = crate::store::Scan::new(ItemQuery::new(&*kind, BATCH), BATCH);
            for row in rows.next(store).await?.unwrap_or_default() {
                changes = changes.item(ItemChange::delete(&*kind, row.key));
            }
        }
        let changes = if changes.is_empty() {
            checkpoint.move_to(0, projection).item(ItemChange::delete(REBUILD, projection))
        } else {
            checkpoint.fence(projection).and(changes)
        };
        match store.commit(changes).await {
            // Another process is deleting the same rows.
            Err(error) if error.kind() == ErrorKind::Conflict => sleep(PAUSE).await,
            committed => committed?,
        }
    }
}
