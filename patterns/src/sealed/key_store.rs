//! Counts, erases and rewraps the keys of subjects.

use std::{collections::BTreeMap, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};

use super::{
    record::{Record, Wrapped, item_key},
    root_keys::Keys,
    value::{SubjectHash, hash_of},
};
use crate::{
    background::repeat_on_conflict,
    store::{
        Changes, Expected, Item, ItemChange, ItemQuery, Reservation, Store, kinds::SUBJECT_KEY,
    },
};

const PAGE: usize = 500;

/// The keys of the subjects in a store, for operators. Erasing needs no root keys.
///
/// All programs and tenants of a store share its subjects. Each method is cancellation safe, can be repeated, and has the errors
/// of the store.
#[derive(Debug, Clone)]
pub struct KeyStore {
    pub(super) store: Arc<dyn Store>,
}

/// What a store has for one subject.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyState {
    /// Nothing was sealed for it in this store.
    Unknown,
    /// It has a key, which the root key with this ID wraps.
    Wrapped(String),
    /// Its key was erased at this time.
    Erased(DateTime<Utc>),
    /// It was erased at this time, but had no key. Its values may have their key in another store.
    Marked(DateTime<Utc>),
}

/// The numbers of subjects in a store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyCounts {
    /// Those with a key, by the ID of its root key. The secret of [unique values](crate::event_sourcing::Unique) counts as one.
    pub by_root_key: BTreeMap<String, u64>,
    /// Those that were erased.
    pub erased: u64,
    /// Those whose record is damaged, or of a newer release.
    pub unreadable: u64,
    /// Those that none of the given root keys opens, by the ID of the root key that they need.
    pub unopened: BTreeMap<String, u64>,
}

