//! An operator's statement that the store or the broker has gone back to a backup.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use super::{Changes, ItemChange, Store, decode, encode, kinds::RESTORE};

const KEY: &str = "latest";
const DISMISSED: &str = "dismissed";
/// As long as any hold can be.
const HOLD: Duration = Duration::from_secs(6 * 24 * 60 * 60);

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
}

impl Restore {
    /// Declares a restore, in place of any earlier one. Call it before the services start.
    ///
    /// For six days, a saga is then [held](crate::Sagas::hold_failures) if it waits for a task that was submitted before
    /// this call, and whose message is gone. Not cancellation safe, but it can be repeated.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn declare(store: &dyn Store, restored: Restored) -> Result<Self> {
        let restore = Self { restored, declared_at: store.timestamp() };
        let item = ItemChange::put(RESTORE, KEY, encode(&restore)?);
        store.commit(Changes::new().item(item)).await.map(|()| restore)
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

    /// Returns when the declaration ends, and with it the holds that it has caused.
    #[must_use]
    pub fn holds_until(&self) -> DateTime<Utc> {
        self.declared_at + HOLD
    }
}
