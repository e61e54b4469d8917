//! The four connections of a transport. They are opened together, and lost together.

use std::{
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use futures_util::future::{try_join_all, try_join3};
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_postgres::{Connection, Failure, Hosts, Schema, Value};
use tokio::time::{Instant, timeout};
use tokio_postgres::{Row, error::SqlState};
use tokio_util::sync::CancellationToken;

use crate::{
    copies::{self, Scope},
    format::millis,
    lock::lock,
    migrations,
    options::Options,
    signals::Signals,
};

/// Longer than the timeout of the server, which keeps the connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(40);

/// Of a statement that was rolled back because of a lock.
const MAX_ATTEMPTS: u32 = 4;

/// A connection of a session. Each kind of work has its own, so that it does not wait for the others.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lane {
    /// Holds the lock of the session, renews its lease, listens and cleans up.
    Control,
    Publishing,
    Consuming,
    Administration,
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
    connections: [Connection; 4],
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
        let connections = [control, publishing, consuming, administration];
        if connections.iter().any(|other| other.server != connections[0].server) {
            return Err(unavailable("the connections have reached different servers"));
        }
        let mut session = Self {
            // Not from the options: two simulations can have the same seed.
            id: (Env::system().random() >> 1).cast_signed(),
            env: options.env.clone(),
            schema: schema.clone(),
            migration,
            lease: 2 * options.heartbeat,
            max_message_size: 0,
            signals: Signals::default(),
            claimed: AtomicU64::new(0),
            is_hindered: AtomicBool::new(false),
            connections,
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
                lease.max(10_000)
            );
            try_join_all(self.connections.iter().map(|it| it.client.batch_execute(&settings)))
                .await?;
            let listen = self.schema.rewrite("listen postrider_broker");
            self.connection(Lane::Control).client.batch_execute(&listen).await?;
        }
        copies::spare_original(self, Scope::All).await?;
        let sql = "select postrider_broker.open_session($1, $2, $3, nullif($4, '{}'))";
        let values: [&dyn Value; 4] = [&self.id, &previous, &lease, &backends.unwrap_or_default()];
        let rows = self.query(Lane::Control, sql, &values).await?;
        // Opening may have waited for locks, and the lease began at an unknown time since.
        self.renew().await?;
        Ok(rows.first().map_or(0, |row| row.get::<_, i32>(0).unsigned_abs().into()))
    }

    pub(crate) const fn connection(&self, lane: Lane) -> &Connection {
        &self.connections[lane as usize]
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.connections.iter().any(|connection| connection.backend.is_none())
    }

    /// Runs a statement as a transaction. A failure of the connection loses the session.
    pub(crate) async fn query(
        &self,
        lane: Lane,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        let mut attempts = 1;
        loop {
            let statement = self.connection(lane).query(&self.schema, sql, values);
            let failure = match timeout(STATEMENT_TIMEOUT, statement).await {
                Ok(Ok(rows)) => return Ok(rows),
                Ok(Err(failure)) => failure,
                Err(_) => Failure::Lost("PostgreSQL does not respond".to_owned()),
            };
            match &failure {
                Failure::Rejected(code, _) if is_about_locks(code) && attempts < MAX_ATTEMPTS => {
                    attempts += 1;
                }
                Failure::Rejected(code, _) if !ends_session(code) => return Err(failure),
                Failure::Rejected(_, cause) | Failure::NotSent(_, cause) | Failure::Lost(cause) => {
                    self.lose(cause);
                    return Err(Failure::Lost(self.cause().to_owned()));
                }
            }
        }
    }

    pub(crate) async fn renew(&self) -> Result<(), Failure> {
        let (sql, sent) = ("select postrider_broker.renew($1, $2)", self.env.now());
        self.query(Lane::Control, sql, &[&self.id, &millis(self.lease)]).await?;
        *lock(&self.renewed) = sent;
        Ok(())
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

pub(crate) async fn connect_writable(hosts: &Hosts) -> Result<Connection> {
    let connection = hosts.connect().await.map_err(|failure| explain(&failure, "connect"))?;
    if !connection.is_writable {
        return Err(Error::new(ErrorKind::Unavailable, "connect", "the server is read-only"));
    }
    Ok(connection)
}

fn is_about_locks(code: &SqlState) -> bool {
    [SqlState::T_R_DEADLOCK_DETECTED, SqlState::LOCK_NOT_AVAILABLE].contains(code)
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
