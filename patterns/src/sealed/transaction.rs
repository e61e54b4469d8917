//! Creates and erases the key of a subject within a transaction of the user.

use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::Result;
use serde::Serialize;

use super::{
    cache::Found,
    keyring::Keyring,
    record::item_key,
    subject::{Subject, encrypt, encrypt_unless_erased},
    value::{self, Sealed, SubjectHash},
};
use crate::store::{Changes, kinds::SUBJECT_KEY};

/// The wait for newer root keys. On SQLite, all other writers wait too.
const PATIENCE: Duration = Duration::from_secs(1);

/// An open transaction on the database of the store. For the crate `postrider`.
#[doc(hidden)]
pub trait KeyTransaction: Send {
    /// Returns the data of an item, including the changes of this transaction.
    fn item<'a>(
        &'a mut self,
        kind: &'a str,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>>>;

    /// The transaction must stay usable after a conflict.
    fn try_apply(&mut self, changes: Changes) -> BoxFuture<'_, Result<()>>;
}

/// The twins of the public methods, for the crate `postrider`.
#[doc(hidden)]
#[allow(clippy::missing_errors_doc, reason = "their callers describe them")]
impl Subject {
    pub async fn seal_in<T: Serialize>(
        &self,
        transaction: &mut impl KeyTransaction,
        value: &T,
    ) -> Result<Sealed<T>> {
        let (keyring, subject) = self.prepare_to_join("seal")?;
        let json = value::encode(value)?;
        encrypt(subject, &keyring.find_or_create_in(transaction, &subject).await?, &json)
    }

    pub async fn seal_if_plain_in<T>(
        &self,
        transaction: &mut impl KeyTransaction,
        value: &Sealed<T>,
    ) -> Result<Sealed<T>> {
        let (keyring, subject) = self.prepare_to_join("seal")?;
        if !value.is_plain() {
            return Ok(value.clone());
        }
        let found = keyring.find_or_create_in(transaction, &subject).await?;
        encrypt_unless_erased(subject, &found, &value.bytes)
    }

    pub async fn erase_in(&self, transaction: &mut impl KeyTransaction) -> Result<()> {
        let (keyring, subject) = self.prepare_to_join("erase")?;
        let data = transaction.item(SUBJECT_KEY, &item_key(&subject)).await?;
        self.check_known(data.is_some())?;
        transaction.try_apply(keyring.pending_erasure(&subject, data.as_deref()).await?).await
    }
}

impl Keyring {
    /// Nothing that the transaction reads or writes is cached, because it may be rolled back.
    async fn find_or_create_in(
        &self,
        transaction: &mut impl KeyTransaction,
        subject: &SubjectHash,
    ) -> Result<Found> {
        if let Some(data) = transaction.item(SUBJECT_KEY, &item_key(subject)).await? {
            return self.open(subject, &data).await;
        }
        let (key, changes) = self.new_key(subject, PATIENCE).await?;
        match transaction.try_apply(changes).await {
            Ok(()) => Ok(key),
            // Another transaction may have committed a key or a mark, which the snapshot of this one need not show.
            Err(error) => self.load(subject).await?.ok_or(error),
        }
    }
}
