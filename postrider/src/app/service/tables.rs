//! Commands and projections that write the user's own tables, in transactions of sqlx that Postrider begins and commits.

#![allow(unnameable_types, unreachable_pub, reason = "the traits are sealed")]

use std::{any::type_name, iter::successors, sync::Arc, time::Duration};

use sqlx::{Pool, Transaction, error::ErrorKind as Violation};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use super::{EntityCommand, ServiceBuilder, entities::assert_entity};
use crate::{
    Aggregate, Changes, Entity, Error, ErrorClass, ErrorKind, HandlerError, Postrider, Projection,
    Recorded, Result,
    app::transaction::{Sealed, is_refused},
    core::Env,
    error::codes,
    event_sourcing::{Attempt, Input, Inputs},
};

/// A projection commits after this time, or sooner if it blocks all other writers.
const MAX_TIME: Duration = Duration::from_secs(1);
const MAX_EXCLUSIVE_TIME: Duration = Duration::from_millis(100);

/// As in the statement that begins a transaction on PostgreSQL.
const MAX_IDLE: Duration = Duration::from_secs(15);

/// A database of sqlx 0.9 that can also be the store: `Postgres` or `Sqlite`. This trait is sealed.
///
/// On PostgreSQL, a transaction that Postrider has begun has the level `read committed`, waits at most 5 seconds for each lock, and
/// ends if it sends no statement for 15 seconds. On SQLite, Postrider turns on
/// the pragma `secure_delete` of each connection that it uses.
pub trait SqlDatabase: sqlx::Database + Joinable {}

pub trait Joinable: sqlx::Database {
    const BEGIN: &'static str;

    /// Whether a transaction blocks all other writers.
    const HAS_ONE_WRITER: bool;

    fn joinable<'a>(transaction: &'a mut Transaction<'static, Self>) -> &'a mut dyn Sealed;
}

macro_rules! sql_database {
    ($database:ty, $begin:literal, has_one_writer: $has_one_writer:literal) => {
        impl SqlDatabase for $database {}

        impl Joinable for $database {
            const BEGIN: &'static str = $begin;
            const HAS_ONE_WRITER: bool = $has_one_writer;

            fn joinable<'a>(transaction: &'a mut Transaction<'static, Self>) -> &'a mut dyn Sealed {
                transaction
            }
        }
    };
}

// The locks of a frozen process, or of a lost machine, would block its successor until the connection ends.
#[cfg(feature = "sqlx09-postgres")]
sql_database!(
    sqlx::Postgres,
    "begin isolation level read committed; set local idle_in_transaction_session_timeout = '15s'; set local lock_timeout = '5s'",
    has_one_writer: false
);
// A transaction that has read cannot wait for the lock of the file. Without the pragma, erased rows would stay in free pages.
#[cfg(feature = "sqlx09-sqlite")]
sql_database!(sqlx::Sqlite, "pragma secure_delete = on; begin immediate", has_one_writer: true);

