//! Decides whether the active instance of a projection may skip an event.

use std::time::Duration;

use postrider_core::{ErrorKind, Escaped, Result};

use super::{
    history::History,
    instances::{Announced, Instance},
};
use crate::store::{Changes, StoredEvent};

/// Longer than the pauses of an instance that waits for the lease.
pub(super) const PAUSE: Duration = Duration::from_secs(2);

/// The last chance for an instance whose announcement has ended. After an outage of the store, it may still be reconnecting.
const LAST_PAUSE: Duration = Duration::from_secs(10);

/// What to do with the next events.
pub(super) enum Next {
    /// Handle or skip this many.
    Take(usize),
    /// Leave the lease to other instances for this time.
    HandOver(Duration),
}

impl Instance {
    pub(super) fn handles(&self, event: &StoredEvent) -> bool {
        match &self.definition {
            Some(definition) => definition.follows(&event.stream),
            None => self.types.contains(&*event.event_type),
        }
    }

    /// Reads the announcements only for a type that was never skipped. After one skip, only a rebuild helps anyway.
    pub(super) async fn next(&self, events: &[StoredEvent], history: &History) -> Result<Next> {
        let is_doubtful =
            |event: &StoredEvent| !self.handles(event) && history.is_first_skip(event);
        if self.definition.is_some() || !events.iter().any(is_doubtful) {
            return Ok(Next::Take(events.len()));
        }
        let mut others = Announced::read_all(&*self.store, &self.projection).await?;
        let is_wanted = |event: &StoredEvent| {
            is_doubtful(event) && others.iter().any(|other| other.handles(&event.event_type))
        };
        let count = events.iter().take_while(|event| !is_wanted(event)).count();
        if count > 0 {
            return Ok(Next::Take(count));
        }
        let event_type = &events[0].event_type;
        tracing::info!(
            projection = self.projection, event_type = %Escaped(event_type),
            "another instance handles this type of event; handing the projection over"
        );
        others.retain(|other| other.handles(event_type));
        if others.iter().any(|other| other.is_current(self.store.timestamp())) {
            return Ok(Next::HandOver(PAUSE));
        }
        let removals = others.into_iter().map(|other| other.removal);
        match self.store.commit(removals.fold(Changes::new(), Changes::item)).await {
            Err(error) if error.kind() != ErrorKind::Conflict => Err(error),
            _ => Ok(Next::HandOver(LAST_PAUSE)),
        }
    }
}
