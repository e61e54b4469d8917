use std::sync::Arc;

use postrider_core::{Error, ErrorKind, Result};
use postrider_patterns::{
    service::connect_until_signal,
    store::{InMemoryStore, Store},
};

use crate::Options;

/// Opens the [`Store`] at `url`. Cancellation safe.
///
/// | URL | feature | store |
/// |---|---|---|
/// | `memory:` | | a new one in the memory of this process |
/// | `sqlite:shop.db` | `sqlite` | a file, which is created if it does not exist |
/// | `postgres://user:password@host/database` | `postgres` | the schema `postrider` of a database, or that of `?schema=` |
///
/// With `?wait_for_broker=60`, a store in PostgreSQL waits for its server as [the broker](crate::connect()) does.
///
/// For transactions with your own tables, pass the result to `SqliteStore::of` or `PostgresStore::of`.
///
/// # Errors
///
/// [`ErrorKind::Unsupported`] for a URL that this build does not support, and the errors of the store.
/// [`ErrorKind::Closed`] after a signal, as for [`connect`](crate::connect()).
///
/// # Example
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// use postrider::Changes;
///
/// let store = postrider::store("memory:").await.unwrap();
/// store.commit(Changes::new().append("orders/7", 1, "created")).await.unwrap();
/// # }
/// ```
pub async fn store(url: &str) -> Result<Arc<dyn Store>> {
    connect_until_signal(open(url, &Options::default())).await
}

/// Opens a store with the [credentials](Options::with_credentials), the [client certificate](crate::Tls::with_identity_callback)
/// and the [`wait_for_broker`](Options::wait_for_broker) of `options`. Those in the URL take precedence. Only PostgreSQL uses them.
/// Requires the feature `postgres`. Cancellation safe.
///
/// # Errors
///
/// As [`store`]. [`ErrorKind::Unsupported`] for the options that [`connect_with`](crate::connect_with) refuses for PostgreSQL.
#[cfg(feature = "postgres")]
pub async fn store_with(url: &str, options: Options) -> Result<Arc<dyn Store>> {
    connect_until_signal(open(url, &options)).await
}

// Opening a database waits.
#[allow(clippy::unused_async, unused_variables, reason = "depends on the features")]
pub(crate) async fn open(url: &str, options: &Options) -> Result<Arc<dyn Store>> {
    let scheme = url.split(':').next().unwrap_or_default();
    match &*scheme.to_ascii_lowercase() {
        "memory" => Ok(Arc::new(InMemoryStore::default())),
        #[cfg(feature = "sqlite")]
        "sqlite" => {
            let path = postrider_sqlite::file_of(url)?;
            Ok(Arc::new(postrider_store_sqlite::SqliteStore::open(path).await?))
        }
        #[cfg(feature = "postgres")]
        "postgres" | "postgresql" => {
            let options = crate::connect_other::convert(options)?;
            let mut parsed = postrider_postgres::Url::parse(url)?;
            parsed.wait_for_broker.get_or_insert(options.wait_for_broker);
            // A program with one URL for both may open its store before its broker.
            let connect = || {
                postrider_store_postgres::PostgresStore::connect_with_secrets(
                    url,
                    options.secrets.clone(),
                )
            };
            Ok(Arc::new(parsed.wait_for_server(connect).await?))
        }
        scheme => Err(unsupported(scheme)),
    }
}

fn unsupported(scheme: &str) -> Error {
    let feature = match scheme {
        "sqlite" => "sqlite",
        "postgres" | "postgresql" => "postgres",
        // Does not repeat the URL, because it may contain a password.
        _ => {
            let reason = "the URL must begin with memory:, sqlite: or postgres:";
            return Error::new(ErrorKind::Unsupported, "open", reason);
        }
    };
    let reason = format!("this build does not support {scheme}:; enable the feature '{feature}'");
    Error::new(ErrorKind::Unsupported, "open", reason)
}

#[cfg(test)]
mod tests {
    #[cfg(feature = "sqlite")]
    use postrider_patterns::store::Changes;

    use super::*;

    #[test]
    fn names_the_feature_for_an_unsupported_database() {
        let error = unsupported("postgresql");
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.message().ends_with("enable the feature 'postgres'"), "{error}");
    }

    #[cfg(feature = "sqlite")]
    #[tokio::test]
    async fn rejects_options_and_missing_paths_of_sqlite() {
        for url in ["sqlite:", "sqlite:shop.db?mode=ro"] {
            assert_eq!(store(url).await.unwrap_err().kind(), ErrorKind::Invalid);
        }
    }

    #[cfg(feature = "sqlite")]
    #[tokio::test]
    async fn an_opened_store_takes_part_in_own_transactions() {
        use postrider_store_sqlite::SqliteStore;

        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("test.db").display());
        let opened = store(&url).await.unwrap();
        let append = Changes::new().append("j", 1, "");
        let sqlite = SqliteStore::of(&opened).unwrap();
        sqlite.grouped_transaction(move |tx| tx.apply(&append)).await.unwrap();
        assert_eq!(opened.journal("j", 1, 10).await.unwrap().len(), 1);

        let error = SqliteStore::of(&store("memory:").await.unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
    }

    #[cfg(feature = "sqlite")]
    #[tokio::test]
    async fn opens_files_with_and_without_slashes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("test.db");
        for (prefix, number) in [("sqlite:", 1), ("SQLite://", 2)] {
            let store = store(&format!("{prefix}{}", path.display())).await.unwrap();
            store.commit(Changes::new().append("j", number, "")).await.unwrap();
        }
    }
}
