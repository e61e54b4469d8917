//! The item of an idempotency key. It has a state for each tenant that has used the key, which is usually one.

use std::{mem, ops::Not, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Env, Message};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Claim, KeyState, StoredReply, erasure::index_keys, key_state::KeyResult};
use crate::{
    codec::Own,
    error::HandlerError,
    store::{
        Changes, Expected, Item, ItemChange, Tenant, Tenants, decode, encode,
        kinds::IDEMPOTENCY_KEY,
    },
};

/// The default time after the last change until a key is deleted, and the minimum while it is claimed.
pub(super) const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A century, so that each database can represent the time of the deletion.
pub(super) const MAX_RETENTION: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// A stored record can have only the first three fields, which are then the [`KeyState`] of all tenants.
#[derive(Serialize, Deserialize)]
struct Record {
    owner: Uuid,
    leased_until: Option<Duration>,
    result: Option<(KeyResult, Duration)>,
    #[serde(default)]
    tenant: Tenant,
    #[serde(default)]
    expires: Option<Duration>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    others: Vec<Entry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leased_at: Option<Duration>,
    #[serde(default, skip_serializing_if = "Not::not")]
    is_atomic: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    /// A state without a tenant counts for all that have none of their own.
    tenant: Tenant,
    state: KeyState,
    /// The time since the Unix epoch. Without it, the state counts until its item is deleted.
    expires: Option<Duration>,
}

/// A key as it was read from the store, for one tenant.
#[derive(Debug)]
pub(crate) struct StoredKey {
    env: Env,
    key: String,
    tenant: Tenant,
    retention: Duration,
    entries: Vec<Entry>,
    /// The index of the entry that counts for the tenant.
    own: Option<usize>,
    expected: Expected,
    due: Option<DateTime<Utc>>,
}

impl StoredKey {
    pub(super) fn absent(env: Env, key: String, tenant: Tenant, retention: Duration) -> Self {
        let (entries, expected) = (Vec::new(), Expected::Absent);
        Self { env, key, tenant, retention, entries, own: None, expected, due: None }
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    /// Takes the contents of the item. `tenants` is only asked if other tenants alone have used the key.
    pub(super) async fn load(&mut self, item: Item, tenants: &Tenants) -> Result<(), HandlerError> {
        let Own(Record {
            owner,
            leased_until,
            leased_at,
            result,
            tenant,
            expires,
            others,
            is_atomic,
        }) = rmp_serde::from_slice(&item.data)?;
        self.entries = others;
        let state = KeyState { owner, leased_until, leased_at, result, is_atomic };
        self.entries.insert(0, Entry { tenant, state, expires });
        let now = since_epoch(self.env.timestamp());
        // A stored key can expire before the end of a long lease.
        self.entries.retain(|entry| {
            entry.expires.is_none_or(|expires| now < expires) || entry.state.is_leased(now)
        });
        (self.expected, self.due) = (Expected::Version(item.version), item.due);
        self.own = self.find_own(tenants).await?;
        Ok(())
    }

    async fn find_own(&self, tenants: &Tenants) -> Result<Option<usize>, HandlerError> {
        let is_own = |entry: &Entry| entry.tenant == self.tenant || self.tenant.is_none();
        if let Some(own) = self.entries.iter().position(is_own) {
            return Ok(Some(own));
        }
        for (index, Entry { tenant, .. }) in self.entries.iter().enumerate() {
            if !tenant.is_none() && tenants.successor(tenant).await?.as_ref() == Some(&self.tenant)
            {
                return Ok(Some(index));
            }
        }
        Ok(self.entries.iter().position(|entry| entry.tenant.is_none()))
    }

    fn state(&self) -> Option<&KeyState> {
        self.own.map(|own| &self.entries[own].state)
    }

    /// Whether the item has changed since `earlier`, but not for this tenant.
    pub(crate) fn is_changed_by_others(&self, earlier: &Self) -> bool {
        self.expected != earlier.expected && self.state() == earlier.state()
    }

    /// Returns changes that complete a claimed key, or `None` if another handler has claimed it since. They conflict if
    /// another one claims it before they are committed.
    pub(crate) fn complete(
        &self,
        claim: &Claim,
        reply: Option<StoredReply>,
    ) -> Result<Option<Changes>, HandlerError> {
        let complete = |key: &mut _, now| KeyState::complete(key, claim, reply, now);
        self.change(complete).map(|((), changes)| changes)
    }

    /// Returns the output of `change`, and what to commit if it has changed the key.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut Option<KeyState>, Duration) -> T,
    ) -> Result<(T, Option<Changes>), HandlerError> {
        let now = since_epoch(self.env.timestamp());
        let mut after = self.state().cloned();
        let output = change(&mut after, now);
        if after.as_ref() == self.state() {
            return Ok((output, None));
        }
        let item = self.item(self.entries_with(after, now))?;
        Ok((output, Some(Changes::new().item(item.expect(self.expected)))))
    }

