//! The behaviour suite of all stores, also behind `PgBouncer` in transaction mode.

mod support;

use std::{process::ExitCode, sync::Arc};

use async_trait::async_trait;
use postrider_patterns::store::Store;
use postrider_store_postgres::PostgresStore;
use postrider_testkit::store::{TestDatabase, run_each};

/// Ends some connections of the store. From the first call on, one of 1,000 new events causes a serialization failure or a
/// deadlock.
const FAILURES: &str = "
    do $do$ begin
        if to_regproc('fail') is null then
            create function fail() returns trigger language plpgsql as $$
            begin
                if random() < 0.001 then
                    raise exception using errcode = case when random() < 0.5 then '40001' else '40P01' end;
                end if;
                return new;
            end $$;
            create trigger fail before insert on postrider.events for each row execute function fail();
        end if;
    end $do$;
    select pg_terminate_backend(pid) from pg_stat_activity
    where datname = current_database() and application_name = 'postrider' and random() < 0.1";

/// The database, and the URL for its stores.
struct Database(support::TestDatabase, String);

#[async_trait]
impl TestDatabase for Database {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(PostgresStore::connect(&self.1).await.unwrap())
    }

    async fn disturb(&self) {
        support::execute(&self.0.url, FAILURES).await;
    }

    async fn delete(&self) {
        self.0.delete().await;
    }
}

async fn database(url: fn(&support::TestDatabase) -> String) -> Arc<dyn TestDatabase> {
    let database = support::TestDatabase::create().await;
    let url = url(&database);
    Arc::new(Database(database, url))
}

fn main() -> ExitCode {
    run_each(&[
        ("direct", || Box::pin(database(|database| database.url.clone()))),
        ("tag_pgbouncer", || Box::pin(database(support::TestDatabase::pooled_url))),
    ])
}
