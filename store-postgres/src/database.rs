//! A pool of connections that follows the writable server.

use std::{
    convert::Infallible,
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{
    Env, Error, ErrorKind, Escaped, Result, connection::SecretSources, recording::DatabaseId,
};
use postrider_postgres::{
    Connection, Failure, Hosts, PING_INTERVAL, Schema, ServerId, Url, VacuumWatch, Value, lockers,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{Row, error::SqlState};

use crate::clock::Reading;

const MAX_CONNECTIONS: usize = 8;

/// The readers of a locked table leave the other connections to commits and to the other tables.
const MAX_CONNECTIONS_OF_TABLE: usize = 5;
const TABLES: [&str; 4] =
    ["postrider.events", "postrider.items", "postrider.journal", "postrider.outbox"];

/// How long an error waits for the names of the sessions with locks, and how long these are used again.
const LOCKERS_TIME: Duration = Duration::from_secs(5);

/// Longer than the time between two lock timeouts of background work.
const LOCKED_FOR: Duration = Duration::from_secs(20);

/// Longer than the timeout of the server, which keeps the connection.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(40);

/// After this time without an answer, a new connection checks whether another server has taken over.
const SUSPICIOUS_SILENCE: Duration = Duration::from_secs(2);

/// A connection that only reads would not notice that its address has moved to a writable server.
const MAX_READ_ONLY_AGE: Duration = Duration::from_secs(5);

/// After a refused login, calls fail at once for this time. Otherwise each would try to log in, and ask the callback.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// Why a statement on a connection of the pool has failed.
enum RunFailure {
    /// A new connection has another user, and may succeed.
    ExpiredUser,
    Other(Failure),
}

impl RunFailure {
    fn into_failure(self) -> Failure {
        match self {
            Self::ExpiredUser => {
                let reason = "the user has lost its rights, and there is a new one";
                Failure::NotSent(ErrorKind::Unavailable, reason.to_owned())
            }
            Self::Other(failure) => failure,
        }
    }
}

pub(crate) struct Database {
    hosts: Hosts,
    pub(crate) refusal_timeout: Option<Duration>,
    pub(crate) id: DatabaseId,
    pub(crate) schema: Schema,
    permits: Semaphore,
    table_permits: [Semaphore; TABLES.len()],
    /// When it has looked for the sessions with locks. Held while it does.
    lockers_sought: tokio::sync::Mutex<Option<Instant>>,
    /// Held while a connection looks for another server.
    search: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last one is used next. The first statements of a connection are slow, so few connections should be in use.
    idle: Vec<Connection>,
    /// The writable server that was reached last.
    primary: Option<ServerId>,
    /// Whether the last connection has reached a pooler.
    is_pooled: bool,
    last_disk_full: Option<DateTime<Utc>>,
    clock: Option<Reading>,
    lockers: Option<(Instant, String)>,
    refusal: Option<(Instant, Failure)>,
}

impl State {
    fn is_usable(&self, connection: &Connection) -> bool {
        let is_current = if connection.is_writable {
            self.primary == Some(connection.server)
        } else {
            Env::system().now() < connection.opened + MAX_READ_ONLY_AGE
        };
        is_current && !connection.client.is_closed()
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("schema", &self.schema).finish_non_exhaustive()
    }
}

impl Database {
    pub(crate) async fn new(url: &str, secrets: SecretSources) -> Result<Self> {
        let url = Url::parse(url)?.with_secrets(secrets);
        Ok(Self {
            hosts: Hosts::checked(&url).await?,
            refusal_timeout: url.refusal_timeout,
            id: url.database,
            schema: url.schema,
            permits: Semaphore::new(MAX_CONNECTIONS),
            table_permits: TABLES.map(|_| Semaphore::new(MAX_CONNECTIONS_OF_TABLE)),
            lockers_sought: tokio::sync::Mutex::default(),
            search: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// Runs a statement, which is written for the default schema, as a transaction.
    pub(crate) async fn query(
        &self,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        let mut repeats = 0;
        loop {
            let running = self.run(async |connection| {
                if self.state().clock.is_none_or(|clock| clock.is_outdated()) {
                    Box::pin(self.read_clock(connection)).await?;
                }
                connection.query(&self.schema, sql, values).await
            });
            match running.await {
                // Other statements can return connections of that user to the pool.
                Err(RunFailure::ExpiredUser) if repeats < MAX_CONNECTIONS => repeats += 1,
                result => return result.map_err(RunFailure::into_failure),
            }
        }
    }

    /// Like [`query`](Self::query), for a statement that names its table, and waits if that is locked.
    pub(crate) async fn query_table(
        &self,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        let _permit = match TABLES.iter().position(|table| sql.contains(table)) {
            Some(table) => acquire(&self.table_permits[table]).await?,
            None => None,
        };
        self.query(sql, values).await
    }

    /// Converts a failure into an error. After the timeout of a lock, it names the sessions that have some.
    pub(crate) async fn explain(&self, mut failure: Failure, operation: &'static str) -> Error {
        if let Failure::Rejected(SqlState::LOCK_NOT_AVAILABLE, reason) = &mut failure {
            let mut sought = self.lockers_sought.lock().await;
            if sought.is_none_or(|since| since.elapsed() > LOCKERS_TIME) {
                // All connections of the pool may be waiting.
                let search =
                    async { lockers(&self.connect().await.ok()?, &self.schema).await.ok()? };
                let found = timeout(LOCKERS_TIME, search).await.ok().flatten();
                *sought = Some(Env::system().now());
                self.state().lockers = sought.zip(found);
            }
            if let Some(lockers) = self.recent_lockers() {
                reason.extend(["; ", &lockers]);
            }
        }
        failure.explain(operation)
    }

    pub(crate) fn recent_lockers(&self) -> Option<String> {
        let (found, lockers) = self.state().lockers.clone()?;
        (found.elapsed() < LOCKED_FOR).then_some(lockers)
    }

    pub(crate) fn ping_idle(&self) {
        self.state().idle.iter().for_each(Connection::ping);
    }

    pub(crate) async fn check_vacuum(&self, watch: &mut VacuumWatch) {
        let check = self.run(async |connection| watch.check(connection, &self.schema).await);
        let _reported_by_other_calls = check.await;
    }

    pub(crate) async fn read_clock(&self, connection: &Connection) -> Result<(), Failure> {
        let next = Reading::take(connection, &self.schema).await?;
        let mut state = self.state();
        state.clock = Some(state.clock.map_or(next, |last| last.followed_by(next)));
        Ok(())
    }

    /// Returns the time of the server.
    pub(crate) fn clock(&self) -> Option<DateTime<Utc>> {
        self.state().clock.as_ref().map(Reading::now)
    }

    /// Frees the space of deleted messages. The server does it once a minute at most, and the table would grow until
    /// then.
    pub(crate) async fn vacuum_outbox(&self) {
        let sql = self.schema.rewrite("vacuum (truncate off) postrider.outbox");
        let vacuum = self.run(async |connection| Ok(connection.client.batch_execute(&sql).await?));
        if let Err(failure) = vacuum.await.map_err(RunFailure::into_failure) {
            tracing::warn!(error = %Escaped(&failure.explain("vacuum")), "cannot vacuum the outbox");
        }
    }

    pub(crate) fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        self.state().last_disk_full
    }

    /// Records the failure of a commit if the disk was full.
    pub(crate) fn note(&self, failure: &Failure) {
        if failure.is_rejection(&SqlState::DISK_FULL) {
            self.state().last_disk_full = Some(Env::system().timestamp());
        }
    }

    /// Opens a connection outside the pool.
    pub(crate) async fn connect(&self) -> Result<Connection, Failure> {
        let is_recent = |(at, _): &(Instant, _)| Env::system().now() < *at + REFUSAL_PAUSE;
        if let Some((_, refusal)) = self.state().refusal.clone().filter(is_recent) {
            return Err(refusal);
        }
        let connection = self.hosts.connect().await.inspect_err(|failure| {
            if matches!(failure, Failure::NotSent(ErrorKind::Unauthorized, _)) {
                self.state().refusal = Some((Env::system().now(), failure.clone()));
            }
        })?;
        self.state().is_pooled = connection.backend.is_none();
        if connection.is_writable {
            self.state().primary = Some(connection.server);
        }
        Ok(connection)
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.state().is_pooled
    }

    /// Whether a connection is open, and to the current server.
    pub(crate) fn is_usable(&self, connection: &Connection) -> bool {
        self.state().is_usable(connection)
    }

    /// Takes the place of one connection out of the pool, for one that the caller [opens](Self::connect).
    pub(crate) async fn reserve_connection(&self) -> Result<Option<SemaphorePermit<'_>>, Failure> {
        let permit = acquire(&self.permits).await?;
        let mut state = self.state();
        if state.idle.len() > self.permits.available_permits() {
            state.idle.remove(0);
        }
        Ok(permit)
    }

    /// Adds a connection that is not in a transaction to the pool.
    pub(crate) fn keep(&self, connection: Connection) {
        self.state().idle.push(connection);
    }

    async fn run<T>(
        &self,
        statement: impl AsyncFnOnce(&Connection) -> Result<T, Failure>,
    ) -> Result<T, RunFailure> {
        let _permit = acquire(&self.permits).await.map_err(RunFailure::Other)?;
        let connection = match self.take_idle() {
            Some(connection) => connection,
            // Boxed, because the future of each statement would be as large as this rare one.
            None => Box::pin(self.connect()).await.map_err(RunFailure::Other)?,
        };
        let server = connection.server;
        let mut lent = Lent { database: self, connection: None };
        let connection = &*lent.connection.insert(connection);
        let result = tokio::select! {
            biased;
            result = timeout(STATEMENT_TIMEOUT, statement(connection)) => {
                result.unwrap_or_else(|_| Err(Failure::Lost("PostgreSQL does not respond".to_owned())))
            }
            never = keep_open(connection) => match never {},
            () = self.replacement_of(server) => {
                Err(Failure::Lost("PostgreSQL does not respond, and another server has taken over".to_owned()))
            }
        };
        if let Err(failure) = &result
            && connection.has_expired_user(failure).await
        {
            lent.connection = None;
            self.state().idle.clear();
            return Err(RunFailure::ExpiredUser);
        }
        match &result {
            Err(failure) if failure.is_rejection(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
                lent.connection = None;
                self.state().idle.clear();
            }
            // The next statement would wait for this one.
            Err(Failure::Lost(_)) => lent.connection = None,
            _ => {}
        }
        result.map_err(RunFailure::Other)
    }

    /// Returns when another server accepts writes. A server that has lost its power or its network closes no connections.
    async fn replacement_of(&self, server: ServerId) {
        let is_replaced = || self.state().primary.is_some_and(|primary| primary != server);
        sleep(SUSPICIOUS_SILENCE).await;
        let _search = self.search.lock().await;
        while !is_replaced() {
            let _unreachable = Box::pin(self.connect()).await;
            if !is_replaced() {
                sleep(SUSPICIOUS_SILENCE).await;
            }
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut state = self.state();
        loop {
            let connection = state.idle.pop()?;
            if state.is_usable(&connection) {
                return Some(connection);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn acquire(permits: &Semaphore) -> Result<Option<SemaphorePermit<'_>>, Failure> {
    let busy = |_| {
        Failure::NotSent(
            ErrorKind::Unavailable,
            "all connections to PostgreSQL are busy".to_owned(),
        )
    };
    Ok(timeout(STATEMENT_TIMEOUT, permits.acquire()).await.map_err(busy)?.ok())
}

/// A proxy sees no data during a long statement either.
async fn keep_open(connection: &Connection) -> Infallible {
    loop {
        sleep(PING_INTERVAL).await;
        connection.ping();
    }
}

/// Returns a connection to the pool, also if its statement is cancelled.
struct Lent<'a> {
    database: &'a Database,
    connection: Option<Connection>,
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.database.keep(connection);
        }
    }
}
