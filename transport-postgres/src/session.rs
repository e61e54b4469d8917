//! The four connections of a transport. They are opened together, and lost together.

use std::{
    pin::pin,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use futures_util::future::{try_join_all, try_join3};
use postrider_core::{Env, Error, ErrorKind, Result, sync::lock};
use postrider_postgres::{Connection, Failure, Hosts, Schema, Value, lockers};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_postgres::{Row, error::SqlState};
use tokio_util::sync::CancellationToken;

use crate::{
    copies::{self, Scope},
    format::millis,
    migrations::{self, LEAN_MIGRATION},
    obstruction::{LOCK_TIMEOUT, Obstruction, Turn, Turns, is_locked_out},
    options::Options,
    signals::Signals,
};

/// Longer than the timeout of the server, which keeps the connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(40);

/// How long an operation waits for locks.
const LOCK_PATIENCE: Duration = Duration::from_secs(20);

/// The time that `reap` leaves a session after its lease.
const LAST_CHANCE: Duration = Duration::from_secs(1);

/// The server waits for a silent process as long as its lease, but at least for this time.
const MIN_SILENCE: Duration = Duration::from_secs(10);

/// A connection of a session. Each kind of work has its own, so that it does not wait for the others.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lane {
    /// Holds the lock of the session, renews its lease, listens and cleans up.
    Control,
    Publishing,
    Consuming,
    Administration,
}

impl Lane {
    pub(crate) const ALL: [Self; 4] =
        [Self::Control, Self::Publishing, Self::Consuming, Self::Administration];
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: i64,
    pub(crate) env: Env,
    pub(crate) schema: Schema,
    /// The number of the last migration that the tables had at the start.
    pub(crate) migration: usize,
    pub(crate) lease: Duration,
    pub(crate) max_message_size: u64,
    pub(crate) signals: Signals,
    /// The number of messages so far.
    pub(crate) claimed: AtomicU64,
    /// Whether a long transaction slows claims.
    pub(crate) is_hindered: AtomicBool,
    pub(crate) obstruction: Obstruction,
    connections: [Connection; 4],
    turns: [Turns; 4],
    /// When each connection has answered last.
    answered: Mutex<[Instant; 4]>,
    renewed: Mutex<Instant>,
    cause: OnceLock<String>,
    lost: CancellationToken,
}

impl Session {
    /// Connects, migrates, and ends the `previous` session.
    pub(crate) async fn open(
        hosts: &Hosts,
        schema: &Schema,
        options: &Options,
        previous: Option<i64>,
    ) -> Result<Self> {
        let failed = |failure: Failure| explain(&failure, "connect");
        let unavailable = |why| Error::new(ErrorKind::Unavailable, "connect", why);
        let mut control = connect_writable(hosts).await?;
        let migration = migrations::prepare(&mut control.client, schema, options.migrate).await?;
        copies::check_channel(&control, schema).await?;
        let others = try_join3(hosts.connect(), hosts.connect(), hosts.connect()).await;
        let (publishing, consuming, administration) = others.map_err(failed)?;
        let mut connections = [control, publishing, consuming, administration];
        if connections.iter().any(|other| other.server != connections[0].server) {
            return Err(unavailable("the connections have reached different servers"));
        }
        let lease = 2 * options.heartbeat;
        try_join_all(connections.iter_mut().map(|it| set_timeouts(it, lease)))
            .await
            .map_err(failed)?;
        let mut session = Self {
            // Not from the options: two simulations can have the same seed.
            id: (Env::system().random() >> 1).cast_signed(),
            env: options.env.clone(),
            schema: schema.clone(),
            migration,
            lease,
            max_message_size: 0,
            signals: Signals::default(),
            claimed: AtomicU64::new(0),
            is_hindered: AtomicBool::new(false),
            obstruction: Obstruction::default(),
            connections,
            turns: Default::default(),
            answered: Mutex::new([options.env.now(); 4]),
            renewed: Mutex::new(options.env.now()),
            cause: OnceLock::new(),
            lost: CancellationToken::new(),
        };
        let registered = timeout(STATEMENT_TIMEOUT, session.register(previous)).await;
        let registered = registered.map_err(|_| unavailable("PostgreSQL does not respond"))?;
        session.max_message_size = registered.map_err(failed)?;
        Ok(session)
    }

