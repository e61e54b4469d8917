//! Unseals values, and finds or creates the keys of their subjects.

use std::{
    fmt::{self, Display},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Escaped, Result};
use serde::de::DeserializeOwned;
use tokio::time::sleep;
use zeroize::Zeroizing;

use super::{
    cache::{Asked, Found, KeyCache},
    cipher::random,
    key_store::KeyStore,
    record::{Record, SubjectKey, Wrapped, item_key},
    root_keys::Keys,
    subject::Subject,
    survey::Survey,
    value::{self, Header, Sealed, SubjectHash},
};
use crate::{
    background::{
        key_scope::{KeyScope, Moment},
        turn::allow_effect,
    },
    store::{Changes, Expected, Store},
};

/// How long the commit of a new key waits before it asks the store for an obstacle.
const LOCK_PATIENCE: Duration = Duration::from_secs(3);

/// Seals and unseals values. Clones are cheap, and share a cache of up to 10,000 keys, each for a minute.
///
/// The handler of a [`Projection`](crate::Projection) uses no key that was cached before its events were found, and the load of a
/// [`QueryCache`](crate::QueryCache) none that was cached before it began. In a saga function, use a keyring only within a local
/// step.
#[derive(Clone)]
pub struct Keyring(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) roots: Keys,
    pub(super) keys: KeyStore,
    /// Whether the subjects are in another store than that of the client.
    pub(super) has_own_store: bool,
    pub(super) cache: KeyCache,
    has_surveyed: AtomicBool,
}

impl Keyring {
    /// Keeps the keys of the subjects in `store`, unless `keys` [names another](Keys::in_store).
    #[must_use]
    pub fn new(keys: &Keys, store: &Arc<dyn Store>) -> Self {
        let subjects = keys.store.as_ref().unwrap_or(store);
        Self::of(keys, subjects, !crate::store::is_same(subjects, store))
    }

    /// For the client, which may have no store of its own.
    #[doc(hidden)]
    #[must_use]
    pub fn with_any_store(keys: &Keys, store: Option<&Arc<dyn Store>>) -> Option<Self> {
        match store {
            Some(store) => Some(Self::new(keys, store)),
            None => Some(Self::of(keys, keys.store.as_ref()?, true)),
        }
    }

    fn of(keys: &Keys, subjects: &Arc<dyn Store>, has_own_store: bool) -> Self {
        Self(Arc::new(Shared {
            roots: keys.clone(),
            keys: KeyStore::new(subjects),
            has_own_store,
            cache: KeyCache::new(),
            has_surveyed: AtomicBool::new(false),
        }))
    }

    /// Returns the subject with this ID, such as `customer/7`. Its text is compared exactly.
    ///
    /// Sealed values contain a hash of the ID. Use no email address or name, because such a hash can be guessed.
    pub fn subject(&self, id: impl Display) -> Subject {
        Subject::of(Some(self.clone()), id)
    }

    /// Decrypts a value. Returns `None` if its subject was erased. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - An [outage](crate::HandlerError::is_outage) if the store fails or a root key is missing. Work waits for its end.
    /// - [`ErrorKind::Unavailable`], as an ordinary failure, if the store has neither this key nor a mark of its erasure.
    /// - [`ErrorKind::Invalid`] if the bytes have changed or hold another type, and in a saga function outside of its steps.
    pub async fn unseal<T: DeserializeOwned>(&self, sealed: &Sealed<T>) -> Result<Option<T>> {
        Self::unseal_with(Some(self), sealed).await
    }

    /// For the client, which may have no keys.
    #[doc(hidden)]
    pub async fn unseal_with<T: DeserializeOwned>(
        keyring: Option<&Self>,
        sealed: &Sealed<T>,
    ) -> Result<Option<T>> {
        allow_effect("unseal")?;
        if sealed.is_plain() {
            return value::decode(&sealed.bytes).map(Some);
        }
        let current = KeyScope::current();
        let scopes = || current.iter().chain(&sealed.scope);
        let since = scopes().map(KeyScope::began).max();
        let keyring = keyring.ok_or_else(|| no_keys("unseal"))?;
        let Some(json) = keyring.decrypt(&sealed.bytes, since).await? else { return Ok(None) };
        scopes().for_each(KeyScope::set_unsealed);
        value::decode(&json).map(Some)
    }