    /// Returns the entries with the new state of the tenant.
    fn entries_with(&self, state: Option<KeyState>, now: Duration) -> Vec<Entry> {
        let mut entries = self.entries.clone();
        let old = self.own.map(|own| entries.remove(own));
        let Some(state) = state else { return entries };
        let (index, mut tenant) = (self.own.unwrap_or(entries.len()), self.tenant.clone());
        match old {
            Some(old) if tenant.is_none() => tenant = old.tenant,
            // It may belong to another tenant.
            Some(old) if old.tenant.is_none() => {
                let expires = old.expires.or(self.due.map(since_epoch));
                entries.insert(index, Entry { expires, ..old });
            }
            _ => {}
        }
        let retention = state.leased_until.map_or(self.retention, |until| {
            until.saturating_sub(now).clamp(self.retention.max(RETENTION), MAX_RETENTION)
        });
        entries.insert(index, Entry { tenant, state, expires: Some(now + retention) });
        entries
    }

    fn item(&self, mut entries: Vec<Entry>) -> Result<ItemChange, HandlerError> {
        if entries.is_empty() {
            return Ok(ItemChange::delete(IDEMPOTENCY_KEY, &self.key));
        }
        let last = entries.iter().filter_map(|entry| entry.expires).max().unwrap_or_default();
        let due = DateTime::UNIX_EPOCH + TimeDelta::from_std(last)?;
        let entity = entries.iter().find_map(|entry| entry.state.entity());
        let Entry { tenant, state, expires } = entries.remove(0);
        let KeyState { owner, leased_until, leased_at, result, is_atomic } = state;
        let data = encode(&Record {
            owner,
            leased_until,
            leased_at,
            result,
            tenant,
            expires,
            others: entries,
            is_atomic,
        })?;
        Ok(ItemChange::put(IDEMPOTENCY_KEY, &self.key, data)
            .due_at(due)
            .indexed_by(index_keys(entity, Some(due))))
    }
}

/// Returns the change that blanks the replies for an entity in an item, and those replies.
pub(super) fn erasure(
    item: &Item,
    entity: Uuid,
) -> postrider_core::Result<(ItemChange, Vec<StoredReply>)> {
    let mut record: Record = decode(&item.data)?;
    let (mut left, mut erased) = (None, Vec::new());
    let others = record.others.iter_mut().map(|entry| &mut entry.state.result);
    for result in others.chain([&mut record.result]) {
        let Some((KeyResult::Completed(Some(reply)), _)) = result else { continue };
        if reply.entity() == Some(entity) {
            let blank = reply.blanked();
            erased.push(mem::replace(&mut **reply, blank));
        }
        left = left.or(reply.entity());
    }
    let put = ItemChange::put(IDEMPOTENCY_KEY, &item.key, encode(&record)?)
        .indexed_by(index_keys(left, item.due));
    Ok((ItemChange { due: item.due, ..put.expect(Expected::Version(item.version)) }, erased))
}

/// Returns a reply that can be read again.
///
/// Fails if no message can have its headers.
pub(super) fn storable(mut reply: StoredReply) -> Result<StoredReply, HandlerError> {
    let mut message = Message::new("");
    message.headers = reply.headers;
    message.check("store a reply")?;
    reply.headers = message.headers;
    Ok(reply)
}

pub(super) fn since_epoch(time: DateTime<Utc>) -> Duration {
    (time - DateTime::UNIX_EPOCH).to_std().unwrap_or_default()
}
