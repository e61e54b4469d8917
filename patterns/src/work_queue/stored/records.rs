//! Reads and changes records in a store.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use postrider_core::{Env, ErrorKind, Result};

use super::{marks::is_key, record::Record};
use crate::store::{Item, Store, decode, kinds::TASK, with_clock_of};

/// Returns the new record for the current one and the time, or `None` to leave it.
type Change<'a> = dyn Fn(Option<&Record>, DateTime<Utc>) -> Option<Record> + Sync + 'a;

#[derive(Debug, Clone)]
pub(super) struct Records {
    pub(super) store: Arc<dyn Store>,
    /// `None` for clients without a transport.
    pub(super) env: Option<Env>,
}

#[derive(Debug, Clone)]
pub(super) struct Versioned {
    pub(super) record: Record,
    pub(super) version: u64,
}

impl Versioned {
    pub(super) fn decode(item: &Item) -> Result<Self> {
        let record = decode(&item.data).map_err(|error| error.with_context("task", &item.key))?;
        Ok(Self { record: Record { parked_until: None, ..record }, version: item.version })
    }
}

impl Records {
    pub(super) fn new(store: &Arc<dyn Store>, env: &Env) -> Self {
        Self { store: Arc::clone(store), env: Some(with_clock_of(store, env)) }
    }

    pub(super) fn now(&self) -> DateTime<Utc> {
        self.env.as_ref().map_or_else(|| self.store.timestamp(), Env::timestamp)
    }

    pub(super) async fn read(&self, id: &str) -> Result<Option<Versioned>> {
        if !is_key(id) {
            return Ok(None);
        }
        self.store.item(TASK, id).await?.as_ref().map(Versioned::decode).transpose()
    }

    /// Changes a record if it exists, and returns it as it is afterwards.
    pub(super) async fn update(
        &self,
        id: &str,
        change: impl Fn(&Record, DateTime<Utc>) -> Option<Record> + Sync,
    ) -> Result<Option<Versioned>> {
        self.update_from(id, None, &|record, now| change(record?, now)).await
    }

    /// As [`update`](Self::update), but `change` can create the record. With `assumed`, it is read only if that is
    /// outdated, or `change` leaves it as it is.
    pub(super) async fn update_from(
        &self,
        id: &str,
        mut assumed: Option<Versioned>,
        change: &Change<'_>,
    ) -> Result<Option<Versioned>> {
        loop {
            let is_read = assumed.is_none();
            let current = if is_read { self.read(id).await? } else { assumed.take() };
            let Some(record) = change(current.as_ref().map(|it| &it.record), self.now()) else {
                if is_read {
                    return Ok(current);
                }
                continue;
            };
            let version = current.map(|current| current.version);
            match self.store.commit(record.changes(id, version)?).await {
                Ok(()) => return Ok(Some(Versioned { record, version: version.unwrap_or(0) + 1 })),
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
    }
}