    /// Returns the maximum size of a body.
    async fn register(&self, previous: Option<i64>) -> Result<u64, Failure> {
        let backends: Option<Vec<i32>> = self.connections.iter().map(|it| it.backend).collect();
        let lease = millis(self.lease);
        if backends.is_some() {
            // The server thus closes connections to a host that is gone, but not idle ones.
            let settings = format!(
                "set idle_session_timeout = 0; set tcp_user_timeout = {}; set tcp_keepalives_idle = 30",
                millis(self.lease.max(MIN_SILENCE))
            );
            try_join_all(self.connections.iter().map(|it| it.client.batch_execute(&settings)))
                .await?;
            let listen = self.schema.rewrite("listen postrider_broker");
            self.connection(Lane::Control).client.batch_execute(&listen).await?;
        }
        copies::spare_original(self, Scope::All).await?;
        self.repair(previous).await?;
        let sql = "select postrider_broker.open_session($1, $2, $3, nullif($4, '{}'))";
        let values: [&dyn Value; 4] = [&self.id, &previous, &lease, &backends.unwrap_or_default()];
        let rows = self.query(Lane::Control, sql, &values).await?;
        // Opening may have waited for locks, and the lease began at an unknown time since.
        self.renew().await?;
        Ok(rows.first().map_or(0, |row| row.get::<_, i32>(0).unsigned_abs().into()))
    }

