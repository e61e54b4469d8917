//! The stored form of a unique value. Erasures of entities and of subjects find it through its index keys.

use postrider_core::Result;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Changes, EventQuery, Expected, IndexKey, IndexKeys, Item, ItemChange, ItemSearch, Store,
    decode, encode,
    kinds::{UNIQUE_GUARD, UNIQUE_VALUE},
};

const BY_STREAM: usize = 0;
const BY_SUBJECT: usize = 1;

/// An entity holds a value. Its item has a hash of that as its key.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reservation {
    #[serde(skip)]
    pub(crate) key: String,
    pub(crate) name: String,
    pub(crate) stream: String,
    /// The ID of the entity.
    pub(crate) holder: String,
    /// The version and the ID of an event of the entity. Without that event, the entity was erased.
    pub(crate) event: (u64, Uuid),
    /// For a sealed value: the key of the item of its subject.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<String>,
    /// The key of its guard. The version of its own item would be the same for the next holder.
    pub(crate) guard: Uuid,
}

impl Reservation {
    fn of(item: Item) -> Result<Self> {
        Ok(Self { key: item.key, ..decode(&item.data)? })
    }

    pub(crate) async fn read(store: &dyn Store, key: &str) -> Result<Option<Self>> {
        store.item(UNIQUE_VALUE, key).await?.map(Self::of).transpose()
    }

    async fn search(store: &dyn Store, index: usize, name: &str) -> Result<Vec<Self>> {
        let search =
            ItemSearch::new(UNIQUE_VALUE, index, &IndexKey::new().name(name).0, usize::MAX);
        store.search(&search).await?.into_iter().map(|found| Self::of(found.item)).collect()
    }

    pub(crate) async fn of_stream(store: &dyn Store, stream: &str) -> Result<Vec<Self>> {
        let mut found = Self::search(store, BY_STREAM, stream).await?;
        found.retain(|it| it.stream == stream);
        Ok(found)
    }

    pub(crate) async fn is_entity_erased(&self, store: &dyn Store) -> Result<bool> {
        let (version, id) = self.event;
        let query = EventQuery::stream(&*self.stream, 1).with_after(version.saturating_sub(1));
        Ok(store.events(&query).await?.first().is_none_or(|event| event.id != id))
    }

    /// Returns the changes that store it in place of `former`, which has the same value.
    pub(crate) fn put(&self, former: Option<&Self>) -> Result<Changes> {
        let by_name = |name| IndexKey::new().name(name);
        let mut keys = IndexKeys::default().with(BY_STREAM, by_name(&self.stream));
        if let Some(subject) = &self.subject {
            keys = keys.with(BY_SUBJECT, by_name(subject));
        }
        let expected = former.map_or(Expected::Absent, |_| Expected::Any);
        let put = ItemChange::put(UNIQUE_VALUE, &*self.key, encode(self)?).indexed_by(keys);
        let mut changes =
            Changes::new().item(ItemChange::put(UNIQUE_GUARD, self.guard.to_string(), ""));
        changes.items.extend(former.map(Self::guard_deletion));
        changes
            .items
            .extend(self.subject.iter().map(|subject| ItemChange::put(UNIQUE_GUARD, subject, "")));
        Ok(changes.item(put.expect(expected)))
    }

    fn guard_deletion(&self) -> ItemChange {
        ItemChange::delete(UNIQUE_GUARD, self.guard.to_string()).expect(Expected::Version(1))
    }

    /// The commit conflicts if the value has been freed or taken over since it was read.
    pub(crate) fn release(&self) -> Changes {
        Changes::new()
            .item(self.guard_deletion())
            .item(ItemChange::delete(UNIQUE_VALUE, &*self.key))
    }

    /// Returns the changes that free all values of a subject. The commit conflicts if it has reserved another one meanwhile.
    #[cfg(feature = "sealed")]
    pub(crate) async fn release_subject(store: &dyn Store, subject: &str) -> Result<Changes> {
        let deletion = ItemChange::delete(UNIQUE_GUARD, subject);
        let Some(count) = store.item(UNIQUE_GUARD, subject).await? else {
            return Ok(Changes::new().item(deletion.expect(Expected::Absent)));
        };
        let found = Self::search(store, BY_SUBJECT, subject).await?;
        let own = found.iter().filter(|it| it.subject.as_deref() == Some(subject));
        let changes = Changes::new().item(deletion.expect(Expected::Version(count.version)));
        Ok(own.map(Self::release).fold(changes, Changes::and))
    }
}