    /// The store of the subjects.
    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.0.keys.store
    }

    /// Describes a source of root keys that fails, or a key that work has needed in vain.
    pub(crate) async fn problem(&self) -> Option<String> {
        self.0.cache.sweep();
        self.0.roots.problem().await
    }

    /// Uses no key that was cached before `since`.
    pub(super) async fn decrypt(
        &self,
        bytes: &[u8],
        since: Option<Moment>,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let damaged = || {
            Error::new(
                ErrorKind::Invalid,
                "unseal",
                "the sealed value is damaged, or of a newer release",
            )
            .with_outage_mark(false)
        };
        let (header, encrypted) = Header::split(bytes).ok_or_else(damaged)?;
        let fits = |found: &Found| !matches!(found, Found::Key(key) if key.id != header.key);
        let found = match self.0.cache.get(&header.subject, since).filter(fits) {
            Some(found) => Some(found),
            None => Box::pin(self.load(&header.subject)).await?.filter(fits),
        };
        let Found::Key(key) = found.ok_or_else(|| unknown_key(&header.subject))? else {
            return Ok(None);
        };
        key.cipher.decrypt(&header.to_bytes(), encrypted).map(Some).ok_or_else(damaged)
    }

    pub(super) async fn load(&self, subject: &SubjectHash) -> Result<Option<Found>> {
        let asked = Asked::now();
        let Some(item) = self.0.keys.item(subject).await? else { return Ok(None) };
        Ok(Some(self.0.cache.remember(subject, self.open(subject, &item.data).await?, asked)))
    }

    /// Unwraps the data of a subject's item.
    pub(super) async fn open(&self, subject: &SubjectHash, data: &[u8]) -> Result<Found> {
        let item_key = item_key(subject);
        let Record::Wrapped(wrapped) = Record::decode(&item_key, data)? else {
            return Ok(Found::Erased);
        };
        let key = self.0.roots.open(&wrapped.root, |root| wrapped.open(&item_key, root)).await?;
        Ok(Found::key(&key))
    }

    pub(super) async fn find_or_create(&self, subject: &SubjectHash) -> Result<Found> {
        match self.0.cache.get(subject, None) {
            Some(found) => Ok(found),
            None => Box::pin(self.load_or_create(subject)).await,
        }
    }

    async fn load_or_create(&self, subject: &SubjectHash) -> Result<Found> {
        loop {
            if let Some(found) = self.load(subject).await? {
                return Ok(found);
            }
            let (key, changes) = self.new_key(subject, Duration::MAX).await?;
            let asked = Asked::now();
            let committed = tokio::select! {
                biased;
                committed = self.store().commit(changes) => committed,
                error = self.obstacle() => Err(error),
            };
            match committed {
                Ok(()) => return Ok(self.0.cache.remember(subject, key, asked)),
                // Another call has created or erased it.
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns a new key, and the changes that store it unless the subject has an item. `patience` limits the wait for newer
    /// root keys.
    pub(super) async fn new_key(
        &self,
        subject: &SubjectHash,
        patience: Duration,
    ) -> Result<(Found, Changes)> {
        let (roots, is_recent) = self.0.roots.current_within(patience).await?;
        let root = if is_recent { roots.first() } else { self.0.keys.in_use(&roots).await? };
        // A client without a service has no health in which wrong root keys would show.
        if !self.0.has_surveyed.swap(true, Relaxed)
            && let Ok(Some(cause)) = Survey::default().advance(self).await
        {
            tracing::warn!(cause = %Escaped(cause), "other instances may not be able to read what this one seals");
        }
        let key = SubjectKey { id: random()?, bytes: Zeroizing::new(random()?) };
        let item_key = item_key(subject);
        let record = Record::Wrapped(Wrapped::new(&key, &item_key, root)?);
        Ok((Found::key(&key), Changes::new().item(record.put(&item_key, Expected::Absent))))
    }

    /// The commit may be waiting for the caller's own transaction.
    async fn obstacle(&self) -> Error {
        loop {
            sleep(LOCK_PATIENCE).await;
            if let Some(cause) = self.store().obstacle() {
                let why = format!(
                    "cannot store the key of a new subject: {cause}. If that is your own transaction, seal with \
                     `in_transaction`, or before it begins"
                );
                return Error::new(ErrorKind::Unavailable, "seal", why);
            }
        }
    }
}

/// An outage, because a deploy that lacks its keys must not dead-letter or undo work.
pub(super) fn no_keys(operation: &'static str) -> Error {
    let why = "the client has no root keys, or no store for the subjects; call `with_keys` before you build its service";
    Error::new(ErrorKind::Unavailable, operation, why).with_outage_mark(true)
}

/// No outage, because the key may be lost for good.
fn unknown_key(subject: &SubjectHash) -> Error {
    let why = "the store lacks the key of this value, and has no mark of its erasure. Was it sealed with another store, in a \
               transaction that is not committed, or after the backup of this store? See `Keys::in_store`";
    Error::new(ErrorKind::Unavailable, "unseal", why)
        .with_context("subject_hash", item_key(subject))
        .with_outage_mark(false)
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").finish_non_exhaustive()
    }
}
