//! Joins the open transactions of sqlx and diesel-async.

#[cfg(feature = "sealed")]
mod subject;

use std::{error::Error, iter::successors, ptr};

use futures_util::future::BoxFuture;
use serde::Serialize;

#[cfg(feature = "sealed")]
pub use self::subject::SubjectInTransaction;
use super::{Postrider, TaskId};
use crate::{
    Changes, Event, HandlerError, PublishError, Request, Result, SubmitOptions, Task,
    idempotency::Joins,
    saga::{SagaId, SagaInput, SagaRef, Signal, StepCommit},
};

/// An open transaction that the client can [join](Postrider::in_transaction). This trait is sealed.
///
/// | type | feature |
/// |---|---|
/// | `sqlx::Transaction<'_, Postgres>` of sqlx 0.9 | `sqlx09-postgres` |
/// | `sqlx::Transaction<'_, Sqlite>` of sqlx 0.9 | `sqlx09-sqlite` |
/// | `AsyncPgConnection` of diesel-async 0.10, inside `transaction` | `diesel-async010-postgres` |
#[diagnostic::on_unimplemented(
    message = "Postrider cannot join `{Self}`",
    note = "pass `&mut transaction` for sqlx, or the `&mut AsyncPgConnection` of diesel-async; for a pooled one, that is `&mut **connection`",
    note = "each driver needs its feature of `postrider`, and the version in the name of that feature"
)]
pub trait OpenTransaction: Sealed {}

#[allow(unnameable_types, reason = "it seals a trait")]
pub trait Sealed: Send {
    fn apply<'a>(&'a mut self, post: &'a Postrider, changes: Changes) -> BoxFuture<'a, Result<()>>;

    /// As `apply`, but the transaction stays usable after a conflict.
    fn try_apply<'a>(
        &'a mut self,
        post: &'a Postrider,
        changes: Changes,
    ) -> BoxFuture<'a, Result<()>>;

    fn item<'a>(
        &'a mut self,
        post: &'a Postrider,
        kind: &'a str,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>>>;
}

macro_rules! open_transaction {
    ($transaction:ty, $store:ty, $apply:ident, $try_apply:ident, $item:ident) => {
        impl OpenTransaction for $transaction {}

        impl Sealed for $transaction {
            fn apply<'a>(
                &'a mut self,
                post: &'a Postrider,
                changes: Changes,
            ) -> BoxFuture<'a, Result<()>> {
                Box::pin(async move { <$store>::of(post.store()?)?.$apply(self, &changes).await })
            }

            fn try_apply<'a>(
                &'a mut self,
                post: &'a Postrider,
                changes: Changes,
            ) -> BoxFuture<'a, Result<()>> {
                Box::pin(
                    async move { <$store>::of(post.store()?)?.$try_apply(self, &changes).await },
                )
            }

            fn item<'a>(
                &'a mut self,
                post: &'a Postrider,
                kind: &'a str,
                key: &'a str,
            ) -> BoxFuture<'a, Result<Option<Vec<u8>>>> {
                Box::pin(async move { <$store>::of(post.store()?)?.$item(self, kind, key).await })
            }
        }
    };
}

#[cfg(feature = "sqlx09-postgres")]
open_transaction!(
    sqlx::Transaction<'_, sqlx::Postgres>,
    crate::postgres::PostgresStore,
    apply_in,
    try_apply_in,
    item_in
);
#[cfg(feature = "sqlx09-sqlite")]
open_transaction!(
    sqlx::Transaction<'_, sqlx::Sqlite>,
    crate::sqlite::SqliteStore,
    apply_in,
    apply_in,
    item_in
);
#[cfg(feature = "diesel-async010-postgres")]
open_transaction!(
    diesel_async::AsyncPgConnection,
    crate::postgres::PostgresStore,
    apply_in_diesel,
    try_apply_in_diesel,
    item_in_diesel
);

/// Lets a step run again at once if the database has refused its transaction because of another one.
pub(super) fn note_conflict(error: &HandlerError) {
    if let Some(step) = StepCommit::current().filter(|_| is_refused(error)) {
        step.set_conflict();
    }
}

/// Whether the database has refused a transaction because of another one.
pub(super) fn is_refused(error: &HandlerError) -> bool {
    /// PostgreSQL's serialization failure and deadlock, and SQLite's `BUSY` and `BUSY_SNAPSHOT`.
    const CODES: [&str; 4] = ["40001", "40P01", "5", "517"];

    let error = error.clone().into_std();
    let mut causes = successors(error.source(), |&it| it.source());
    causes.find_map(database_code).is_some_and(|code| CODES.contains(&&*code))
}

fn database_code(error: &(dyn Error + 'static)) -> Option<String> {
    #[cfg(feature = "diesel-async010-postgres")]
    if let Some(diesel::result::Error::DatabaseError(_, answer)) = error.downcast_ref() {
        return Some(answer.sqlstate()?.as_str().to_owned());
    }
    #[cfg(any(feature = "sqlx09-postgres", feature = "sqlx09-sqlite"))]
    if let Some(error) = error.downcast_ref::<sqlx::Error>() {
        return Some(error.as_database_error()?.code()?.into_owned());
    }
    None
}

impl Postrider {
    /// Returns a client that sends its messages if `transaction` is committed, and never otherwise.
    ///
    /// The transaction must be on the database of the store. A running [service](Self::service) with that store sends the
    /// messages within half a second after the commit.
    ///
    /// After it has applied events or a reply, PostgreSQL ends a transaction that sends no statement for 15 seconds, unless it has its
    /// own `idle_in_transaction_session_timeout`. Some pools leave a dropped transaction open, and other work would wait for its locks.
    pub fn in_transaction<'a>(
        &'a self,
        transaction: &'a mut impl OpenTransaction,
    ) -> InTransaction<'a> {
        InTransaction { post: self, transaction }
    }
}

