//! Seals and erases within an open transaction.

use std::fmt::{self, Display};

use futures_util::future::BoxFuture;
use serde::Serialize;

use super::{InTransaction, Joins};
use crate::{
    Changes, Result,
    sealed::{KeyTransaction, Sealed, Subject},
};

impl<'a> InTransaction<'a> {
    /// Returns a [subject](crate::Postrider::subject) whose key is created or erased with the transaction. Requires the feature
    /// `sealed`.
    pub fn subject(self, id: impl Display) -> SubjectInTransaction<'a> {
        SubjectInTransaction { subject: self.post.subject(id), transaction: Joined(self) }
    }
}

/// Changes the key of a subject as a part of an open transaction. See [`InTransaction::subject`].
///
/// A new key exists only after the commit. Until then, its values cannot be unsealed, and after a rollback they never can. So send
/// them with the same transaction, and seal them again if you repeat it. After an error or a dropped future, roll the transaction
/// back.
///
/// On PostgreSQL, another transaction that seals for the same new subject waits for this one.
///
/// # Errors
///
/// Each method has the errors of its twin in [`Subject`], and those of [`InTransaction::apply`]. With
/// [`Keys::in_store`](crate::sealed::Keys::in_store), each fails with [`Unsupported`](crate::ErrorKind::Unsupported).
#[must_use = "call `seal` or `erase`"]
#[non_exhaustive]
pub struct SubjectInTransaction<'a> {
    subject: Subject,
    transaction: Joined<'a>,
}

#[allow(clippy::missing_errors_doc, reason = "the type describes them")]
impl SubjectInTransaction<'_> {
    /// As [`Subject::seal`].
    pub async fn seal<T: Serialize>(&mut self, value: &T) -> Result<Sealed<T>> {
        self.subject.seal_in(&mut self.transaction, value).await
    }

    /// As [`Subject::seal_if_plain`].
    pub async fn seal_if_plain<T>(&mut self, value: &Sealed<T>) -> Result<Sealed<T>> {
        self.subject.seal_if_plain_in(&mut self.transaction, value).await
    }

    /// As [`Subject::even_if_unknown`].
    pub fn even_if_unknown(self) -> Self {
        Self { subject: self.subject.even_if_unknown(), ..self }
    }

    /// As [`Subject::erase_on_commit`].
    pub async fn erase(&mut self) -> Result<()> {
        self.subject.erase_in(&mut self.transaction).await
    }
}

impl fmt::Debug for SubjectInTransaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SubjectInTransaction").finish_non_exhaustive()
    }
}

struct Joined<'a>(InTransaction<'a>);

impl KeyTransaction for Joined<'_> {
    fn item<'a>(
        &'a mut self,
        kind: &'a str,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>>> {
        self.0.transaction.item(self.0.post, kind, key)
    }

    fn try_apply(&mut self, changes: Changes) -> BoxFuture<'_, Result<()>> {
        let post = self.0.post;
        let address = self.0.address();
        let transaction = &mut *self.0.transaction;
        Box::pin(async move {
            Joins::apply(post.store()?, address, changes, |changes| {
                transaction.try_apply(post, changes)
            })
            .await
        })
    }
}
