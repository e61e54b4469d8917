use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound,
};

use bytes::Bytes;

use crate::store::{OutboxMessage, OutboxQuery, QueuedMessage, Tenant};

#[derive(Default)]
pub(super) struct Outbox {
    by_id: BTreeMap<u64, (OutboxMessage, Tenant)>,
    by_key: HashMap<String, BTreeSet<u64>>,
    last_id: u64,
}

impl Outbox {
    pub(super) fn push(&mut self, tenant: Tenant, key: String, data: Bytes) {
        self.last_id += 1;
        let id = self.last_id;
        self.by_key.entry(key.clone()).or_default().insert(id);
        self.by_id.insert(id, (OutboxMessage { id, key, data }, tenant));
    }

    pub(super) fn remove(&mut self, id: u64) {
        let Some((message, _)) = self.by_id.remove(&id) else { return };
        let Some(ids) = self.by_key.get_mut(&message.key) else { return };
        ids.remove(&id);
        if ids.is_empty() {
            self.by_key.remove(&message.key);
        }
    }

    pub(super) fn select(&self, query: &OutboxQuery) -> Vec<QueuedMessage> {
        let after = (Bound::Excluded(query.after), Bound::Unbounded);
        let messages: Box<dyn Iterator<Item = &(OutboxMessage, Tenant)>> = match &query.key {
            Some(key) => {
                let ids = self.by_key.get(key).into_iter().flat_map(|ids| ids.range(after));
                Box::new(ids.map(|id| &self.by_id[id]))
            }
            None => Box::new(self.by_id.range(after).map(|(_, message)| message)),
        };
        let mut fits = crate::store::within_bytes(query.max_bytes);
        messages
            .filter(|(it, tenant)| query.selects(tenant, &it.key))
            .take(query.max)
            .take_while(|(it, _)| fits(it.data.len()))
            .map(|(it, tenant)| {
                QueuedMessage::new(it.clone(), tenant.clone(), self.previous(it, tenant))
            })
            .collect()
    }

    fn previous(&self, message: &OutboxMessage, tenant: &Tenant) -> Option<u64> {
        let mut earlier = self.by_key.get(&message.key)?.range(..message.id).copied();
        earlier.rfind(|id| {
            let (_, other) = &self.by_id[id];
            other == tenant || other.is_none() || tenant.is_none()
        })
    }

    /// Returns the tenant of each message.
    pub(super) fn tenants(&self) -> impl Iterator<Item = &Tenant> {
        self.by_id.values().map(|(_, tenant)| tenant)
    }

    /// Returns the number of moved messages.
    pub(super) fn reassign(&mut self, from: &Tenant, to: &Tenant) -> u64 {
        let mut moved = 0;
        for (_, tenant) in self.by_id.values_mut().filter(|(_, tenant)| tenant == from) {
            *tenant = to.clone();
            moved += 1;
        }
        moved
    }
}
