use std::time::Duration;

use clap::{Args, ValueEnum};
use postrider::{postgres, sqlite, store::Tenants, transport_postgres, transport_sqlite};
use tokio::time::timeout;

use super::{
    connection::{BrokerOption, StoreOption, UsageError},
    output::printable,
    services::Services,
};
use crate::Result;

const BROKER_TIME: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(flatten)]
    broker: BrokerOption,
    /// Print the SQL instead, so that an administrator can run it. For PostgreSQL, it uses the schema of --store or --broker
    #[arg(long, value_name = "DATABASE")]
    print: Option<Database>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Database {
    Sqlite,
    Postgres,
    PostgresBroker,
    SqliteBroker,
}

pub(crate) async fn run(Arguments { store, broker, print }: Arguments) -> Result<String> {
    let migrations = match print {
        Some(Database::Sqlite) => sqlite::MIGRATIONS.iter().map(|sql| (*sql).to_owned()).collect(),
        Some(Database::SqliteBroker) => {
            transport_sqlite::MIGRATIONS.iter().map(|sql| (*sql).to_owned()).collect()
        }
        Some(Database::Postgres) => {
            postgres::migration_scripts(store.postgres_url().unwrap_or("postgres://"))?
        }
        Some(Database::PostgresBroker) => transport_postgres::migration_scripts(
            broker.postgres_url().as_deref().unwrap_or("postgres://"),
        )?,
        None => return migrate(store, broker).await,
    };
    let scripts = migrations.iter().zip(1..);
    Ok(scripts
        .map(|(sql, number)| format!("-- Migration {number}\nbegin;\n{sql}commit;\n"))
        .collect())
}

async fn migrate(store: StoreOption, broker: BrokerOption) -> Result<String> {
    let broker_has_tables = broker.has_tables();
    if !store.is_set() && broker.is_set() && !broker_has_tables {
        let reason = "no store, and only a postgres:// or sqlite: broker has tables; add --store URL, or set POSTRIDER_STORE";
        return Err(UsageError(reason).into());
    }
    let mut output = String::new();
    if store.is_set() || !broker_has_tables {
        store.clone().migrate().await?;
        output += "the tables are up to date\n";
    }
    if broker_has_tables {
        broker.clone().migrate().await?;
        output += "the tables of the broker are up to date\n";
    }
    if store.is_set() && broker.is_set() {
        let tenants = Tenants::new(&store.open_any().await?);
        let services = Services { broker, ..Services::of_environment() };
        let recording = services.with(async |broker, _| Ok(tenants.record_broker(broker).await?));
        // The tables are migrated in any case, and the first start records the broker too.
        let recorded = timeout(BROKER_TIME, recording)
            .await
            .unwrap_or_else(|_| Err("the broker does not answer".into()));
        if let Err(error) = recorded {
            eprintln!(
                "warning: the broker was not recorded in the store: {}",
                printable(&error.to_string())
            );
        }
    }
    Ok(output)
}
