//! An operator's statement that the store or the broker has gone back to a backup.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{Changes, ItemChange, Store, decode, encode, kinds::RESTORE};

const KEY: &str = "latest";
const DISMISSED: &str = "dismissed";
/// As long as any hold can be.
const HOLD: Duration = Duration::from_secs(6 * 24 * 60 * 60);
/// The clock of an operator may be this far ahead of that of the store.
const CLOCK_MARGIN: Duration = Duration::from_secs(60);

/// The side that has gone back to a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Restored {
    /// The store. Tasks whose messages are gone may have run.
    Store,
    /// The broker. The store knows what has run.
    Broker,
}

/// A restore that an operator has declared. Postrider cannot distinguish one from a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Restore {
    /// What was restored.
    pub restored: Restored,
    /// The time of the declaration, by the clock of the store.
    pub declared_at: DateTime<Utc>,
    /// Without it, the time of the declaration counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost_at: Option<DateTime<Utc>>,
}

impl Restore {
    /// Declares a restore, in place of any earlier one. Call it before the services start, or else use
    /// [`declare_lost_at`](Self::declare_lost_at).
    ///
    /// For six days, a saga is then [held](crate::Sagas::hold_failures) if it waits for a task that was submitted before
    /// this call, and whose message is gone. Not cancellation safe, but it can be repeated.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn declare(store: &dyn Store, restored: Restored) -> Result<Self> {
        Self { restored, declared_at: store.timestamp(), lost_at: None }.save(store).await
    }

    /// As [`declare`](Self::declare), if the services have been running since the loss.
    ///
    /// `lost_at` is when the restored or empty side has taken the place of the old one. A
    /// [repair](crate::operations::Reconciliation::repair) then also covers what the workers have found since that time. Sagas
    /// that were undone meanwhile stay undone.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the time is in the future, and the errors of the store.
    pub async fn declare_lost_at(
        store: &dyn Store,
        restored: Restored,
        lost_at: DateTime<Utc>,
    ) -> Result<Self> {
        let now = store.timestamp();
        if lost_at > now + CLOCK_MARGIN {
            let why = format!(
                "the time of the loss is in the future; by the clock of the store, it is now {} UTC",
                now.format("%F %T")
            );
            return Err(Error::new(ErrorKind::Invalid, "declare", why));
        }
        Self { restored, declared_at: now, lost_at: Some(lost_at.min(now)) }.save(store).await
    }

    async fn save(self, store: &dyn Store) -> Result<Self> {
        let item = ItemChange::put(RESTORE, KEY, encode(&self)?);
        store.commit(Changes::new().item(item)).await.map(|()| self)
    }

    /// Returns the last declared restore. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn latest(store: &dyn Store) -> Result<Option<Self>> {
        store.item(RESTORE, KEY).await?.map(|item| decode(&item.data)).transpose()
    }

    pub(crate) async fn dismiss(store: &dyn Store) -> Result<()> {
        store
            .commit(Changes::new().item(ItemChange::put(
                RESTORE,
                DISMISSED,
                encode(&store.timestamp())?,
            )))
            .await
    }

    /// Returns when an operator has last dealt with all lost tasks.
    pub(crate) async fn dismissed_at(store: &dyn Store) -> Result<Option<DateTime<Utc>>> {
        store.item(RESTORE, DISMISSED).await?.map(|item| decode(&item.data)).transpose()
    }

    /// Returns the declared [time of the loss](Self::declare_lost_at), or else that of the declaration.
    #[must_use]
    pub fn lost_at(&self) -> DateTime<Utc> {
        self.lost_at.unwrap_or(self.declared_at)
    }

    /// Returns when the declaration ends, and with it the holds that it has caused.
    #[must_use]
    pub fn holds_until(&self) -> DateTime<Utc> {
        self.declared_at + HOLD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_declaration_without_the_time_of_the_loss_counts_from_its_own_time() {
        #[derive(Serialize)]
        struct Stored {
            restored: Restored,
            declared_at: DateTime<Utc>,
        }

        let declared_at = DateTime::UNIX_EPOCH + HOLD;
        let stored = encode(&Stored { restored: Restored::Broker, declared_at }).unwrap();
        assert_eq!(decode::<Restore>(&stored).unwrap().lost_at(), declared_at);
    }
}
