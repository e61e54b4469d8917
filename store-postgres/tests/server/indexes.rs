//! The indexes of searches are built apart from the start and the writers.

use std::time::Duration;

use futures_util::future::join;
use postrider_core::ErrorKind;
use postrider_patterns::store::{Changes, ItemChange, Store, has_indexes};
use postrider_store_postgres::{MIGRATIONS, PostgresStore, index_statements};
use postrider_testkit::wait::eventually_async;
use tokio::time::sleep;

use crate::support::{TestDatabase, connect, execute, server_url};

/// With the tables alone.
async fn without_indexes() -> TestDatabase {
    let database = TestDatabase::create().await;
    execute(&database.url, &MIGRATIONS.concat()).await;
    database
}

#[tokio::test]
async fn a_build_holds_up_no_start_or_commit_and_is_repeated_after_an_interruption() {
    let database = without_indexes().await;
    // A build waits for this transaction.
    let writer = connect(&database.url).await;
    writer
        .batch_execute("begin; insert into postrider.items values ('k', '', 1, '')")
        .await
        .unwrap();
    let (store, observer) = (database.open().await, connect(&database.url).await);
    assert!(!has_indexes(&store).await.unwrap());
    let interrupt = async {
        let waiting = "select pid from pg_stat_progress_create_index
            where datname = current_database() and phase = 'waiting for writers before build'";
        while observer.query(waiting, &[]).await.unwrap().is_empty() {
            sleep(Duration::from_millis(20)).await;
        }
        let other = database.open().await;
        other.commit(Changes::new().item(ItemChange::put("saga", "a", ""))).await.unwrap();
        assert_eq!(other.backlog_up_to("saga", 5).await.unwrap()[0].count, 1);
        observer
            .batch_execute(&format!("select pg_cancel_backend(pid) from ({waiting}) it"))
            .await
            .unwrap();
    };
    assert!(join(store.build_indexes(), interrupt).await.0.is_err());
    assert!(!has_indexes(&database.open().await).await.unwrap());

    writer.batch_execute("commit").await.unwrap();
    let check = index_statements(&database.url).unwrap().pop().unwrap();
    let error = observer.batch_execute(&check).await.unwrap_err();
    assert!(format!("{error:?}").contains("has left postrider.items_status"), "{error:?}");
    let other = database.open().await;
    let (first, second) = join(store.build_indexes(), other.build_indexes()).await;
    first.and(second).unwrap();
    assert!(has_indexes(&store).await.unwrap() && has_indexes(&other).await.unwrap());
    database.delete().await;
}

#[tokio::test]
async fn a_user_who_does_not_own_the_tables_uses_the_indexes_of_an_administrator() {
    let database = without_indexes().await;
    let user = format!("user_{}", database.name);
    let grants = format!(
        "create role {user}; grant usage on schema postrider to {user};
        grant select, insert, update, delete on all tables in schema postrider to {user}"
    );
    execute(&database.url, &grants).await;
    let url = format!("{}?options=-c%20role%3D{user}", database.url);
    let store = PostgresStore::connect(&url).await.unwrap();
    assert_eq!(store.build_indexes().await.unwrap_err().kind(), ErrorKind::Unauthorized);
    for statement in index_statements(&url).unwrap() {
        execute(&database.url, &statement).await;
    }
    store.build_indexes().await.unwrap();
    assert!(has_indexes(&store).await.unwrap());
    store.commit(Changes::new().item(ItemChange::put("saga", "a", ""))).await.unwrap();
    database.delete().await;
    execute(&server_url(), &format!("drop role {user}")).await;
}

#[tokio::test]
async fn a_relation_of_the_user_with_the_name_of_an_index_stays_and_is_reported() {
    for own in [
        "create table postrider.orders (status text); create index items_status on postrider.orders (status)",
        "create index items_status on postrider.items (lane)",
        "create table postrider.items_status ()",
    ] {
        let database = without_indexes().await;
        let client = connect(&database.url).await;
        client.batch_execute(own).await.unwrap();
        let identity = async || {
            let sql = "select 'postrider.items_status'::regclass::oid";
            client.query_one(sql, &[]).await.unwrap().get::<_, u32>(0)
        };
        let (before, store) = (identity().await, database.open().await);
        let built = store.build_indexes().await;
        assert_eq!(identity().await, before, "{own}");
        let error = built.unwrap_err().to_string();
        assert!(error.contains("postrider.items_status") && error.contains("rename"), "{error}");
        assert!(!has_indexes(&store).await.unwrap());
        client.batch_execute("select 'postrider.items_waiting'::regclass").await.unwrap();
        let check = index_statements(&database.url).unwrap().pop().unwrap();
        let error = client.batch_execute(&check).await.unwrap_err();
        assert!(format!("{error:?}").contains("items_status"), "{error:?}");

        client.batch_execute("alter table postrider.items_status rename to own").await.unwrap();
        store.build_indexes().await.unwrap();
        client.batch_execute(&check).await.unwrap();
        database.delete().await;
    }
}

async fn outlasts_the_timeouts_of_its_sessions(database: &TestDatabase, url: &str) {
    const TIMEOUTS: &str =
        "pg_settings where name in ('statement_timeout', 'lock_timeout', 'transaction_timeout')";
    let (writer, observer) = (connect(&database.url).await, connect(&database.url).await);
    let limits = format!(
        "select string_agg(format('alter database {} set %s = 3000;', name), '') from {TIMEOUTS}",
        database.name
    );
    let limits: String = writer.query_one(&limits, &[]).await.unwrap().get(0);
    writer.batch_execute(&limits).await.unwrap();
    let store = PostgresStore::connect(url).await.unwrap();
    writer.batch_execute("begin; lock postrider.items in row exclusive mode").await.unwrap();
    let end_writer = async {
        let building =
            "select from pg_stat_progress_create_index where datname = current_database()";
        eventually_async(async || observer.query(building, &[]).await.unwrap().len(), |it| *it > 0)
            .await;
        sleep(Duration::from_millis(3_500)).await;
        writer.batch_execute("commit").await.unwrap();
    };
    let built = join(store.build_indexes(), end_writer).await.0;
    assert!(built.is_ok(), "{built:?}");

    // A pooler hands out its sessions in turn.
    let other = connect(url).await;
    for _ in 0..8 {
        let lifted = format!("select name from {TIMEOUTS} and setting <> '3000'");
        assert!(other.query_typed(&lifted, &[]).await.unwrap().is_empty());
    }
    database.delete().await;
}

#[tokio::test]
async fn no_timeout_cancels_a_build() {
    let database = without_indexes().await;
    outlasts_the_timeouts_of_its_sessions(&database, &database.url).await;
}

mod tag_pgbouncer {
    use super::*;

    #[tokio::test]
    async fn no_timeout_cancels_a_build_and_other_clients_keep_theirs() {
        let database = without_indexes().await;
        outlasts_the_timeouts_of_its_sessions(&database, &database.pooled_url()).await;
    }
}