/// Sends messages as a part of an open transaction. See [`Postrider::in_transaction`].
///
/// Its methods need no broker. After an error or a dropped future, roll the transaction back.
///
/// If the handler of a request with an idempotency key, or a local step, returns the conflict of a method, it runs again at once.
/// That needs no call of [`commit_reply`](Self::commit_reply) before the conflict, unless the run has committed other changes.
///
/// Such changes are a commit of the store, or a joined transaction. Postrider cannot see a transaction that has only your own SQL,
/// or a commit in a spawned task, so another run repeats these. The repetition also stops if a second run expects the same
/// versions, as with an ID that is taken.
///
/// # Errors
///
/// Each method has the errors of its twin for [`Changes`], such as [`Postrider::submit_on_commit`], and those of
/// [`apply`](Self::apply).
#[must_use = "call one of its methods"]
pub struct InTransaction<'a> {
    post: &'a Postrider,
    transaction: &'a mut dyn Sealed,
}

impl std::fmt::Debug for InTransaction<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InTransaction").finish_non_exhaustive()
    }
}

#[allow(clippy::missing_errors_doc, reason = "the type describes them")]
impl InTransaction<'_> {
    /// Submits a task.
    pub async fn submit<T: Task>(self, task: &T) -> Result<TaskId<T>, PublishError> {
        self.submit_with(task, SubmitOptions::default()).await
    }

    /// Submits a task with any options.
    pub async fn submit_with<T: Task>(
        self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<TaskId<T>, PublishError> {
        let (id, changes) = self.post.submit_on_commit(task, options).await?;
        Ok(self.apply(changes).await.map(|()| id)?)
    }

    /// Publishes an event.
    pub async fn publish<E: Event>(self, event: &E) -> Result<(), PublishError> {
        let changes = self.post.publish_on_commit(event).await?;
        Ok(self.apply(changes).await?)
    }

    /// Sends a [kept command](Postrider::send_kept).
    pub async fn send_kept<C: Request + Task>(
        self,
        aggregate_id: &str,
        command: &C,
    ) -> Result<TaskId<C>, PublishError> {
        let (id, changes) =
            self.post.send_kept_on_commit(aggregate_id, command, SubmitOptions::default()).await?;
        Ok(self.apply(changes).await.map(|()| id)?)
    }

    /// Starts a saga, unless one with this ID was started before.
    pub async fn start_saga<I: SagaInput>(self, id: impl Into<SagaId<I>>, input: &I) -> Result<()> {
        // Not beside the sagas of this process, whose first turn may wait for the broker.
        let saga = self.post.saga_of(self.post.saga_client().cloned(), id.into());
        let changes = saga.start_on_commit(input).await?;
        self.apply(changes).await
    }

    /// Sends a signal to a saga from [`Postrider::saga`]. If the same transaction starts the saga, use [`SagaRef::or_start`]
    /// instead of [`start_saga`](Self::start_saga).
    pub async fn signal<I: SagaInput, S: Signal>(
        self,
        saga: &SagaRef<I>,
        signal: &S,
    ) -> Result<()> {
        let changes = saga.signal_on_commit(signal).await?;
        self.apply(changes).await
    }

    /// Marks the message of this handler or this local step as done, as [`Postrider::commit_reply`] does. Returns
    /// `reply`, for the function to return after it has committed the transaction. Work that follows that commit is lost if it fails
    /// or the process crashes, so [`submit`](Self::submit) it in the transaction.
    pub async fn commit_reply<R: Serialize>(self, reply: R) -> Result<R, HandlerError> {
        let completed = self.post.completion().await?.reply(&reply)?;
        let post = self.post;
        Joins::apply_reply(self.address(), completed, |changes| {
            self.transaction.apply(post, changes)
        })
        .await?;
        post.step.iter().for_each(StepCommit::set_joined);
        Ok(reply)
    }

    /// Applies any changes, such as the rows of a view.
    ///
    /// # Errors
    ///
    /// - [`Invalid`](crate::ErrorKind::Invalid) if the transaction has ended, as after an error with `on conflict rollback`
    /// - [`Mismatch`](crate::ErrorKind::Mismatch) if the transaction is on another database than the store
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if the client has no store, or one of another kind
    /// - those of [`Store::commit`](crate::Store::commit)
    pub async fn apply(self, changes: Changes) -> Result<()> {
        let address = self.address();
        let Self { post, transaction } = self;
        crate::store::GuardedStore::check_now(&**post.store()?, false).await?;
        Joins::apply(post.store()?, address, changes, |changes| transaction.apply(post, changes))
            .await
    }

    fn address(&self) -> usize {
        ptr::from_ref(&*self.transaction).addr()
    }
}
