//! Hashes sealed values that must be unique, with a secret, so that no one can test a guess without a root key.
//!
//! The secret is the key of the subject with the empty ID, which nothing else accepts. So rotations and moves keep it.

use postrider_core::{Error, ErrorKind, Result};
use serde_json::Value;

use super::{
    cache::Found,
    keyring::{Keyring, no_keys},
    record::{Record, item_key},
    value::{self, Header, Sealed, hash_of},
};
use crate::store::{Changes, kinds::SUBJECT_KEY};

/// A sealed value, as a reservation needs it.
pub(crate) struct Opened {
    pub(crate) value: Value,
    /// The key of the item of its subject.
    pub(crate) subject: String,
    /// They make the commit conflict with an erasure of the subject.
    pub(crate) fence: Changes,
}

impl<T> Sealed<T> {
    pub(crate) fn untyped(&self) -> Sealed<Value> {
        Sealed::new(self.bytes.clone(), self.is_plain())
    }
}

impl Keyring {
    pub(crate) fn for_unique_values(keyring: Option<&Self>) -> Result<&Self> {
        keyring.ok_or_else(|| no_keys("reserve"))
    }

    pub(crate) async fn open_to_reserve(&self, sealed: &Sealed<Value>) -> Result<Opened> {
        let refused = |kind, why| Error::new(kind, "reserve", why).with_outage_mark(false);
        let erased = || refused(ErrorKind::NotFound, "the subject of the value was erased");
        if sealed.is_plain() {
            return Err(refused(
                ErrorKind::Invalid,
                "the value is not encrypted; call `seal_if_plain` first",
            ));
        }
        let json = self.decrypt(&sealed.bytes, None).await?.ok_or_else(erased)?;
        let (header, _) = Header::split(&sealed.bytes).ok_or_else(erased)?;
        // The cache can be a minute behind an erasure.
        let item = self.0.keys.item(&header.subject).await?.ok_or_else(erased)?;
        if matches!(Record::of(&item)?, Record::Erased { .. }) {
            return Err(erased());
        }
        let fence = match self.0.has_own_store {
            true => Changes::new(),
            false => Changes::new().expect_item(SUBJECT_KEY, item.key, item.version),
        };
        Ok(Opened { value: value::decode(&json)?, subject: item_key(&header.subject), fence })
    }

    /// `subject` is the key of its item.
    pub(crate) async fn is_erased(&self, subject: &str) -> Result<bool> {
        let record = self.store().item(SUBJECT_KEY, subject).await?.as_ref().map(Record::of);
        Ok(matches!(record.transpose()?, Some(Record::Erased { .. })))
    }

    pub(crate) async fn has_secret(&self) -> Result<bool> {
        let secret = hash_of("");
        Ok(self.0.cache.get(&secret, None).is_some() || self.load(&secret).await?.is_some())
    }

    /// The first call for a store creates the secret, with a commit of its own.
    pub(crate) async fn secret_hash(&self, bytes: &[u8]) -> Result<String> {
        let Found::Key(secret) = self.find_or_create(&hash_of("")).await? else {
            return Err(Error::new(
                ErrorKind::Internal,
                "reserve",
                "the secret of unique values is marked as erased",
            ));
        };
        Ok(blake3::keyed_hash(&secret.hash_key, bytes).to_string())
    }
}
