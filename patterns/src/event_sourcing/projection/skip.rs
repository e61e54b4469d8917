use std::sync::Arc;

use postrider_core::{Error, ErrorKind, Result};

use super::{
    Checkpoint, Definition, Projection, ProjectionFailure, history::History, newest_position,
    scope::Scope,
};
use crate::store::{Store, StoredEvent};

/// A running projection changes its checkpoint once for each retry, so that conflicts are rare.
const MAX_ATTEMPTS: u32 = 10;

impl Projection {
    /// As [`skip`](Self::skip), for the event on which the projection [fails](super::ProjectionStatus::failure).
    ///
    /// Not cancellation safe. A repeated call skips the next event if the projection fails on that one too.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the projection has stored no failure, and those of [`skip`](Self::skip).
    pub async fn skip_failing(store: &Arc<dyn Store>, name: &str) -> Result<StoredEvent> {
        let (kind, reason) = match Self::status(store, name).await?.map(|status| status.failure) {
            Some(Some(failure)) => return Self::skip(store, name, failure.position).await,
            Some(None) => (
                ErrorKind::Invalid,
                "the projection reports no failing event. To skip another event, pass its position",
            ),
            None => (ErrorKind::NotFound, "no projection has this name"),
        };
        Err(Error::new(kind, "skip", reason).with_context("projection", name))
    }

    /// Moves the projection `name` past the event at `position` without handling it, and returns that event. Use it for
    /// an event on which the handler keeps failing. Its [`status`](Self::status) and its log contain the position.
    ///
    /// The event must be the next one of the projection, so that no other is skipped. The projection may be running, also in
    /// other processes: either its handler commits the event, or it is skipped. It continues within 10 seconds. The event
    /// stays in the store, for its entity and for other projections.
    ///
    /// Not cancellation safe, but a repeated call skips nothing more.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if no projection with this name has run, or there is no event at `position`
    /// - [`ErrorKind::Conflict`] if the projection has passed the event, or has not handled all earlier ones
    /// - [`ErrorKind::Invalid`] if it fails to clear its tables
    /// - the errors of the store
    pub async fn skip(store: &Arc<dyn Store>, name: &str, position: u64) -> Result<StoredEvent> {
        let failed = |kind, reason: String| {
            Error::new(kind, "skip", reason)
                .with_context("projection", name)
                .with_context("position", position.to_string())
        };
        if !Self::has_run(&**store, name).await? {
            return Err(failed(ErrorKind::NotFound, "no projection has this name".to_owned()));
        }
        let failure = Self::status(store, name).await?.and_then(|status| status.failure);
        if failure.is_some_and(|failure| failure.is_clearing) {
            let why = "the projection fails in its function `clear`, and not on an event; correct that function";
            return Err(failed(ErrorKind::Invalid, why.to_owned()));
        }
        let mut attempts = 0;
        loop {
            let checkpoint = Checkpoint::read(&**store, name).await?;
            if checkpoint.is_rebuilding {
                return Err(failed(
                    ErrorKind::Conflict,
                    "the projection is being rebuilt".to_owned(),
                ));
            }
            if checkpoint.position >= position {
                let reason = "the projection has passed this position".to_owned();
                return Err(failed(ErrorKind::Conflict, reason));
            }
            let next =
                Scope::read(&**store, name).await?.next(&**store, checkpoint.position).await?;
            let Some(next) = next.filter(|next| next.position <= position) else {
                let reason = "there is no event of this projection at this position".to_owned();
                return Err(failed(ErrorKind::NotFound, reason));
            };
            if next.position < position {
                let reason = format!(
                    "the projection has not handled the earlier event at position {}; let it run",
                    next.position
                );
                return Err(failed(ErrorKind::Conflict, reason));
            }
            attempts += 1;
            let mut skip = checkpoint.move_to(position, name).item(ProjectionFailure::delete(name));
            // Its task does this only before the first event, and must still clear its tables.
            if checkpoint.position == 0 && Definition::read_all(&**store).await?.contains_key(name)
            {
                skip = skip.item(History::of_entities(newest_position(&**store).await?).put(name)?);
            }
            match store.commit(skip).await {
                Err(error) if error.kind() == ErrorKind::Conflict && attempts < MAX_ATTEMPTS => {}
                Err(error) => return Err(error),
                Ok(()) => {
                    let stream = &next.stream;
                    tracing::warn!(projection = name, stream, position, "event skipped");
                    return Ok(next);
                }
            }
        }
    }
}
