//! One connection, to a server or to a pooler.

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::{FutureExt, future::join3};
use postrider_core::{Env, ErrorKind, Escaped, connection::SecretSources};
use tokio::{sync::mpsc, task::AbortHandle, time::Instant};
use tokio_postgres::{
    AsyncMessage, Client, Config, Notification, Row, Statement, error::SqlState, types::ToSql,
};

use crate::{
    error::{Failure, root_cause},
    pooler::is_pooled,
    schema::Schema,
    tls::Tls,
    value::{Unlogged, Value},
};

/// Plans are kept as long as the session. The tables may be empty when they are made, and scans and joins of whole
/// tables would then become slow. A scan that cannot be avoided then seems costly enough for the JIT compiler.
const SETTINGS: [&str; 8] = [
    "plan_cache_mode = force_generic_plan",
    "enable_seqscan = off",
    "enable_bitmapscan = off",
    "enable_hashjoin = off",
    "enable_mergejoin = off",
    "jit = off",
    "lock_timeout = '5s'",
    "statement_timeout = '30s'",
];

/// The format in which this release writes the tables of a store. Their triggers refuse a connection that names another one, or
/// none. A transport writes the records of tasks too.
pub const STORE_FORMAT: u32 = 7;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often each connection needs a [ping](Connection::ping).
pub const PING_INTERVAL: Duration = Duration::from_secs(3);

/// Identifies a running server by the time of its start. An address can move to another one.
pub type ServerId = DateTime<Utc>;

#[derive(Debug)]
enum Session {
    /// The session keeps the settings, and these statements by their SQL.
    Own(Mutex<HashMap<String, Statement>>),
    /// Other clients of a pooler use the session between transactions.
    Shared {
        /// The SQL with which each transaction begins.
        begin: String,
        /// Keeps the statements of other threads out of a transaction. The failure of one would roll it back without an error.
        sending: Mutex<()>,
    },
}

/// An open connection. Dropping it closes the socket.
#[derive(Debug)]
pub struct Connection {
    /// The client of the driver.
    pub client: Client,
    /// The server that has answered.
    pub server: ServerId,
    /// Whether it accepted changes at the login.
    pub is_writable: bool,
    /// The time of the login.
    pub opened: Instant,
    /// The `host:port` of the URL at which it was reached.
    pub node: String,
    /// The process of the server. `None` behind a pooler, where it changes.
    pub backend: Option<i32>,
    /// Set if a file or a callback has provided the user.
    pub(crate) user: Option<(String, Arc<SecretSources>)>,
    session: Session,
    notifications: tokio::sync::Mutex<mpsc::UnboundedReceiver<Notification>>,
    task: Task,
}

