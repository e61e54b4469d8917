use std::time::Duration;

use deadpool_postgres::{
    Hook, HookError, Manager, ManagerConfig, Object, Pool, PoolError, QueueMode, RecyclingMethod,
    Runtime, Timeouts,
};
use postrider_core::{Error, ErrorKind, Escaped, Result};
use tokio::time::timeout;
use tokio_postgres::{Config, Row, types::ToSql};

use crate::{
    error::Failure,
    migrations::{self, MIGRATIONS},
    url::{Verification, split_verification},
};

const MAX_CONNECTIONS: usize = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Longer than the timeout of the server, which keeps the connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(40);

/// Plans are kept as long as the connection. The tables may be empty when they are made, and scans and joins of whole
/// tables would then become slow.
const SETTINGS: &str = "
    set plan_cache_mode = force_generic_plan;
    set enable_seqscan = off;
    set enable_hashjoin = off;
    set enable_mergejoin = off;
    set default_transaction_isolation = 'read committed';
    set lock_timeout = '5s';
    set statement_timeout = '30s';";

#[cfg(feature = "tls")]
fn manager(config: Config, verification: &Verification) -> Result<Manager> {
    Ok(Manager::from_config(config, crate::tls::connector(verification)?, RECYCLING))
}

#[cfg(not(feature = "tls"))]
fn manager(config: Config, verification: &Verification) -> Result<Manager> {
    if config.get_ssl_mode() == tokio_postgres::config::SslMode::Require
        || *verification != Verification::None
    {
        let reason = "this build does not support encrypted connections; enable the feature 'tls'";
        return Err(Error::new(ErrorKind::Unsupported, "connect", reason));
    }
    Ok(Manager::from_config(config, tokio_postgres::NoTls, RECYCLING))
}

const RECYCLING: ManagerConfig = ManagerConfig { recycling_method: RecyclingMethod::Fast };

/// A pool of connections.
#[derive(Debug, Clone)]
pub(crate) struct Database(Pool);

impl Database {
    pub(crate) fn new(url: &str) -> Result<Self> {
        let (url, verification) = split_verification(url);
        let mut config: Config = url.parse().map_err(|error| {
            let reason = "the URL is invalid; use postgres://user:password@host/database";
            Error::new(ErrorKind::Invalid, "connect", reason).with_source(error)
        })?;
        if config.get_application_name().is_none() {
            config.application_name("postrider");
        }
        config.keepalives_idle(Duration::from_secs(30)).tcp_user_timeout(Duration::from_secs(30));
        let manager = manager(config, &verification)?;
        let prepare = Hook::async_fn(|client: &mut deadpool_postgres::ClientWrapper, _| {
            Box::pin(async {
                let settings = timeout(CONNECT_TIMEOUT, client.batch_execute(SETTINGS)).await;
                let settings = settings.map_err(|_| HookError::message("it does not respond"))?;
                settings.map_err(HookError::Backend)
            })
        });
        let pool = Pool::builder(manager)
            .max_size(MAX_CONNECTIONS)
            // The first statements of a connection are slow, so few connections should be in use.
            .queue_mode(QueueMode::Lifo)
            .runtime(Runtime::Tokio1)
            .timeouts(Timeouts {
                wait: Some(STATEMENT_TIMEOUT),
                create: Some(CONNECT_TIMEOUT),
                recycle: None,
            })
            .post_create(prepare)
            .build();
        pool.map(Self).map_err(|error| {
            Error::new(ErrorKind::Internal, "connect", "cannot create the pool").with_source(error)
        })
    }

    pub(crate) async fn query(
        &self,
        sql: &str,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        let client = self.0.get().await.map_err(Failure::Connection)?;
        let query = async {
            let statement = client.prepare_cached(sql).await;
            let statement =
                statement.map_err(|error| Failure::Connection(PoolError::Backend(error)))?;
            client.query(&statement, values).await.map_err(Failure::Statement)
        };
        match timeout(STATEMENT_TIMEOUT, query).await {
            Ok(rows) => rows,
            Err(_) => {
                // The next statement would wait for this one.
                drop(Object::take(client));
                Err(Failure::Timeout)
            }
        }
    }

    pub(crate) async fn migrate(&self) -> Result<()> {
        migrations::apply(&mut self.connect().await?, MIGRATIONS).await
    }

    pub(crate) async fn missing_migrations(&self) -> Result<usize> {
        migrations::missing(&self.connect().await?, MIGRATIONS).await
    }

    pub(crate) async fn connect(&self) -> Result<Object> {
        self.0.get().await.map_err(|error| Failure::Connection(error).explain("connect"))
    }

    /// Frees the space of deleted messages. The server does it once a minute at most, and the table would grow until
    /// then.
    pub(crate) async fn vacuum_outbox(self) {
        let result = match self.0.get().await {
            Ok(client) => client.batch_execute("vacuum (truncate off) postrider.outbox").await,
            Err(_) => return,
        };
        if let Err(error) = result {
            tracing::warn!(error = %Escaped(&error), "cannot vacuum the outbox");
        }
    }
}