/// A projection that writes your own tables, in the database of the store. Add it with [`ServiceBuilder::tables`].
///
/// Postrider calls its functions in a transaction, and commits that together with the checkpoint. So each event counts once. If a
/// function fails, or an event cannot be decoded, the projection stops there and reports a problem. Create the tables before the
/// service starts. Before a query, call [`Postrider::caught_up`].
///
/// To change the tables without a pause, add a projection with a new `NAME` and new tables, and set [`REPLACES`](Self::REPLACES).
pub trait SqlProjection: Send + Sync + 'static {
    /// The name of the projection. Use that of its table, because no two projections may write the same one.
    const NAME: &'static str;

    /// The name of the projection that this one replaces. While that one runs, the service
    /// [starts](crate::Service::max_catch_up) only when this one has caught up. Default: none.
    const REPLACES: Option<&'static str> = None;

    /// The aggregate that records the events.
    type Entity: Aggregate;

    /// `sqlx::Postgres` or `sqlx::Sqlite`.
    type Database: SqlDatabase;

    /// Applies an event. It can be called again after a rollback, so it must have no effects outside of the transaction.
    fn project(
        &self,
        transaction: &mut Transaction<'_, Self::Database>,
        event: &Recorded<<Self::Entity as Aggregate>::Event>,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// Deletes the data of an entity that was [erased](crate::Repository::erase). The tables may have none.
    fn erase(
        &self,
        transaction: &mut Transaction<'_, Self::Database>,
        id: &str,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// Deletes all rows of the projection. It is called before the first event, also in a [rebuild](Projection::rebuild).
    fn clear(
        &self,
        transaction: &mut Transaction<'_, Self::Database>,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;
}

/// Names the future of an `async fn` that borrows its arguments, so that it can be required to be `Send`.
pub trait DecideIn<'a, D: SqlDatabase, A: Aggregate, C: 'a>:
    Fn(&'a mut Transaction<'static, D>, &'a mut Entity<A>, &'a C) -> Self::Future
{
    type Future: Future<Output = Result<Self::Reply, Self::Error>> + Send + 'a;
    type Reply;
    type Error: Into<HandlerError>;
}

impl<'a, D, A, C, F, Fut, R, E> DecideIn<'a, D, A, C> for F
where
    D: SqlDatabase,
    A: Aggregate,
    C: 'a,
    F: Fn(&'a mut Transaction<'static, D>, &'a mut Entity<A>, &'a C) -> Fut,
    Fut: Future<Output = Result<R, E>> + Send + 'a,
    E: Into<HandlerError>,
{
    type Future = Fut;
    type Reply = R;
    type Error = E;
}

impl<S: Clone + Send + Sync + 'static> ServiceBuilder<S> {
    /// As [`decide`](Self::decide), for a function that also reads or writes your own tables. Its rows, the events and the reply
    /// are committed together. `pool` must be on the database of the store.
    ///
    /// The function is an `async fn` that takes `&mut sqlx::Transaction<'_, D>`, `&mut Entity<A>` and `&C`. After a conflict or
    /// a deadlock, the transaction is rolled back, and the function runs again. On SQLite, all other writers wait while it runs.
    ///
    /// If it returns the violation of a constraint, the command is rejected with [`CONSTRAINT_VIOLATED`](codes::CONSTRAINT_VIOLATED).
    pub fn decide_in<D, A, C, F>(self, pool: &Pool<D>, decide: F) -> Self
    where
        D: SqlDatabase,
        A: Aggregate,
        C: EntityCommand,
        F: for<'a> DecideIn<'a, D, A, C, Reply = C::Reply> + Send + Sync + 'static,
    {
        const { assert_entity::<A, C>() };
        let shared = Arc::new((pool.clone(), decide, Mutex::new(())));
        self.entity_command::<C>(false, move |command, post, context| {
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (pool, decide, turns) = &*shared;
                let attempt = |entity| async {
                    // SQLite's writers only poll for its lock, so some of many would never get it.
                    let _turn = if D::HAS_ONE_WRITER { Some(turns.lock().await) } else { None };
                    attempt(&post, pool, decide, entity, &command).await
                };
                post.entities::<A>()?.run_command(C::METHOD, &context, attempt).await
            })
        })
    }

    /// Adds a projection that writes your own tables. `pool` must be on the database of the store.
    ///
    /// One instance of the service is active at a time. It commits after 500 events or a second, and on SQLite after 0.1 seconds.
    ///
    /// On PostgreSQL, the transaction of a frozen instance can block your tables for 15 seconds.
    pub fn tables<P: SqlProjection>(self, pool: &Pool<P::Database>, projection: P) -> Self {
        let post = &self.parts.post;
        let shared = Arc::new((post.clone(), pool.clone(), projection));
        let handler = move |inputs| {
            let shared = Arc::clone(&shared);
            async move {
                let (post, pool, projection) = &*shared;
                project(post, pool, projection, inputs).await
            }
        };
        let projection = post.store().and_then(|store| {
            Projection::of_tables::<P::Entity, _>(
                P::NAME,
                P::REPLACES,
                type_name::<P>(),
                store,
                handler,
            )
        });
        self.add_projection(P::NAME, projection)
    }
}

impl Postrider {
    /// Waits until the tables of `P` include all events that are stored now, and so the caller's own commands. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store) and [`Rows::caught_up`](crate::Rows::caught_up).
    pub async fn caught_up<P: SqlProjection>(&self) -> Result<()> {
        Projection::caught_up(self.store()?, P::NAME, self.cause.as_ref()).await
    }
}

