use std::sync::Arc;

use chrono::{DateTime, Utc};
use postrider_core::{Message, Result};
use serde::Serialize;
use uuid::Uuid;

use super::leader::lease_kind;
use crate::store::{
    Backlog, Counting, Lease, OutboxMessage, OutboxQuery, Store, Tenant,
    kinds::{OUTBOX_RELAY, UNPUBLISHED_MESSAGE},
    outbox_backlog,
};
use crate::work_queue::oldest_unmerged;

/// What waits in an outbox, and whether a relay works on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The number of messages that wait for a relay.
    pub waiting: u64,
    /// The ID of the first of them.
    pub oldest_id: Option<u64>,
    /// When that message was created. `None` if it has neither a timestamp nor an ID that contains one.
    pub oldest_at: Option<DateTime<Utc>>,
    /// Whether a relay has the lease for all waiting messages. If none waits: whether any relay has a lease.
    pub has_relay: bool,
    /// The number of [unpublished messages](super::UnpublishedMessage).
    pub unpublished: u64,
}

impl OutboxStatus {
    /// Reads the status for all tenants. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn read(store: &Arc<dyn Store>) -> Result<Self> {
        Self::read_selected(&**store, None).await
    }

    /// Reads the status for the messages of one tenant, and those without a tenant. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn read_for(store: &Arc<dyn Store>, tenant: &Tenant) -> Result<Self> {
        Self::read_selected(&**store, Some(tenant)).await
    }

    /// Returns when a waiting message was created, as [`oldest_at`](Self::oldest_at).
    #[doc(hidden)]
    #[must_use]
    pub fn created_at(message: &Message) -> Option<DateTime<Utc>> {
        message.timestamp.or_else(|| {
            let id = Uuid::try_parse(message.message_id.as_deref()?).ok()?;
            let (seconds, nanos) = id.get_timestamp()?.to_unix();
            DateTime::from_timestamp(seconds.try_into().ok()?, nanos)
        })
    }

    async fn read_selected(store: &dyn Store, only: Option<&Tenant>) -> Result<Self> {
        let common = store.item(OUTBOX_RELAY, "").await?;
        let common = common.filter(|lease| Lease::is_held(lease, store.timestamp()));
        let selected = |mut backlogs: Vec<Backlog>| {
            let is_selected = |it: &Tenant| it.is_none() || only.is_none_or(|only| only == it);
            backlogs.retain(|backlog| is_selected(&backlog.lane.tenant));
            let count = backlogs.iter().map(|backlog| backlog.count).sum::<u64>();
            (count, backlogs.into_iter().map(|backlog| backlog.lane.tenant).collect::<Vec<_>>())
        };
        let (waiting, tenants) = selected(outbox_backlog(store, Counting::Exact).await?);
        let (unpublished, _) = selected(store.backlog(UNPUBLISHED_MESSAGE).await?);
        let oldest = store.outbox(&OutboxQuery::new(tenants.clone(), 1)).await?.pop();
        let mut has_relay = common.is_some() || !tenants.is_empty();
        for tenant in &tenants {
            has_relay &= if tenant.is_none() {
                common.is_some()
            } else {
                let lease = store.item(&lease_kind(tenant), "").await?;
                lease.is_some_and(|lease| Lease::is_held(&lease, store.timestamp()))
            };
        }
        let mut status =
            Self::new(waiting, oldest.as_ref().map(|it| &it.message), has_relay, unpublished);
        if waiting > 0 {
            status.oldest_at =
                status.oldest_at.into_iter().chain(oldest_unmerged(store, &tenants).await?).min();
        }
        Ok(status)
    }

    fn new(
        waiting: u64,
        oldest: Option<&OutboxMessage>,
        has_relay: bool,
        unpublished: u64,
    ) -> Self {
        let envelope = oldest.and_then(|oldest| oldest.envelope().ok());
        let oldest_at = envelope.and_then(|envelope| Self::created_at(&envelope.message));
        Self { waiting, oldest_id: oldest.map(|it| it.id), oldest_at, has_relay, unpublished }
    }
}
