//! The database of one test process.
//!
//! Databases are reused, because dropping one forces a checkpoint, which stalls the whole server.

use std::{
    env,
    net::{SocketAddr, ToSocketAddrs},
    sync::Arc,
    thread,
};

use postrider_core::{Error, ErrorKind, Result, Transport};
use tokio::{runtime::Builder, sync::oneshot};
use tokio_postgres::{Client, Config, NoTls, config::Host};

use super::Connect;
use crate::{harness::ConnectOptions, runner::HARNESS_THREAD};

const URL: &str = "POSTRIDER_POSTGRES_URL";

/// First key of the advisory locks that reserve databases.
const LOCKS: i32 = i32::from_be_bytes(*b"prtk");

#[derive(Debug)]
pub(super) struct Database {
    config: Config,
    address: SocketAddr,
    /// Dropping it ends the thread that holds the reservation.
    _reserved: oneshot::Sender<()>,
}

pub(super) fn failure(error: impl std::error::Error) -> Error {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    Error::new(ErrorKind::Internal, "control PostgreSQL", format!("{error}{cause}"))
}

async fn open(config: &Config) -> Result<Client> {
    let (client, connection) = config.connect(NoTls).await.map_err(failure)?;
    tokio::spawn(connection);
    Ok(client)
}

fn encode(text: &[u8]) -> String {
    let encode = |byte: &u8| match byte {
        b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.' => char::from(*byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.iter().map(encode).collect()
}

impl Database {
    /// Reserves an empty database. Each test has its own runtime, so a thread holds the reservation.
    pub(super) async fn reserve(connect: Connect) -> Result<Arc<Self>> {
        let (sender, receiver) = oneshot::channel();
        let hold = move || {
            // Without the name, each test would wait until an idle thread for blocking calls has ended.
            let runtime =
                Builder::new_current_thread().thread_name(HARNESS_THREAD).enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let (reserved, released) = oneshot::channel();
                match Self::prepare(connect, reserved).await {
                    Ok((database, _lock, _cleaner)) => {
                        let _ = sender.send(Ok(Arc::new(database)));
                        let _ = released.await;
                    }
                    Err(error) => drop(sender.send(Err(error))),
                }
            });
        };
        thread::Builder::new().name(HARNESS_THREAD.to_owned()).spawn(hold).map_err(failure)?;
        receiver.await.map_err(failure)?
    }

    /// Also returns the connection with the lock, and a transport. That one creates the schema, and removes what the
    /// last transport of a test leaves behind: PostgreSQL does not do so by itself.
    async fn prepare(
        connect: Connect,
        reserved: oneshot::Sender<()>,
    ) -> Result<(Self, Client, Arc<dyn Transport>)> {
        let url = env::var(URL).map_err(|_| {
            let message =
                format!("{URL} is not set; run `eval \"$(scripts/brokers up --postgres)\"`");
            Error::new(ErrorKind::Unavailable, "connect", message)
        })?;
        let mut config: Config = url.parse().map_err(failure)?;
        let port = config.get_ports().first().copied().unwrap_or(5432);
        let address = match config.get_hosts() {
            [Host::Tcp(host)] => (&**host, port).to_socket_addrs().map_err(failure)?.min(),
            _ => None,
        };
        let address = address.ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "connect", format!("{URL} must have one TCP host"))
        })?;
        let lock = open(&config).await?;
        config.dbname(take_database(&lock).await.map_err(failure)?);
        let database = Self { config, address, _reserved: reserved };
        empty_once(&database.client().await?).await.map_err(failure)?;
        let cleaner = connect(database.url("test-cleaner", &ConnectOptions::default()), None);
        Ok((database, lock, cleaner.await?))
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Opens a connection on the current runtime.
    pub(super) async fn client(&self) -> Result<Client> {
        open(&self.config).await
    }

    /// Returns a URL with this `application_name`. A virtual host stands for another database.
    pub(super) fn url(&self, name: &str, options: &ConnectOptions) -> String {
        let user = encode(self.config.get_user().unwrap_or("postgres").as_bytes());
        let password = options.password.as_deref().map(str::as_bytes);
        let password = password.or(self.config.get_password());
        let password = password.map(|text| format!(":{}", encode(text))).unwrap_or_default();
        let address = options.address.unwrap_or(self.address);
        let database = options.virtual_host.as_deref().or(self.config.get_dbname());
        let database = encode(database.unwrap_or_default().as_bytes());
        format!("postgres://{user}{password}@{address}/{database}?application_name={name}")
    }
}

/// Drops the schema, unless a process of the same run of cargo-nextest has done so. There each test is a process, and creating
/// the schema takes longer than most tests.
async fn empty_once(client: &Client) -> std::result::Result<(), tokio_postgres::Error> {
    let run = env::var("NEXTEST_RUN_ID").ok();
    client.batch_execute("create table if not exists test_run (id text)").await?;
    if client.query_opt("select from test_run where id = $1", &[&run]).await?.is_none() {
        let empty = "drop schema if exists postrider_broker cascade; delete from test_run";
        client.batch_execute(empty).await?;
        client.execute("insert into test_run values ($1)", &[&run]).await?;
    }
    Ok(())
}

/// Locks the first database that no process uses, and returns its name. Creates it if necessary.
async fn take_database(client: &Client) -> std::result::Result<String, tokio_postgres::Error> {
    let mut number = 1_i32;
    let lock = "select where pg_try_advisory_lock($1, $2)";
    while client.query_opt(lock, &[&LOCKS, &number]).await?.is_none() {
        number += 1;
    }
    let name = format!("postrider_test_{number}");
    let exists = "select from pg_database where datname = $1";
    if client.query_opt(exists, &[&name]).await?.is_none() {
        client.batch_execute(&format!("create database {name} template template0")).await?;
    }
    Ok(name)
}
