//! What the failed runs of a handler have done, and where that is kept for the next run.
//!
//! A task or event carries it in a header. The sender of a request repeats it without that header, so the server keeps it.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use postrider_core::{Env, Result, sync::lock};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    codec::Own,
    message::derived_id,
    store::{Changes, ItemChange, Store, Tenant, kinds::IDEMPOTENCY_KEY},
};

const MAX_IN_MEMORY: usize = 1_000;

/// It is stored as a list, so the order of its fields must stay.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Identifies the message and its queue, because routers and programs pass headers on.
    pub(super) owner: u64,
    /// Makes the IDs and keys of sends differ from those of other work.
    pub(super) seed: (u64, u64),
    /// The time in those IDs, in milliseconds since 1970.
    pub(super) time: u64,
    /// The marks of the confirmed sends.
    pub(super) sent: Vec<u64>,
    /// The marks of the handlers of an event that have succeeded.
    pub(super) handled: Vec<u64>,
}

impl Progress {
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        rmp_serde::from_slice(&BASE64.decode(text).ok()?).ok().map(|Own(progress)| progress)
    }

    pub(super) fn to_text(&self) -> Option<String> {
        Some(BASE64.encode(rmp_serde::to_vec(self).ok()?))
    }
}

/// Keeps the progress of the failed requests of a server, by their idempotency keys.
#[derive(Debug)]
pub(crate) struct FailedRequests {
    store: Option<Arc<dyn Store>>,
    in_memory: Mutex<VecDeque<(Uuid, String, Instant)>>,
    tenant: Tenant,
    env: Env,
    /// That of the keys. A request that comes later is new work.
    retention: Duration,
    /// Whether each repeat of a request has the time of the first one.
    has_fixed_time: bool,
}

impl FailedRequests {
    pub(crate) fn new(
        store: Option<Arc<dyn Store>>,
        tenant: Tenant,
        env: Env,
        retention: Duration,
    ) -> Self {
        Self { store, in_memory: Mutex::default(), tenant, env, retention, has_fixed_time: false }
    }

    pub(crate) const fn with_fixed_time(mut self) -> Self {
        self.has_fixed_time = true;
        self
    }

    /// Whether a repeat after a crash can have another time, unless the first run has stored its own.
    pub(super) const fn needs_first_time(&self) -> bool {
        self.store.is_some() && !self.has_fixed_time
    }

    fn item_key(&self, key: Uuid) -> String {
        let parts = [self.tenant.as_str().as_bytes(), key.as_bytes()];
        format!("progress/{}", derived_id(parts).simple())
    }

    pub(super) async fn read(&self, key: Uuid) -> Result<Option<Progress>> {
        let Some(store) = &self.store else {
            let (all, now) = (lock(&self.in_memory), self.env.now());
            let found = all.iter().rev().find(|(it, _, end)| *it == key && now < *end);
            return Ok(found.and_then(|(_, text, _)| Progress::parse(text.as_bytes())));
        };
        let item = store.item(IDEMPOTENCY_KEY, &self.item_key(key)).await?;
        Ok(item.and_then(|item| Progress::parse(&item.data)))
    }

    pub(crate) async fn write(&self, key: Uuid, progress: String) -> Result<()> {
        let Some(store) = &self.store else {
            let mut all = lock(&self.in_memory);
            all.push_back((key, progress, self.env.deadline(self.retention)));
            if all.len() > MAX_IN_MEMORY {
                all.pop_front();
            }
            return Ok(());
        };
        let item = ItemChange::put(IDEMPOTENCY_KEY, self.item_key(key), progress.into_bytes());
        let end = store.env().timestamp_after(self.retention);
        store.commit(Changes::new().item(item.due_at(end))).await
    }
}
