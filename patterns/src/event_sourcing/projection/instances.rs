//! Announces the types of events that each instance of a projection handles.
//!
//! During a deploy, the active instance may be of the old release. It hands its lease over rather than skip an event that another
//! instance handles.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{ErrorKind, Escaped, Result};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::Definition;
use crate::store::{
    Changes, Expected, ItemChange, ItemQuery, Reporter, Store, decode, encode,
    kinds::PROJECTION_INSTANCE,
};

const RENEWAL: Duration = Duration::from_secs(10);

/// After a crash, a projection waits this long for the instance to start again.
const LIFETIME: TimeDelta = TimeDelta::seconds(25);

/// After this time, nothing waits for an instance any more, and another one deletes its announcement.
const RETENTION: TimeDelta = TimeDelta::days(1);

/// A start does not wait longer for its store.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Record {
    types: BTreeSet<String>,
    until: DateTime<Utc>,
}

/// An announcement in the store.
pub(super) struct Announced {
    record: Record,
    pub(super) removal: ItemChange,
}

impl Announced {
    pub(super) async fn read_all(store: &dyn Store, projection: &str) -> Result<Vec<Self>> {
        let prefix = format!("{projection}/");
        let query = ItemQuery::new(PROJECTION_INSTANCE, usize::MAX).with_prefix(&*prefix);
        let own = store.items(&query).await?.into_iter().filter_map(|item| {
            // The name of another projection may begin with this prefix.
            item.key.strip_prefix(&prefix)?.parse::<Uuid>().ok()?;
            let removal = ItemChange::delete(PROJECTION_INSTANCE, item.key)
                .expect(Expected::Version(item.version));
            Some(Self { record: decode(&item.data).ok()?, removal })
        });
        Ok(own.collect())
    }

    pub(super) fn handles(&self, event_type: &str) -> bool {
        self.record.types.contains(event_type)
    }

    /// It is also false for a living instance just after an outage of the store.
    pub(super) fn is_current(&self, now: DateTime<Utc>) -> bool {
        // A later end comes from a clock that was ahead.
        now < self.record.until && self.record.until < now + LIFETIME * 2
    }
}

/// An instance of a projection in this process.
#[derive(Clone)]
pub(super) struct Instance {
    pub(super) store: Arc<dyn Store>,
    pub(super) projection: String,
    pub(super) id: Uuid,
    pub(super) types: BTreeSet<&'static str>,
    /// Set if it follows one type of entity.
    pub(super) definition: Option<Arc<Definition>>,
}

impl Instance {
    fn key(&self) -> String {
        format!("{}/{}", self.projection, self.id)
    }

    async fn announce(&self) -> Result<()> {
        let types = self.types.iter().copied().map(str::to_owned).collect();
        let record = Record { types, until: self.store.timestamp() + LIFETIME };
        let item = ItemChange::put(PROJECTION_INSTANCE, self.key(), encode(&record)?);
        self.store.commit(Changes::new().item(item)).await
    }

    /// Call it before this process records events. [`keep_announced`](Self::keep_announced) repeats a failed attempt.
    pub(super) async fn announce_early(&self) -> Result<()> {
        // The task checks it again before it writes a row.
        if let Some(definition) = &self.definition
            && let Ok(Err(error)) =
                timeout(START_TIMEOUT, definition.check(&*self.store, &self.projection)).await
            && error.kind() == ErrorKind::Mismatch
        {
            return Err(error);
        }
        let _repeated_later = timeout(START_TIMEOUT, self.announce()).await;
        Ok(())
    }

    pub(super) async fn has_others(&self) -> Result<bool> {
        let all = Announced::read_all(&*self.store, &self.projection).await?;
        let now = self.store.timestamp();
        Ok(all.iter().any(|other| other.removal.key != self.key() && other.is_current(now)))
    }

    pub(super) async fn keep_announced(&self) -> Infallible {
        let reporter =
            Reporter::new(&self.store, "projection not announced").about(&self.projection);
        let mut has_swept = false;
        loop {
            let is_announced = reporter.check(self.announce().await).is_some();
            has_swept = has_swept || (is_announced && self.sweep().await.is_ok());
            sleep(if is_announced { RENEWAL } else { RENEWAL / 10 }).await;
        }
    }

    /// Deletes what crashed instances have left.
    async fn sweep(&self) -> Result<()> {
        let long_ago = self.store.timestamp() - RETENTION;
        let all = Announced::read_all(&*self.store, &self.projection).await?;
        for old in all.into_iter().filter(|announced| announced.record.until < long_ago) {
            self.store.commit(Changes::new().item(old.removal)).await?;
        }
        Ok(())
    }

    pub(super) async fn withdraw(&self) {
        let removal = Changes::new().item(ItemChange::delete(PROJECTION_INSTANCE, self.key()));
        if let Err(error) = self.store.commit(removal).await {
            tracing::debug!(error = %Escaped(&error), projection = self.projection, "announcement not deleted");
        }
    }
}
