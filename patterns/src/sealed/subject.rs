//! Seals values for one subject, and erases it.

use std::fmt::{self, Display};

use postrider_core::{Error, ErrorKind, Result};
use serde::Serialize;

use super::{
    cache::{Asked, Found},
    key_store::checked_hash,
    keyring::{Keyring, no_keys},
    value::{self, Header, KeyId, Sealed, SubjectHash},
};
use crate::{background::turn::allow_effect, store::Changes};

/// A person or anything else with a key of its own. See [`Keyring::subject`].
#[derive(Clone)]
#[must_use = "call `seal` or `erase`"]
pub struct Subject {
    keyring: Option<Keyring>,
    id: String,
    may_be_unknown: bool,
}

impl Subject {
    /// For the client, which may have no keys.
    #[doc(hidden)]
    pub fn of(keyring: Option<Keyring>, id: impl Display) -> Self {
        Self { keyring, id: id.to_string(), may_be_unknown: false }
    }

    /// Lets an erasure succeed although the subject has no key, as for a person with no sealed value yet. It then marks the
    /// subject, so that nothing can be sealed for it. Default: the erasure fails, because the ID is usually mistyped.
    pub const fn even_if_unknown(mut self) -> Self {
        self.may_be_unknown = true;
        self
    }

    /// Encrypts the JSON of a value. The first call for a subject creates its key, with a commit of its own. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - An [outage](crate::HandlerError::is_outage) if the store fails or a root key is missing. On SQLite, that includes a
    ///   new subject within your own open write transaction, after 3 seconds. Use `Postrider::in_transaction` there.
    /// - [`ErrorKind::NotFound`] if the subject was erased.
    /// - [`ErrorKind::Invalid`] if its ID is empty, if JSON cannot represent the value in 16 MiB, and in a saga function outside
    ///   of its steps.
    pub async fn seal<T: Serialize>(&self, value: &T) -> Result<Sealed<T>> {
        let (keyring, subject) = self.prepare("seal")?;
        let json = value::encode(value)?;
        encrypt(subject, &keyring.find_or_create(&subject).await?, &json)
    }

    /// Encrypts a value that [is plain](Sealed::is_plain), and returns any other as it is. Cancellation safe.
    ///
    /// If the subject was erased, the result contains nothing of the plain value, and unseals to `None`.
    ///
    /// # Errors
    ///
    /// As [`seal`](Self::seal), except for an erased subject.
    pub async fn seal_if_plain<T>(&self, value: &Sealed<T>) -> Result<Sealed<T>> {
        let (keyring, subject) = self.prepare("seal")?;
        if !value.is_plain() {
            return Ok(value.clone());
        }
        encrypt_unless_erased(subject, &keyring.find_or_create(&subject).await?, &value.bytes)
    }

    /// Destroys the key, so that no copy of the subject's values can be read again. Nothing can be sealed for it later. Its
    /// [unique values](crate::event_sourcing::Unique) become free.
    ///
    /// It applies to this keyring at once, and to all others within a minute. Backups of the store still have the key.
    /// Cancellation safe, and it can be repeated.
    ///
    /// On SQLite, the write-ahead log keeps the wrapped key for some time if another connection has a transaction open.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if the subject has never had a key, unless it may be [unknown](Self::even_if_unknown).
    ///
    /// Those of the store, and [`ErrorKind::Invalid`] if the ID is empty. A client without root keys reports an outage, because
    /// they name the store of the subjects. [`KeyStore::erase`](super::KeyStore::erase) needs none.
    pub async fn erase(&self) -> Result<()> {
        let (keyring, subject) = self.prepare("erase")?;
        let keys = &keyring.0.keys;
        self.check_known(keys.item(&subject).await?.is_some())?;
        keys.erase(&[&self.id]).await?;
        keyring.0.cache.remember(&subject, Found::Erased, Asked::now());
        Ok(())
    }

    /// Returns changes that [erase](Self::erase) the subject if they are committed to the client's store. Cancellation safe.
    ///
    /// On SQLite, the wrapped key stays in the write-ahead log until later writes replace it, or until the next call of `erase`.
    ///
    /// # Errors
    ///
    /// As `erase`, and [`ErrorKind::Unsupported`] if the subjects are in [another store](super::Keys::in_store).
    pub async fn erase_on_commit(&self) -> Result<Changes> {
        let (keyring, subject) = self.prepare_to_join("erase")?;
        let item = keyring.0.keys.item(&subject).await?;
        self.check_known(item.is_some())?;
        keyring.pending_erasure(&subject, item.as_ref().map(|item| &*item.data)).await
    }

    pub(super) fn check_known(&self, has_item: bool) -> Result<()> {
        if has_item || self.may_be_unknown {
            return Ok(());
        }
        let why = "the subject has no key in this store, so nothing was erased. Check its ID and `Keys::in_store`, or add \
                   `even_if_unknown`";
        Err(Error::new(ErrorKind::NotFound, "erase", why).with_outage_mark(false))
    }

    fn prepare(&self, operation: &'static str) -> Result<(&Keyring, SubjectHash)> {
        allow_effect(operation)?;
        Ok((self.keyring.as_ref().ok_or_else(|| no_keys(operation))?, checked_hash(&self.id)?))
    }

    /// A change in the client's store would succeed, and have no effect on the key in another one.
    pub(super) fn prepare_to_join(
        &self,
        operation: &'static str,
    ) -> Result<(&Keyring, SubjectHash)> {
        let (keyring, subject) = self.prepare(operation)?;
        if keyring.0.has_own_store {
            let why = "the keys of the subjects are in another store (`Keys::in_store`), so they cannot join a commit of this \
                       one; call `post.subject` instead";
            return Err(Error::new(ErrorKind::Unsupported, operation, why));
        }
        Ok((keyring, subject))
    }
}

impl Keyring {
    /// Returns the erasure of a subject whose item has this data, for a commit that this keyring does not see.
    pub(super) async fn pending_erasure(
        &self,
        subject: &SubjectHash,
        data: Option<&[u8]>,
    ) -> Result<Changes> {
        self.0.cache.doubt(subject);
        self.0.keys.erasure(subject, data).await
    }
}

pub(super) fn encrypt<T>(subject: SubjectHash, found: &Found, json: &[u8]) -> Result<Sealed<T>> {
    let Found::Key(key) = found else {
        return Err(Error::new(
            ErrorKind::NotFound,
            "seal",
            "the subject was erased; use a new ID, and let your database never reuse one",
        ));
    };
    let header = Header { subject, key: key.id }.to_bytes();
    Ok(Sealed::new([&header[..], &key.cipher.encrypt(&header, json)?].concat().into(), false))
}

/// For an erased subject, the result is only a header. Readers find the mark of the erasure before they look at the rest.
pub(super) fn encrypt_unless_erased<T>(
    subject: SubjectHash,
    found: &Found,
    json: &[u8],
) -> Result<Sealed<T>> {
    match found {
        Found::Key(_) => encrypt(subject, found, json),
        Found::Erased => {
            Ok(Sealed::new(Header { subject, key: KeyId::default() }.to_bytes().into(), false))
        }
    }
}

impl fmt::Debug for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subject").finish_non_exhaustive()
    }
}