    /// Mends what a restore has left, and waits until the exclusive queues of ended sessions can be freed.
    async fn repair(&self, previous: Option<i64>) -> Result<(), Failure> {
        if !self.is_lean() {
            return Ok(());
        }
        let sql = "select postrider_broker.repair($1)";
        match self.attempt(Lane::Control, sql, &[&previous.unwrap_or(self.id)]).await {
            Ok(rows) if rows[0].get(0) => sleep(LAST_CHANCE).await,
            // On locked tables or a full disk, the next session tries again.
            Ok(_) | Err(Failure::Rejected(..)) => {}
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Whether the tables have the [`LEAN_MIGRATION`].
    pub(crate) const fn is_lean(&self) -> bool {
        self.migration >= LEAN_MIGRATION
    }

    pub(crate) const fn connection(&self, lane: Lane) -> &Connection {
        &self.connections[lane as usize]
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.connections.iter().any(|connection| connection.backend.is_none())
    }

    /// Runs a statement as a transaction, and waits for locks. A failure of the connection loses the session.
    pub(crate) async fn query(
        &self,
        lane: Lane,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        self.query_until(self.env.deadline(LOCK_PATIENCE), lane, sql, values).await
    }

    /// Like [`query`](Self::query), but repeats the statement until `deadline`.
    pub(crate) async fn query_until(
        &self,
        deadline: Instant,
        lane: Lane,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        let mut result = self.attempt(lane, sql, values).await;
        while is_locked_out(&result) {
            let turn = timeout_at(deadline, self.turn(lane)).await;
            let Some(turn) = turn.ok().filter(|_| self.env.now() < deadline) else {
                let cause = Box::pin(self.lockers()).await;
                let cause = cause.as_deref().unwrap_or("another transaction holds a lock");
                return Err(Failure::Rejected(
                    SqlState::LOCK_NOT_AVAILABLE,
                    format!("lock timeout: {cause}"),
                ));
            };
            result = turn.take(Box::pin(self.attempt(lane, sql, values))).await;
        }
        result
    }

    /// Waits until a statement that has met a lock may be repeated.
    pub(crate) async fn turn(&self, lane: Lane) -> Turn<'_> {
        self.turns[lane as usize].next().await
    }

    pub(crate) async fn lockers(&self) -> Option<String> {
        let found = lockers(self.connection(Lane::Control), &self.schema);
        timeout(STATEMENT_TIMEOUT, found).await.ok()?.ok()?
    }

    /// Runs a statement once. Each failure because of a lock has the code `LOCK_NOT_AVAILABLE`.
    pub(crate) async fn attempt(
        &self,
        lane: Lane,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        let (result, took) = self.run(lane, sql, values).await;
        result.map_err(|failure| self.judge(failure, took))
    }

    /// Runs a statement that also uses tables of the store. Their failures say nothing about this session.
    pub(crate) async fn attempt_with_store(
        &self,
        lane: Lane,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        match self.run(lane, sql, values).await {
            (Err(lost @ Failure::Lost(_)), took) => Err(self.judge(lost, took)),
            (result, _) => result,
        }
    }

    /// Also returns how long the server has needed.
    async fn run(
        &self,
        lane: Lane,
        sql: &str,
        values: &[&dyn Value],
    ) -> (Result<Vec<Row>, Failure>, Duration) {
        let sent = self.env.now();
        // The time behind other statements does not count.
        let started = || sent.max(lock(&self.answered)[lane as usize]);
        let mut statement = pin!(self.connection(lane).query(&self.schema, sql, values));
        let result = loop {
            let since = started();
            match timeout_at(since + STATEMENT_TIMEOUT, &mut statement).await {
                Ok(result) => break result,
                Err(_) if started() > since => {}
                Err(_) => break Err(Failure::Lost("PostgreSQL does not respond".to_owned())),
            }
        };
        let now = self.env.now();
        let took = now - started();
        lock(&self.answered)[lane as usize] = now;
        match &result {
            Err(failure) if self.connection(lane).has_expired_user(failure).await => (
                Err(Failure::Lost(
                    "the user has lost its rights, and there is a new one".to_owned(),
                )),
                took,
            ),
            _ => (result, took),
        }
    }

    fn judge(&self, failure: Failure, took: Duration) -> Failure {
        match failure {
            Failure::Rejected(code, reason) if is_about_locks(&code, took) => {
                self.obstruction.note(self.env.now());
                Failure::Rejected(SqlState::LOCK_NOT_AVAILABLE, reason)
            }
            Failure::Rejected(code, reason) if !ends_session(&code) => {
                Failure::Rejected(code, reason)
            }
            Failure::Rejected(_, cause)
            | Failure::Unreachable(cause)
            | Failure::NotSent(_, cause)
            | Failure::Lost(cause) => {
                self.lose(&cause);
                Failure::Lost(self.cause().to_owned())
            }
        }
    }

    /// A lock that prevents the renewal also prevents the end of the session, so the lease lasts while it tries.
    pub(crate) async fn renew(&self) -> Result<(), Failure> {
        loop {
            let (sql, sent) = ("select postrider_broker.renew($1, $2)", self.env.now());
            let result = self.attempt(Lane::Control, sql, &[&self.id, &millis(self.lease)]).await;
            if result.is_ok() || is_locked_out(&result) {
                *lock(&self.renewed) = sent;
            }
            if !is_locked_out(&result) {
                return result.map(drop);
            }
        }
    }

    /// Somewhat before the server may give the messages of this session to others.
    pub(crate) fn valid_until(&self) -> Instant {
        *lock(&self.renewed) + self.lease * 7 / 8
    }

    /// Also checks the lease, because a process that was frozen runs its timers in any order.
    pub(crate) fn is_lost(&self) -> bool {
        if self.cause.get().is_none() && self.env.now() >= self.valid_until() {
            self.lose(
                "the lease has ended: PostgreSQL does not respond, or this process was frozen",
            );
        }
        self.cause.get().is_some()
    }

    /// Closes the connections. The first cause stays.
    pub(crate) fn lose(&self, cause: &str) {
        self.cause.get_or_init(|| cause.to_owned());
        self.lost.cancel();
        self.connections.iter().for_each(Connection::close);
    }

    pub(crate) async fn lost(&self) {
        self.lost.cancelled().await;
    }

    pub(crate) fn cause(&self) -> &str {
        self.cause.get().map_or("", String::as_str)
    }
}

async fn set_timeouts(connection: &mut Connection, lease: Duration) -> Result<(), Failure> {
    connection.set_lock_timeout(LOCK_TIMEOUT).await?;
    // If this process freezes, an instance with another user may not end its transactions.
    connection.set_pooled_silence_timeout(lease.max(MIN_SILENCE)).await
}

pub(crate) async fn connect_writable(hosts: &Hosts) -> Result<Connection> {
    let connection = hosts.connect().await.map_err(|failure| explain(&failure, "connect"))?;
    if !connection.is_writable {
        return Err(Error::new(ErrorKind::Unavailable, "connect", "the server is read-only"));
    }
    Ok(connection)
}

/// If a lock is granted just as its timeout ends, the server may report a cancellation. The timeout of a statement has the
/// same code, but takes longer.
fn is_about_locks(code: &SqlState, took: Duration) -> bool {
    [SqlState::T_R_DEADLOCK_DETECTED, SqlState::LOCK_NOT_AVAILABLE].contains(code)
        || (*code == SqlState::QUERY_CANCELED && took < LOCK_PATIENCE)
}

fn ends_session(code: &SqlState) -> bool {
    code.code() == "PR410"
        || [SqlState::READ_ONLY_SQL_TRANSACTION, SqlState::INVALID_SCHEMA_NAME].contains(code)
}

/// Also knows the codes that the functions of the broker raise.
pub(crate) fn explain(failure: &Failure, operation: &'static str) -> Error {
    let Failure::Rejected(code, reason) = failure else { return failure.explain(operation) };
    let kind = match code.code() {
        "PR404" => ErrorKind::NotFound,
        "PR409" => ErrorKind::Mismatch,
        "PR423" => ErrorKind::Locked,
        _ => return failure.explain(operation),
    };
    Error::new(kind, operation, reason.clone())
}
