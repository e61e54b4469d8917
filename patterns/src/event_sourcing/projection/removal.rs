//! Removes a projection that a release no longer has.

use std::sync::Arc;

use postrider_core::{Error, ErrorKind, Result};

use super::{
    Checkpoint, Projection, ProjectionFailure, erasures, history::History, instances::Announced,
    lease_kind, rebuild, unknown_projection,
};
use crate::store::{
    Changes, ItemChange, ItemQuery, Store,
    kinds::{PROJECTION_DEFINITION, PROJECTION_HISTORY, PROJECTION_PAUSE, VIEW},
    visit_items,
};

impl Projection {
    /// Deletes a stopped projection, the rows of the [`View`](crate::View) with its name, and those of `other_views`. Returns the
    /// number of rows that these views had. If the projection runs again, it starts with the first event.
    ///
    /// If other code writes one of these views now, such as [`with_view`](crate::Repository::with_view), call
    /// [`retire`](Self::retire) instead. If the future is dropped, the next call finishes the removal.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Conflict`] if a process runs the projection, or has crashed in the last 25 seconds. [`ErrorKind::Invalid`] if
    /// another listed projection has written one of these views. Also the errors of
    /// [`rebuild`](Self::rebuild).
    pub async fn remove(store: &Arc<dyn Store>, name: &str, other_views: &[String]) -> Result<u64> {
        check_stopped(store, name).await?;
        check_unshared(store, name, other_views).await?;
        let rows = rebuild::clear(&**store, "remove", name, other_views).await?;
        let checkpoint = Checkpoint::read(&**store, name).await?;
        // A process that has started meanwhile fills the views again.
        if check_stopped(store, name).await? > 0 {
            return Err(running(name));
        }
        let instances = Announced::read_all(&**store, name).await?;
        let others = [
            ItemChange::delete(lease_kind(name), ""),
            ItemChange::delete(PROJECTION_HISTORY, name),
            ItemChange::delete(PROJECTION_PAUSE, name),
            ItemChange::delete(PROJECTION_DEFINITION, name),
            ProjectionFailure::delete(name),
        ];
        let mut notices = Vec::new();
        let kind = erasures::kind(name);
        visit_items(&**store, ItemQuery::new(&*kind, 0), |notice| {
            notices.push(ItemChange::delete(&*kind, notice.key));
        })
        .await?;
        let removals =
            instances.into_iter().map(|instance| instance.removal).chain(others).chain(notices);
        store.commit(removals.fold(checkpoint.removal(name), Changes::item)).await?;
        tracing::warn!(projection = name, rows, "projection removed");
        Ok(rows)
    }

    /// Takes a stopped projection off the [list](Self::list), so that its lag is no longer a problem. Its rows stay. If it runs
    /// again, it continues where it has stopped. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if no projection with this name has run, [`ErrorKind::Conflict`] as in [`remove`](Self::remove), and
    /// the errors of the store.
    pub async fn retire(store: &Arc<dyn Store>, name: &str) -> Result<()> {
        let checkpoint = Checkpoint::read(&**store, name).await?;
        check_stopped(store, name).await?;
        let mut history = History::read(&**store, name).await?;
        history.retired_at = Some(checkpoint.position);
        store.commit(checkpoint.fence(name).item(history.put(name)?)).await
    }
}

/// Returns its position.
async fn check_stopped(store: &Arc<dyn Store>, name: &str) -> Result<u64> {
    let status =
        Projection::status(store, name).await?.ok_or_else(|| unknown_projection("remove", name))?;
    if status.has_instances { Err(running(name)) } else { Ok(status.position) }
}

async fn check_unshared(store: &Arc<dyn Store>, name: &str, other_views: &[String]) -> Result<()> {
    for other in Projection::list(store).await?.into_iter().filter(|other| other.name != name) {
        let written = History::read(&**store, &other.name).await?.views;
        let mut views = other_views.iter().map(String::as_str).chain([name]);
        if let Some(view) = views.find(|view| written.contains(&format!("{VIEW}{view}"))) {
            let why = "another projection writes this view; keep the rows, with `Projection::retire` or `--keep-rows`";
            let error = Error::new(ErrorKind::Invalid, "remove", why);
            return Err(error.with_context("view", view).with_context("projection", other.name));
        }
    }
    Ok(())
}

fn running(name: &str) -> Error {
    let why =
        "a process runs this projection, or has just crashed; deploy a release without it first";
    Error::new(ErrorKind::Conflict, "remove", why).with_context("projection", name)
}
