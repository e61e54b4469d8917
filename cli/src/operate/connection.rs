//! The options `--store` and `--broker`.

use std::{env, error::Error, fmt, sync::Arc, time::Duration};

use clap::Args;
use postrider::{
    ErrorKind, Store, Transport,
    core::connection::{REFUSAL_TIMEOUT, is_refusal, parse_seconds},
    operations::{explain, shell_word},
    postgres::PostgresStore,
    reexports::tracing::{Dispatch, instrument::WithSubscriber},
    sqlite::{SqliteStore, file_of},
    store::Tenants,
    transport_postgres::{Options, Postgres},
    transport_sqlite::Sqlite,
};

use super::log;
use crate::Result;

/// A wrong option that clap cannot detect.
#[derive(Debug)]
pub(crate) struct UsageError(pub(crate) &'static str);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl Error for UsageError {}

/// An error that lasts until an operator changes something, such as the password.
#[derive(Debug)]
pub(crate) struct Refusal(String);

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Refusal {}

#[derive(Args, Clone)]
pub(crate) struct StoreOption {
    #[arg(
        help = "The store of your services: sqlite:PATH or postgres://USER:PASSWORD@HOST/DATABASE"
    )]
    #[arg(
        long,
        value_name = "URL",
        global = true,
        env = "POSTRIDER_STORE",
        hide_env_values = true
    )]
    store: Option<String>,
}

impl StoreOption {
    pub(crate) const fn of(url: String) -> Self {
        Self { store: Some(url) }
    }

    /// As [`open_any`](Self::open_any), unless the environment has the prefix of a tenant that the store does not list.
    pub(crate) async fn open(self) -> Result<Arc<dyn Store>> {
        let (store, prefix) = (self.open_any().await?, prefix_of_environment());
        if !prefix.is_empty() {
            Tenants::new(&store).scope(&prefix, None).await?;
        }
        Ok(store)
    }

    /// Opens a store that has its tables. Only [`migrate`](Self::migrate) may change them, because
    /// operators do not expect that of other commands.
    pub(crate) async fn open_any(self) -> Result<Arc<dyn Store>> {
        let url = self.url()?;
        let (scheme, _) = url.split_once(':').unwrap_or_default();
        let missing = match &*scheme.to_ascii_lowercase() {
            "sqlite" => {
                let file = advise(file_of(&url), "store")?;
                SqliteStore::missing_migrations(file).await
            }
            "postgres" | "postgresql" => PostgresStore::missing_migrations(&url).await,
            _ => Ok(0),
        };
        if advise(missing, "store")? > 0 {
            let reason = "the tables of the store are missing or outdated. Check its URL, use the release of the tool \
                          that your services use, or run `postrider migrate`";
            return Err(reason.into());
        }
        advise(postrider::store(&url).await, "store")
    }

    pub(crate) async fn migrate(self) -> Result<()> {
        let url = self.url()?;
        let migration = async { postrider::store(&url).await.map(drop) };
        advise(migration.with_subscriber(migration_log()).await, "store")
    }

    /// Returns the `refusal_timeout` before a store is open.
    pub(crate) fn refusal_timeout(&self) -> Option<Duration> {
        refusal_timeout_in(self.postgres_url()?)
    }

    pub(crate) const fn is_set(&self) -> bool {
        self.store.is_some()
    }

    /// Returns the option for a suggested command, unless the environment has the URL or it may contain a password.
    pub(crate) fn as_argument(&self) -> Option<String> {
        as_argument("store", self.store.as_deref()?)
    }

    /// Fails for a store that the tool can never open.
    pub(crate) fn check(&self) -> Result<()> {
        self.clone().url().map(drop)
    }

    pub(crate) fn postgres_url(&self) -> Option<&str> {
        self.store.as_deref().filter(|url| url.to_ascii_lowercase().starts_with("postgres"))
    }

    fn url(self) -> Result<String> {
        let url =
            self.store.ok_or(UsageError("no store; add --store URL, or set POSTRIDER_STORE"))?;
        if url.starts_with("memory:") {
            let reason =
                "a memory: store exists only in the process of its service; use another store";
            return Err(UsageError(reason).into());
        }
        Ok(url)
    }
}

pub(crate) fn prefix_of_environment() -> String {
    env::var("POSTRIDER_PREFIX").unwrap_or_default()
}

/// Returns the URL of a PostgreSQL broker as `postrider::connect` reads it: trimmed, and with its scheme in lower case.
pub(crate) fn as_postgres_url(url: &str) -> Option<String> {
    let url = url.trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}');
    let (scheme, rest) = url.split_once("://")?;
    matches!(&*scheme.to_ascii_lowercase(), "postgres" | "postgresql")
        .then(|| format!("postgres://{rest}"))
}

/// Shows the progress of a migration, and for what it waits.
fn migration_log() -> Dispatch {
    log::to_stderr("postrider_patterns::upgrade")
}

