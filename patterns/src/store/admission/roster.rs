//! The stored list of the tenants that may use a store, each with its broker.

use std::{collections::BTreeMap, sync::Arc};

use postrider_core::Result;

use super::binding::Binding;
use crate::store::{
    Changes, Counting, Expected, ItemChange, ItemQuery, Store, Tenant, Tenants, decode, encode,
    kinds::{MEMBER, ROSTER},
};

/// One item holds it, so that only one of two new tenants becomes the first.
#[derive(Debug)]
pub(in crate::store) struct Roster {
    /// A tenant has no broker until one of its programs has reached it.
    pub(in crate::store) tenants: BTreeMap<Tenant, Option<Binding>>,
    version: Option<u64>,
    /// The keys of the obsolete items that its first version replaces.
    members: Vec<String>,
}

impl Roster {
    /// A store without the item lists each tenant that has left a trace in it.
    pub(in crate::store) async fn read(store: &Arc<dyn Store>) -> Result<Self> {
        if let Some(stored) = Self::stored(&**store).await? {
            return Ok(stored);
        }
        let members = store.items(&ItemQuery::new(MEMBER, usize::MAX)).await?;
        let members: Vec<_> = members.into_iter().map(|item| item.key).collect();
        let with_work = Tenants::new(store).list_with(Counting::UpToMany).await?;
        let traces = members.iter().map(|key| Tenant::split_item_key(key).0);
        let traces = traces.chain(with_work.into_iter().map(|info| info.tenant));
        let tenants = traces.filter(|it| !it.is_none()).map(|it| (it, None)).collect();
        Ok(Self { tenants, version: None, members })
    }

    pub(in crate::store) async fn stored(store: &dyn Store) -> Result<Option<Self>> {
        let Some(item) = store.item(ROSTER, "").await? else { return Ok(None) };
        Ok(Some(Self {
            tenants: decode(&item.data)?,
            version: Some(item.version),
            members: Vec::new(),
        }))
    }

    pub(super) fn binding(&self, tenant: &Tenant) -> Option<&Binding> {
        self.tenants.get(tenant)?.as_ref()
    }

    pub(super) const fn is_stored(&self) -> bool {
        self.version.is_some()
    }

    /// Fails with `Conflict` if another process has changed it since it was read.
    pub(in crate::store) async fn save(&self, store: &dyn Store) -> Result<()> {
        let expected = self.version.map_or(Expected::Absent, Expected::Version);
        let roster = ItemChange::put(ROSTER, "", encode(&self.tenants)?).expect(expected);
        let obsolete = self.members.iter().map(|key| ItemChange::delete(MEMBER, key));
        store.commit(obsolete.fold(Changes::new().item(roster), Changes::item)).await
    }

    /// Returns the names for a message, such as `'/' and 'billing'`.
    pub(super) fn names<'a>(tenants: impl Iterator<Item = &'a Tenant>) -> String {
        tenants.map(|it| format!("'{it}'")).collect::<Vec<_>>().join(" and ")
    }
}