async fn attempt<D, A, C, F>(
    post: &Postrider,
    pool: &Pool<D>,
    decide: &F,
    mut entity: Entity<A>,
    command: &C,
) -> Result<Attempt<C::Reply>, HandlerError>
where
    D: SqlDatabase,
    A: Aggregate,
    C: EntityCommand,
    F: for<'a> DecideIn<'a, D, A, C, Reply = C::Reply>,
{
    let entities = post.entities::<A>()?;
    let mut transaction = begin(pool).await?;
    // A command past its deadline returns the connection at once, because other commands wait for it.
    if post.cause.as_ref().is_some_and(|context| context.remaining() == Some(Duration::ZERO)) {
        let why = "the command was not handled, because it was still waiting for a transaction";
        return Err(HandlerError::new(ErrorClass::DeadlineExceeded, why));
    }
    let start = Env::system().now();
    let decided = decide(&mut transaction, &mut entity, command).await.map_err(Into::into);
    let failure = match decided {
        Ok(reply) => {
            if let Some(context) = &post.cause {
                entities.check_undo(context, &entity, true).await?;
            }
            #[cfg(feature = "sealed")]
            if D::HAS_ONE_WRITER && entities.lacks_secret(&entity).await? {
                // The commit that creates it would wait for this transaction.
                drop(transaction);
                entities.save_on_commit(&entity).await?;
                return Ok(Attempt::Conflict(HandlerError::conflict(
                    "the secret of unique values is new",
                )));
            }
            let changes = match entities.save_on_commit(&entity).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    return Ok(Attempt::Conflict(error.into()));
                }
                changes => changes?,
            };
            let changes = post.completion().await?.reply(&reply)?.and(changes);
            match commit(post, transaction, changes, start).await {
                Ok(()) => {
                    entities.leave(entity, true);
                    return Ok(Attempt::Done(reply));
                }
                Err(error) if error.class() == ErrorClass::Conflict => {
                    return Ok(Attempt::Conflict(error));
                }
                Err(error) => error,
            }
        }
        Err(error) => {
            drop(transaction);
            // Its rows may be those of a newer entity, as for a key that it has inserted twice.
            if is_refused(&error) || entities.has_changed(&entity).await? {
                return Ok(Attempt::Conflict(HandlerError::conflict(error.message().to_owned())));
            }
            error
        }
    };
    entities.leave(entity, false);
    Err(violation(&failure).unwrap_or(failure))
}

/// Returns the refusal for an error that says no more than that a constraint was violated.
fn violation(error: &HandlerError) -> Option<HandlerError> {
    use std::error::Error as _;
    let error = (error.class() == ErrorClass::Internal).then(|| error.clone().into_std())?;
    let mut causes = successors(error.source(), |&it| it.source());
    let answer = causes.find_map(|it| it.downcast_ref::<sqlx::Error>()?.as_database_error())?;
    // The text of the database can quote values.
    let name = answer.constraint().map(|name| format!(" '{name}'")).unwrap_or_default();
    let why = format!("the command violates a constraint{name} of a table");
    (answer.kind() != Violation::Other)
        .then(|| HandlerError::rejected(codes::CONSTRAINT_VIOLATED, why))
}

async fn project<P: SqlProjection>(
    post: &Postrider,
    pool: &Pool<P::Database>,
    projection: &P,
    mut inputs: Inputs<<P::Entity as Aggregate>::Event>,
) -> Result<(), HandlerError> {
    let mut transaction = begin(pool).await?;
    let start = Env::system().now();
    let max_time = if P::Database::HAS_ONE_WRITER { MAX_EXCLUSIVE_TIME } else { MAX_TIME };
    for input in &mut inputs {
        match &input {
            Input::Clear => projection.clear(&mut transaction).await?,
            Input::Event(event) => projection.project(&mut transaction, event).await?,
            Input::Erasure(id) => projection.erase(&mut transaction, id).await?,
        }
        // Without an event, the checkpoint would not move.
        if start.elapsed() > max_time && !matches!(input, Input::Clear) {
            break;
        }
    }
    let overwriting = inputs.overwriting();
    commit(post, transaction, inputs.into_changes(), start).await?;
    if P::Database::HAS_ONE_WRITER {
        let locked = start.elapsed();
        if !overwriting.is_empty() {
            post.commit(overwriting).await?;
        }
        // Other writers only poll for the lock, and would never find it free during a rebuild.
        sleep(locked.min(MAX_EXCLUSIVE_TIME) / 2).await;
    }
    Ok(())
}

async fn begin<D: SqlDatabase>(pool: &Pool<D>) -> Result<Transaction<'static, D>> {
    let begun = pool.begin_with(D::BEGIN).await;
    begun.map_err(|error| {
        Error::new(ErrorKind::Unavailable, "commit", "the transaction cannot begin")
            .with_source(error)
    })
}

async fn commit<D: SqlDatabase>(
    post: &Postrider,
    mut transaction: Transaction<'static, D>,
    changes: Changes,
    start: Instant,
) -> Result<(), HandlerError> {
    let may_have_idled = !D::HAS_ONE_WRITER && start.elapsed() >= MAX_IDLE;
    match D::joinable(&mut transaction).apply(post, changes).await.map_err(HandlerError::from) {
        // As an outage, it would be repeated for ever.
        Err(error) if error.is_outage() && may_have_idled => {
            let why = "PostgreSQL has ended the transaction, because your function has sent no statement for 15 seconds";
            return Err(HandlerError::internal(why));
        }
        applied => applied?,
    }
    let Err(error) = transaction.commit().await else { return Ok(()) };
    if error.as_database_error().is_none() {
        let why = "the database did not report whether the transaction was committed";
        return Err(Error::new(ErrorKind::Unknown, "commit", why).with_source(error).into());
    }
    let error = HandlerError::from(error);
    Err(if is_refused(&error) { HandlerError::conflict(error.message().to_owned()) } else { error })
}