#[allow(clippy::missing_errors_doc, reason = "the type describes them")]
impl KeyStore {
    /// Uses the keys in `store`.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store) }
    }

    /// Returns what the store has for `subject`.
    pub async fn state(&self, subject: &str) -> Result<KeyState> {
        let item = self.item(&checked_hash(subject)?).await?;
        item.map_or(Ok(KeyState::Unknown), |item| state_of(&item))
    }

    /// Returns whether the store has neither keys nor marks, as one that no program uses for its subjects.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.store.items(&ItemQuery::new(SUBJECT_KEY, 1)).await?.is_empty())
    }

    /// Counts the subjects, and tries to open their keys with `keys`. It reads all their records.
    pub async fn count(&self, keys: Option<&Keys>) -> Result<KeyCounts> {
        let roots = match keys {
            Some(keys) => Some(keys.current().await?),
            None => None,
        };
        let mut counts = KeyCounts::default();
        let mut after = String::new();
        loop {
            let page = self.page(&after, PAGE).await?;
            for item in &page {
                match Record::of(item) {
                    Ok(Record::Wrapped(key)) => {
                        let opens = |roots| key.open_with_any(&item.key, roots).is_some();
                        if !roots.as_deref().is_none_or(opens) {
                            *counts.unopened.entry(key.root.clone()).or_default() += 1;
                        }
                        *counts.by_root_key.entry(key.root).or_default() += 1;
                    }
                    Ok(Record::Erased { .. }) => counts.erased += 1,
                    Err(_) => counts.unreadable += 1,
                }
            }
            let Some(last) = page.last() else { return Ok(counts) };
            after.clone_from(&last.key);
        }
    }

    /// Replaces the keys of `subjects` with lasting marks. An unknown subject gets a mark too, so that nothing can be sealed
    /// for it. Instances may use a cached key for another minute.
    pub async fn erase(&self, subjects: &[impl AsRef<str> + Sync]) -> Result<()> {
        let hashes = subjects.iter().map(|it| checked_hash(it.as_ref()));
        let mut hashes = hashes.collect::<Result<Vec<_>>>()?;
        hashes.sort_unstable();
        hashes.dedup();
        for page in hashes.chunks(PAGE) {
            repeat_on_conflict(|| async {
                let mut changes = Changes::new();
                for hash in page {
                    let item = self.item(hash).await?;
                    changes = changes
                        .and(self.erasure(hash, item.as_ref().map(|item| &*item.data)).await?);
                }
                self.commit_without_traces(changes).await
            })
            .await?;
        }
        Ok(())
    }

    /// Wraps all keys with the first of `keys`, while services run. Returns how many it has changed, and how many it has left
    /// because none of `keys` opens them.
    ///
    /// An instance that still has another first key wraps new subjects with that, so [count](Self::count) afterwards.
    pub async fn rewrap(&self, keys: &Keys) -> Result<(u64, u64)> {
        let roots = keys.current().await?;
        let first = roots.first();
        let mut changed = 0;
        let mut left = 0;
        let mut after = String::new();
        loop {
            let page = self.page(&after, PAGE).await?;
            let Some(last) = page.last() else { return Ok((changed, left)) };
            let mut puts: Vec<ItemChange> = Vec::new();
            let mut unopened = 0;
            for item in &page {
                let key = match Record::of(item) {
                    Ok(Record::Erased { .. }) => continue,
                    Ok(Record::Wrapped(old))
                        if old.root == first.id && old.open(&item.key, first).is_some() =>
                    {
                        continue;
                    }
                    Ok(Record::Wrapped(old)) => old.open_with_any(&item.key, &roots),
                    Err(_) => None,
                };
                match key {
                    // The version keeps it from bringing back a key that was erased meanwhile.
                    Some(key) => puts.push(
                        Record::Wrapped(Wrapped::new(&key, &item.key, first)?)
                            .put(&item.key, Expected::Version(item.version)),
                    ),
                    None => unopened += 1,
                }
            }
            let count = puts.len() as u64;
            if count > 0 {
                match self.store.commit(puts.into_iter().fold(Changes::new(), Changes::item)).await
                {
                    Err(error) if error.kind() == ErrorKind::Conflict => continue,
                    committed => committed?,
                }
            }
            changed += count;
            left += unopened;
            after.clone_from(&last.key);
        }
    }

    pub(super) async fn item(&self, subject: &SubjectHash) -> Result<Option<Item>> {
        self.store.item(SUBJECT_KEY, &item_key(subject)).await
    }

    /// Returns the changes that erase a subject whose item has this data, and free its unique values. The first erasure keeps its time.
    pub(super) async fn erasure(
        &self,
        subject: &SubjectHash,
        data: Option<&[u8]>,
    ) -> Result<Changes> {
        let key = item_key(subject);
        if matches!(data.map(|data| Record::decode(&key, data)), Some(Ok(Record::Erased { .. }))) {
            return Ok(Changes::new());
        }
        let mark = Record::Erased { erased_at: self.store.timestamp(), had_key: data.is_some() };
        Ok(Reservation::release_subject(&*self.store, &key)
            .await?
            .item(mark.put(&key, Expected::Any)))
    }

    pub(super) async fn page(&self, after: &str, max: usize) -> Result<Vec<Item>> {
        self.store.items(&ItemQuery::new(SUBJECT_KEY, max).with_after(after)).await
    }

    /// SQLite overwrites free pages and empties its log in a commit that erases a stream, even an absent one.
    async fn commit_without_traces(&self, changes: Changes) -> Result<()> {
        self.store.commit(changes.erase_stream(SUBJECT_KEY)).await
    }
}

fn state_of(item: &Item) -> Result<KeyState> {
    Ok(match Record::of(item)? {
        Record::Wrapped(key) => KeyState::Wrapped(key.root),
        Record::Erased { erased_at, had_key: true } => KeyState::Erased(erased_at),
        Record::Erased { erased_at, had_key: false } => KeyState::Marked(erased_at),
    })
}

/// An empty subject is usually a missing ID, which would give many people one key.
pub(super) fn checked_hash(subject: &str) -> Result<SubjectHash> {
    if subject.is_empty() {
        return Err(Error::new(ErrorKind::Invalid, "find subject", "the subject is empty"));
    }
    Ok(hash_of(subject))
}