/// Closes the socket also if the server does not respond.
#[derive(Debug)]
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Connection {
    pub(crate) async fn open(config: &Config, tls: Tls) -> Result<Self, Failure> {
        let failed = |error| Failure::before_statement(&error);
        let (client, mut socket) = config.connect(tls).await.map_err(failed)?;
        let (notify, notifications) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            while let Some(message) = poll_fn(|cx| socket.poll_message(cx)).await {
                match message {
                    Ok(AsyncMessage::Notification(notification)) => drop(notify.send(notification)),
                    Ok(_) => {}
                    Err(error) => {
                        let cause = root_cause(&error);
                        tracing::warn!(error = %Escaped(&cause), "connection to PostgreSQL lost");
                        break;
                    }
                }
            }
        });
        let task = Task(task.abort_handle());
        let sql = "select pg_backend_pid(), pg_postmaster_start_time(), current_setting('transaction_read_only') = 'off',
            current_setting('server_encoding')";
        let rows = client.query_typed(sql, &[]).await.map_err(failed)?;
        let row = rows.first().ok_or_else(|| Failure::cannot_connect("its answer is empty"))?;
        check_encoding(row.get(3))?;
        let settings = |set: &str| {
            let common = SETTINGS.map(|setting| format!("{set} {setting};")).concat();
            format!("{common}{set} postrider.store_format = {STORE_FORMAT};")
        };
        let session = if is_pooled(&client, row.get(0)).await {
            let begin = format!("begin isolation level read committed; {}", settings("set local"));
            Session::Shared { begin, sending: Mutex::default() }
        } else {
            let sql = format!(
                "set default_transaction_isolation = 'read committed'; {}",
                settings("set")
            );
            client.batch_execute(&sql).await.map_err(failed)?;
            Session::Own(Mutex::default())
        };
        let (server, is_writable, opened) = (row.get(1), row.get(2), Env::system().now());
        let backend = matches!(session, Session::Own(_)).then(|| row.get(0));
        let (node, notifications) = (String::new(), notifications.into());
        Ok(Self {
            client,
            server,
            is_writable,
            opened,
            node,
            backend,
            user: None,
            session,
            notifications,
            task,
        })
    }

    /// Whether `failure` denies a permission, and new connections log in as another user. The server keeps the sessions of a
    /// user that has lost its rights or was dropped.
    pub async fn has_expired_user(&self, failure: &Failure) -> bool {
        let Some((user, sources)) = self.user.as_ref().filter(|_| failure.is_denial()) else {
            return false;
        };
        let login = Box::pin(sources.login(CONNECT_TIMEOUT)).await;
        login.is_ok_and(|login| login.user.is_some_and(|current| current != *user))
    }

    /// Waits for the next notification after a `listen`. Returns `None` when the connection has ended. Cancellation safe.
    pub async fn notification(&self) -> Option<Notification> {
        self.notifications.lock().await.recv().await
    }

    /// Sends an empty statement, and ignores its answer. Proxies close a connection without data, despite TCP keepalives.
    pub fn ping(&self) {
        // The first poll sends it.
        let _unanswered = self.client.batch_execute("").now_or_never();
    }

    /// Sets how long each later [`query`](Self::query) waits for a lock. Default: 5 seconds.
    ///
    /// # Errors
    ///
    /// If the connection is lost.
    pub async fn set_lock_timeout(&mut self, limit: Duration) -> Result<(), Failure> {
        let setting = format!("lock_timeout = {};", limit.as_millis());
        match &mut self.session {
            Session::Own(_) => self.client.batch_execute(&format!("set {setting}")).await?,
            Session::Shared { begin, .. } => begin.extend(["set local ", &setting]),
        }
        Ok(())
    }

    /// Lets the server end a [`query`](Self::query) behind a pooler, and free its locks, if this process neither reads nor sends
    /// for `limit`. Unlike `pg_terminate_backend`, this needs no permission. Does nothing on a direct connection.
    ///
    /// # Errors
    ///
    /// If the connection is lost.
    pub async fn set_pooled_silence_timeout(&mut self, limit: Duration) -> Result<(), Failure> {
        let Session::Shared { begin, .. } = &mut self.session else { return Ok(()) };
        let limit = limit.as_millis();
        begin.push_str(&format!("set local idle_in_transaction_session_timeout = {limit};"));
        // The result is 0 on a Unix socket, and on a system without this option, which would log each attempt.
        let attempt = format!("select set_config('tcp_user_timeout', '{limit}', true) <> '0'");
        if self.client.query_typed(&attempt, &[]).await?.iter().any(|row| row.get(0)) {
            begin.push_str(&format!("set local tcp_user_timeout = {limit};"));
        }
        Ok(())
    }

    /// Closes the socket. Running and later statements fail.
    pub fn close(&self) {
        self.task.0.abort();
    }

    /// Runs a statement, which is written for the default schema, as a transaction. Concurrent ones are pipelined.
    ///
    /// # Errors
    ///
    /// If the server rejects it, or the connection is lost.
    pub async fn query(
        &self,
        schema: &Schema,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>, Failure> {
        let client = &self.client;
        let unlogged: Vec<_> = values.iter().map(|value| Unlogged(*value)).collect();
        let untyped = unlogged.iter().map(|value| value as &(dyn ToSql + Sync));
        let types = values.iter().map(|value| value.sql_type());
        match &self.session {
            Session::Own(statements) => {
                let statements = || statements.lock().unwrap_or_else(PoisonError::into_inner);
                let known = statements().get(sql).cloned();
                let statement = if let Some(statement) = known {
                    statement
                } else {
                    let (rewritten, types) = (schema.rewrite(sql), types.collect::<Vec<_>>());
                    let statement = client.prepare_typed(&rewritten, &types).await;
                    let statement = statement.map_err(|error| match error.code() {
                        // Preparing locks the tables too.
                        Some(&(SqlState::LOCK_NOT_AVAILABLE | SqlState::QUERY_CANCELED)) => {
                            error.into()
                        }
                        _ => Failure::before_statement(&error),
                    })?;
                    statements().insert(sql.to_owned(), statement.clone());
                    statement
                };
                Ok(client.query(&statement, &untyped.collect::<Vec<_>>()).await?)
            }
            Session::Shared { begin, sending } => {
                let (sql, values) = (schema.rewrite(sql), untyped.zip(types).collect::<Vec<_>>());
                // The first poll sends all three, so that a cancellation leaves no open transaction.
                let mut transaction = pin!(join3(
                    client.batch_execute(begin),
                    client.query_typed(&sql, &values),
                    client.batch_execute("commit"),
                ));
                let (begun, rows, committed) = poll_fn(|cx| {
                    let _sending = sending.lock().unwrap_or_else(PoisonError::into_inner);
                    transaction.as_mut().poll(cx)
                })
                .await;
                Ok(begun.and(rows).and_then(|rows| committed.map(|()| rows))?)
            }
        }
    }
}

/// `SQL_ASCII` stores the bytes as they are.
fn check_encoding(encoding: &str) -> Result<(), Failure> {
    if matches!(encoding, "UTF8" | "SQL_ASCII") {
        return Ok(());
    }
    let reason = format!(
        "the database has the encoding {encoding}, which cannot store all keys; use a database with the encoding UTF8"
    );
    Err(Failure::NotSent(ErrorKind::Unsupported, reason))
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;
    use crate::{tls, url::Url};

    #[tokio::test]
    #[ignore = "needs a server"]
    async fn a_direct_connection_keeps_its_statements() {
        let url = env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL is not set");
        let encrypted = cfg!(feature = "tls").then_some("require");
        for mode in ["disable", "prefer"].into_iter().chain(encrypted) {
            let url = Url::parse(&format!("{url}?sslmode={mode}")).unwrap();
            let (tls, _) = tls::Connector::new(&url).unwrap().current(None).await.unwrap();
            let connection = Connection::open(&url.config, tls).await.unwrap();
            let rows =
                connection.query(&url.schema, "select from pg_prepared_statements", &[]).await;
            assert_eq!(rows.unwrap().len(), 1, "{mode}");
        }
    }
}