fn refusal_timeout_in(url: &str) -> Option<Duration> {
    let mut parts = url.trim().rsplit(['?', '&']);
    let seconds = parts.find_map(|part| part.strip_prefix("refusal_timeout="))?;
    parse_seconds("refusal_timeout", seconds).ok()
}

fn as_argument(option: &str, url: &str) -> Option<String> {
    let login = url.rsplit_once('@').and_then(|(start, _)| start.split_once("://"));
    let has_token =
        |scheme: &str| ["nats", "tls"].iter().any(|it| scheme.to_ascii_lowercase().ends_with(it));
    // Parameters can be percent-encoded.
    let parameters = url.split_once('?').map_or("", |(_, parameters)| parameters);
    let has_password = !url.starts_with("sqlite:")
        && (login.is_some_and(|(scheme, login)| login.contains(':') || has_token(scheme))
            || parameters.contains('%')
            || url.to_ascii_lowercase().contains("password"));
    let is_inherited =
        env::var(format!("POSTRIDER_{}", option.to_uppercase())).is_ok_and(|it| it == url);
    (!has_password && !is_inherited).then(|| format!("--{option} {}", shell_word(url)))
}

/// Only an invalid URL is certainly the fault of its option. Other errors have their own advice.
fn advise<T>(result: postrider::Result<T>, option: &str) -> Result<T> {
    result.map_err(|error| {
        let text = match error.kind() {
            ErrorKind::Invalid => format!("{}. Check --{option}", explain(&error)),
            _ => format!("{option}: {}", explain(&error)),
        };
        if is_refusal(&error) { Refusal(text).into() } else { text.into() }
    })
}

#[derive(Args, Clone)]
pub(crate) struct BrokerOption {
    #[arg(
        help = "The broker: amqp://USER:PASSWORD@HOST[,HOST]/VHOST (or amqps, amqp10, amqp10s), \
                nats://USER:PASSWORD@HOST[,HOST], \
                postgres://USER:PASSWORD@HOST/DATABASE, or sqlite:PATH"
    )]
    #[arg(
        long,
        value_name = "URL",
        global = true,
        env = "POSTRIDER_BROKER",
        hide_env_values = true
    )]
    broker: Option<String>,
}

impl BrokerOption {
    pub(crate) fn of_environment() -> Self {
        Self { broker: env::var("POSTRIDER_BROKER").ok() }
    }
    pub(crate) const fn is_set(&self) -> bool {
        self.broker.is_some()
    }

    /// As [`StoreOption::as_argument`].
    pub(crate) fn as_argument(&self) -> Option<String> {
        as_argument("broker", self.broker.as_deref()?)
    }

    /// Returns the URL if the broker is PostgreSQL.
    pub(crate) fn postgres_url(&self) -> Option<String> {
        self.broker.as_deref().and_then(as_postgres_url)
    }

    fn has_scheme(&self, scheme: &str) -> bool {
        self.broker
            .as_deref()
            .is_some_and(|url| url.trim().to_ascii_lowercase().starts_with(scheme))
    }

    pub(crate) fn has_tables(&self) -> bool {
        self.postgres_url().is_some() || self.has_scheme("sqlite:")
    }

    /// Whether it is missing, or is no server.
    pub(crate) fn is_local(&self) -> bool {
        !self.is_set() || self.has_scheme("sqlite:") || self.has_scheme("memory:")
    }

    /// Returns the `refusal_timeout` before a transport is connected.
    pub(crate) fn refusal_timeout(&self) -> Option<Duration> {
        let url = self.broker.as_deref().filter(|_| !self.is_local())?;
        Some(refusal_timeout_in(url).unwrap_or(REFUSAL_TIMEOUT))
    }

    /// Connects to a broker. As with a [store](StoreOption::open), it leaves the tables of a database as they are.
    pub(crate) async fn connect(self) -> Result<Arc<dyn Transport>> {
        if let Some(url) = self.postgres_url() {
            let options = Options::default().with_migrate(false);
            return Ok(Arc::new(advise(Postgres::connect_with(&url, options).await, "broker")?));
        }
        let reason = "no broker; add --broker URL, or set POSTRIDER_BROKER";
        let is_file = self.has_scheme("sqlite:");
        let url = self.broker.ok_or(UsageError(reason))?;
        if is_file && advise(Sqlite::missing_migrations(url.trim()).await, "broker")? > 0 {
            let reason = "the tables of the broker are missing or outdated. Check its path, use the release of the tool \
                          that your services use, or run `postrider migrate`";
            return Err(reason.into());
        }

        advise(postrider::connect(&url).await, "broker")
    }

    /// Creates or updates the tables, if the broker has any.
    pub(crate) async fn migrate(self) -> Result<()> {
        if let Some(url) = self.broker.as_deref().filter(|_| self.has_scheme("sqlite:")) {
            return Ok(advise(Sqlite::connect(url.trim()).await, "broker")?
                .close(Duration::ZERO)
                .await?);
        }
        let Some(url) = self.postgres_url() else { return Ok(()) };
        advise(Postgres::migrate(&url).with_subscriber(migration_log()).await, "broker")
    }
}
