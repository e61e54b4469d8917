//! Keeps the keys of subjects in memory for a minute.

use std::sync::Arc;

use moka::{policy::EvictionPolicy, sync::Cache};
use postrider_core::Env;
use tokio::time::Instant;

use super::{
    cipher::{Cipher, KeyBytes},
    record::SubjectKey,
    value::{KeyId, SubjectHash},
};
use crate::background::key_scope::{ERASURE_DELAY, Moment};

/// An entry has about 1.3 KB.
pub(super) const MAX_CACHED: u64 = 10_000;

pub(super) struct OpenKey {
    pub(super) id: KeyId,
    pub(super) cipher: Cipher,
    pub(super) hash_key: KeyBytes,
}

/// What the store has for a subject.
#[derive(Clone)]
pub(super) enum Found {
    Key(Arc<OpenKey>),
    Erased,
}

impl Found {
    pub(super) fn key(key: &SubjectKey) -> Self {
        let hash_key = blake3::derive_key("postrider 1 unique values", &key.bytes[..]).into();
        Self::Key(Arc::new(OpenKey { id: key.id, cipher: Cipher::new(&key.bytes), hash_key }))
    }
}

/// The time before the store was asked.
#[derive(Clone, Copy)]
pub(super) struct Asked {
    instant: Instant,
    moment: Moment,
}

impl Asked {
    pub(super) fn now() -> Self {
        Self { instant: Env::system().now(), moment: Moment::now() }
    }

    fn is_recent(self) -> bool {
        Env::system().now() < self.instant + ERASURE_DELAY
    }
}

#[derive(Clone)]
struct Entry {
    /// `None` while an erasure may be committed at any time.
    found: Option<Found>,
    asked: Asked,
}

pub(super) struct KeyCache(Cache<SubjectHash, Entry>);

impl KeyCache {
    pub(super) fn new() -> Self {
        // The default policy would not admit the mark of an erasure, or a new key, to a full cache.
        let cache =
            Cache::builder().eviction_policy(EvictionPolicy::lru()).max_capacity(MAX_CACHED);
        // This expiry only frees memory, because it does not follow virtual time.
        Self(cache.time_to_live(ERASURE_DELAY).build())
    }

    /// Returns no key that was asked for before `since`.
    pub(super) fn get(&self, subject: &SubjectHash, since: Option<Moment>) -> Option<Found> {
        let Entry { found, asked } = self.0.get(subject).filter(|entry| entry.asked.is_recent())?;
        found.filter(|found| matches!(found, Found::Erased) || Some(asked.moment) > since)
    }

    /// Stores what is committed, and returns what is in force. A reading that began before an erasure does not replace its mark.
    pub(super) fn remember(&self, subject: &SubjectHash, found: Found, asked: Asked) -> Found {
        let is_replaced = |old: &Entry| {
            let is_doubted = old.found.is_none() && old.asked.is_recent();
            old.asked.moment < asked.moment && (!is_doubted || matches!(found, Found::Erased))
        };
        let new = || Entry { found: Some(found.clone()), asked };
        let entry = self.0.entry(*subject).or_insert_with_if(new, is_replaced);
        entry.into_value().found.unwrap_or(found)
    }

    /// Keeps no key of this subject for a minute.
    pub(super) fn doubt(&self, subject: &SubjectHash) {
        self.0.insert(*subject, Entry { found: None, asked: Asked::now() });
    }

    /// Frees the expired keys, and returns the number of the others. An idle cache does not do that.
    pub(super) fn sweep(&self) -> u64 {
        self.0.run_pending_tasks();
        self.0.entry_count()
    }
}
