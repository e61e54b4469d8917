//! Connections, migrations, and transactions of other drivers.

use std::{env, ops::RangeInclusive, slice, sync::Arc, time::Duration};

use chrono::DateTime;
use diesel::{sql_query, sql_types::Jsonb};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
use futures_util::future::join_all;
use postrider_core::{Address, Env, Envelope, ErrorKind, Message};
use postrider_patterns::store::{
    Changes, EventRecord, Expected, ItemChange, Lane, OutboxQuery, Store, Tenant,
};
use postrider_store_postgres::{MIGRATIONS, PostgresStore, migration_scripts, to_json};
use postrider_testkit::{
    proxy::{Direction, FaultProxy},
    wait::{eventually, eventually_async},
};
use sqlx::{AssertSqlSafe, Connection, PgConnection};
use tokio::time::timeout;

use crate::support::{TestDatabase, connect, execute, server_url};

fn publish(key: &str, body: &'static str) -> Changes {
    Changes::new().publish(key, Envelope::new(Address::queue("q"), Message::new(body)))
}

async fn assert_connect_fails(url: &str, kind: ErrorKind, reason: &str) {
    let error = PostgresStore::connect(url).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(reason), "{error}");
    assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
}

#[tokio::test]
async fn several_instances_create_the_tables_of_an_existing_database_once() {
    let database = TestDatabase::create().await;
    execute(&database.url, "create table orders (id int); insert into orders values (7)").await;
    let missing = async || PostgresStore::missing_migrations(&database.url).await.unwrap();
    assert_eq!(missing().await, MIGRATIONS.len());
    let stores = join_all((0..5).map(|_| database.open())).await;
    assert_eq!(missing().await, 0);
    for (number, store) in (1..).zip(&stores) {
        store.commit(Changes::new().append("j", number, "")).await.unwrap();
    }
    let client = connect(&database.url).await;
    for (table, rows) in [
        ("orders", 1),
        ("postrider.migrations", MIGRATIONS.len() as i64),
        ("postrider.journal", stores.len() as i64),
    ] {
        let count = client.query_one(&format!("select count(*) from {table}"), &[]).await.unwrap();
        assert_eq!(count.get::<_, i64>(0), rows, "{table}");
    }
    database.delete().await;
}

#[tokio::test]
async fn migrations_can_be_run_by_another_user() {
    let database = TestDatabase::create().await;
    let role = format!("{}_user", database.name);
    execute(&database.url, &format!("create role {role} login")).await;
    let url = database.url.replace("postgres@", &format!("{role}@"));
    assert_connect_fails(&url, ErrorKind::Unauthorized, "permission denied").await;

    let grants = format!(
        "grant usage on schema postrider to {role};
        grant select, insert, update, delete on all tables in schema postrider to {role}"
    );
    execute(&database.url, &format!("begin; {}; {grants}; commit", MIGRATIONS.concat())).await;
    let store = PostgresStore::connect(&url).await.unwrap();
    let item = ItemChange::put("k", "1", "").expect(Expected::Absent);
    store.commit(publish("k", "1").append("j", 1, "").item(item)).await.unwrap();
    assert_eq!(store.outbox(&OutboxQuery::all(10)).await.unwrap().len(), 1);
    drop(store);
    database.delete().await;
    execute(&server_url(), &format!("drop role {role}")).await;
}

#[tokio::test]
async fn explains_why_it_cannot_connect() {
    let database = TestDatabase::create().await;
    drop(database.open().await);
    execute(&database.url, "insert into postrider.migrations (version) values (1000)").await;
    assert_connect_fails(&database.url, ErrorKind::Unsupported, "update the program").await;
    database.delete().await;

    assert_connect_fails(&database.url, ErrorKind::NotFound, "does not exist").await;
    assert_connect_fails("postgres://u:s3cret@127.0.0.1:1/d", ErrorKind::Unavailable, "refused")
        .await;
    assert_connect_fails("postgres://u:s3cret@h:port/d", ErrorKind::Invalid, "URL").await;
}

#[tokio::test]
async fn commits_have_an_unknown_result_if_the_connection_breaks() {
    let database = TestDatabase::create().await;
    let direct = database.open().await;
    let address = database.url.split(['@', '/']).nth(3).unwrap();
    let proxy = FaultProxy::start(address.parse().unwrap()).await.unwrap();
    let url = database.url.replace(address, &proxy.address().to_string());
    let store = PostgresStore::connect(&url).await.unwrap();
    store.commit(Changes::new().append("j", 1, "")).await.unwrap();

    proxy.stall(Direction::ToClient);
    let cut = async {
        eventually_async(
            async || direct.journal("j", 2, 1).await.unwrap().len(),
            |entries| *entries > 0,
        )
        .await;
        proxy.cut();
    };
    let (committed, ()) = tokio::join!(store.commit(Changes::new().append("j", 2, "")), cut);
    assert_eq!(committed.unwrap_err().kind(), ErrorKind::Unknown);
    proxy.heal();
    let repeated = store.commit(Changes::new().append("j", 2, "")).await.unwrap_err();
    assert_eq!(repeated.kind(), ErrorKind::Conflict, "{repeated}");
    database.delete().await;
}

#[tokio::test]
async fn changes_join_transactions_of_other_drivers() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let mut client = PgConnection::connect(&database.url).await.unwrap();
    execute(&database.url, "create table orders (id int)").await;
    let item = || ItemChange::put("order", "7", "").expect(Expected::Absent);
    for (succeeds, changes) in
        [(true, publish("7", "1").item(item())), (false, publish("7", "2").item(item()))]
    {
        let mut tx = client.begin().await.unwrap();
        sqlx::query("insert into orders values (7)").execute(&mut *tx).await.unwrap();
        let query = sqlx::query("select postrider.commit($1)").bind(to_json(&changes).unwrap());
        match query.execute(&mut *tx).await {
            Ok(_) => tx.commit().await.unwrap(),
            Err(error) => {
                assert_eq!(error.as_database_error().unwrap().code().unwrap(), "PR409");
                tx.rollback().await.unwrap();
            }
        }
        let orders: i64 =
            sqlx::query_scalar("select count(*) from orders").fetch_one(&mut client).await.unwrap();
        assert_eq!(
            (orders, store.outbox(&OutboxQuery::all(10)).await.unwrap().len()),
            (1, 1),
            "{succeeds}"
        );
    }
    database.delete().await;
}

#[tokio::test]
async fn changes_join_transactions_of_diesel() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    execute(&database.url, "create table orders (id int primary key)").await;
    let mut client = AsyncPgConnection::establish(&database.url).await.unwrap();
    // An order and an item can be created once.
    for (order, item, succeeds) in [(7, "a", true), (7, "b", false), (8, "a", false)] {
        let item = ItemChange::put("order", item, "").expect(Expected::Absent);
        let changes = to_json(&publish("7", "1").item(item)).unwrap();
        let create = async |tx: &mut AsyncPgConnection| {
            sql_query(format!("insert into orders values ({order})")).execute(tx).await?;
            sql_query("select postrider.commit($1)").bind::<Jsonb, _>(changes).execute(tx).await
        };
        let created = client.transaction::<_, diesel::result::Error, _>(create).await;
        assert_eq!(created.is_ok(), succeeds, "{created:?}");
        assert_eq!(store.outbox(&OutboxQuery::all(10)).await.unwrap().len(), 1);
    }
    database.delete().await;
}

#[cfg(feature = "diesel-async010")]
#[tokio::test]
async fn dropped_transactions_of_diesel_make_no_other_commit_fail() {
    use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool::Pool};

    let database = TestDatabase::create().await;
    let store = database.open().await;
    let manager = AsyncDieselConnectionManager::<AsyncPgConnection>::new(&database.url);
    let pool = Pool::builder(manager).max_size(3).build().unwrap();
    let locking = || Changes::new().expect_stream("account/1", 0);
    let connections = join_all([pool.get(), pool.get(), pool.get()]).await;
    let (applied, mut has_applied) = tokio::sync::mpsc::unbounded_channel();
    // One has the lock when it is dropped, and two wait for it.
    let transactions = join_all(connections.into_iter().map(async |connection| {
        let hanging = async |tx: &mut AsyncPgConnection| {
            store.apply_in_diesel(tx, &locking()).await.unwrap();
            applied.send(()).unwrap();
            std::future::pending::<Result<(), diesel::result::Error>>().await
        };
        AsyncPgConnection::transaction(&mut connection.unwrap(), hanging).await
    }));
    let observer = connect(&database.url).await;
    let waiting = async {
        has_applied.recv().await;
        let sql = "select from pg_stat_activity where wait_event = 'advisory' and datname = current_database()";
        while observer.query(sql, &[]).await.unwrap().len() < 2 {}
    };
    tokio::select! {
        _ = transactions => unreachable!(),
        () = waiting => {}
    }
    store.commit(locking()).await.unwrap();
    database.delete().await;
}

#[tokio::test]
async fn messages_with_the_same_key_wait_for_open_transactions() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let mut client = connect(&database.url).await;
    let tx = client.transaction().await.unwrap();
    let json = to_json(&publish("a", "first")).unwrap().to_string();
    tx.execute("select postrider.commit($1::text::jsonb)", &[&json]).await.unwrap();

    store.commit(publish("b", "other")).await.unwrap();
    let mut same_key = Box::pin(store.commit(publish("a", "second")));
    assert!(timeout(Duration::from_millis(200), &mut same_key).await.is_err());
    tx.commit().await.unwrap();
    same_key.await.unwrap();
    let messages = store.outbox(&OutboxQuery::all(10)).await.unwrap();
    let bodies: Vec<_> =
        messages.iter().map(|message| message.message.envelope().unwrap().message.body).collect();
    assert_eq!(bodies, ["first", "other", "second"]);
    database.delete().await;
}

#[tokio::test]
async fn deleted_journals_contain_no_entries_of_open_transactions() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    store.commit(Changes::new().append("j", 1, "")).await.unwrap();
    let mut client = connect(&database.url).await;
    let tx = client.transaction().await.unwrap();
    let json = to_json(&Changes::new().append("j", 2, "")).unwrap().to_string();
    tx.execute("select postrider.commit($1::text::jsonb)", &[&json]).await.unwrap();

    let mut deletion = Box::pin(store.commit(Changes::new().delete_journal("j")));
    assert!(timeout(Duration::from_millis(200), &mut deletion).await.is_err());
    tx.commit().await.unwrap();
    deletion.await.unwrap();
    assert!(store.journal("j", 1, 10).await.unwrap().is_empty());
    database.delete().await;
}

const DUMP: &str = "select concat(
    (select json_agg(json_build_array(stream, version, data) order by position) from postrider.events),
    (select json_agg(j order by name, number) from postrider.journal j),
    (select json_agg(i order by key) from postrider.items i),
    (select json_agg(key order by id) from postrider.outbox))";

/// Returns one or two changes of a few keys, so that some of them conflict.
fn random_changes(env: &Env, kinds: RangeInclusive<u64>) -> Changes {
    let random = |range: RangeInclusive<u64>| {
        let size = (range.end() - range.start() + 1) as f64;
        range.start() + (env.random_unit() * size) as u64
    };
    let name = || random(1..=8).to_string();
    let version = || random(0..=8).clamp(1, 2);
    let item = |mut change: ItemChange| {
        let expected = [Expected::Any, Expected::Any, Expected::Absent, Expected::Version(1)];
        let lanes =
            [None, None, Some(Lane::default()), Some(Lane::new(Tenant::named("t"), name()))];
        change.lane = lanes[random(0..=3) as usize].clone().filter(|_| kinds.contains(&9));
        change.expect(expected[random(0..=3) as usize])
    };
    (0..random(1..=2)).fold(Changes::new(), |changes, _| match random(kinds.clone()) {
        0 | 1 => changes.event(EventRecord {
            stream: name(),
            version: version(),
            id: env.new_id(),
            event_type: "t".to_owned(),
            type_version: 1,
            time: DateTime::UNIX_EPOCH,
            data: random(1..=9).to_string().into(),
            origin: None,
        }),
        2 => changes.expect_stream(name(), random(0..=1)),
        3 => changes.delete_journal(name()),
        4 | 5 => changes.append(name(), version(), random(1..=9).to_string()),
        6 => changes.item(item(ItemChange::delete("k", name()))),
        9 => changes.erase_stream(name()),
        10 => changes.and(publish(&name(), "")),
        _ => changes.item(item(ItemChange::put("k", name(), random(1..=9).to_string()))),
    })
}

#[tokio::test]
async fn commits_in_groups_have_the_same_effects_as_single_ones() {
    let database = TestDatabase::create().await;
    drop(database.open().await);
    let mut client = connect(&database.url).await;
    // `postrider.commit` would take it from the changes.
    let format = &to_json(&Changes::new()).unwrap()["format"];
    client.batch_execute(&format!("set postrider.store_format = {format}")).await.unwrap();
    let mut together = 0;
    for seed in 0..400 {
        let env = Env::simulated(seed);
        // Events, journals, items, or all of them.
        let kinds = [0..=1, 4..=5, 6..=8, 0..=8][seed as usize % 4].clone();
        let sets: Vec<_> = (0..8)
            .map(|_| to_json(&random_changes(&env, kinds.clone())).unwrap().to_string())
            .collect();
        let (earlier, group) = sets.split_at(3);
        let mut tx = client.transaction().await.unwrap();
        let commit = "select postrider.commit_all($1::text::jsonb)";
        let mut results = Vec::new();
        for run in 0..2 {
            let mut attempt = tx.savepoint("run").await.unwrap();
            let mut conflicts = Vec::new();
            let singles = earlier.iter().chain(group.iter().filter(|_| run == 0));
            for set in singles {
                let single = attempt.savepoint("single").await.unwrap();
                match single.query_one(commit, &[&format!("[{set}]")]).await {
                    Ok(row) => {
                        conflicts.extend(row.get::<_, Vec<Option<String>>>(0));
                        single.commit().await.unwrap();
                    }
                    // It had written something before the conflict.
                    Err(error) => {
                        conflicts.push(Some(error.as_db_error().unwrap().message().to_owned()));
                    }
                }
            }
            if run == 1 {
                let grouped = attempt.savepoint("grouped").await.unwrap();
                match grouped.query_one(commit, &[&format!("[{}]", group.join(","))]).await {
                    Ok(row) => {
                        conflicts.extend(row.get::<_, Vec<Option<String>>>(0));
                        grouped.commit().await.unwrap();
                    }
                    // The store then commits them one by one.
                    Err(error) => {
                        assert_eq!(error.code().unwrap().code(), "PR409");
                        continue;
                    }
                }
            }
            let dump: String = attempt.query_one(DUMP, &[]).await.unwrap().get(0);
            results.push((conflicts, dump));
            attempt.rollback().await.unwrap();
        }
        if let [single, grouped] = &results[..] {
            assert_eq!(single, grouped, "seed {seed}");
            together += usize::from(grouped.0[3..].iter().all(Option::is_none));
        }
        tx.rollback().await.unwrap();
    }
    assert!(together > 10, "only {together} groups had no conflict");
    database.delete().await;
}

#[tokio::test]
async fn groups_of_the_store_have_the_same_effects_as_the_function_commit() {
    const CLEAR: &str =
        "delete from postrider.events; delete from postrider.journal; delete from postrider.items;
        delete from postrider.outbox;";
    let database = TestDatabase::create().await;
    execute(
        &database.url,
        &format!("alter database {} set synchronous_commit = off", database.name),
    )
    .await;
    let (store, client) = (database.open().await, connect(&database.url).await);
    let dump = async || client.query_one(DUMP, &[]).await.unwrap().get::<_, String>(0);
    for seed in 0..200 {
        let env = Env::simulated(seed);
        let kinds = [0..=2, 3..=5, 6..=13, 0..=13][seed as usize % 4].clone();
        let sets: Vec<_> = (0..12).map(|_| random_changes(&env, kinds.clone())).collect();
        let mut expected = Vec::new();
        client.batch_execute(CLEAR).await.unwrap();
        for changes in &sets {
            let json = to_json(changes).unwrap().to_string();
            expected.push(
                client.execute("select postrider.commit($1::text::jsonb)", &[&json]).await.is_ok(),
            );
        }
        let expected = (expected, dump().await);

        let mut succeeded = Vec::new();
        client.batch_execute(CLEAR).await.unwrap();
        for group in sets.chunks(1 + seed as usize % 3) {
            for result in join_all(group.iter().map(|changes| store.commit(changes.clone()))).await
            {
                let result = result
                    .map_err(|error| assert_eq!(error.kind(), ErrorKind::Conflict, "{error}"));
                succeeded.push(result.is_ok());
            }
        }
        assert_eq!((succeeded, dump().await), expected, "seed {seed}");
    }
    database.delete().await;
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn verifies_the_certificate_of_the_server() {
    let folder = env::var("POSTRIDER_POSTGRES_CERTIFICATES").expect("the variable is set");
    let database = TestDatabase::create().await;
    let url = |host: &str, options: &str| {
        format!(
            "{}?{}",
            database.url.replace("127.0.0.1", host),
            options.replace("FOLDER", &folder)
        )
    };
    for options in ["sslmode=require", "sslmode=verify-full&sslrootcert=FOLDER/ca.pem"] {
        drop(PostgresStore::connect(&url("localhost", options)).await.unwrap());
    }
    let any_name = url("127.0.0.1", "sslmode=verify-ca&sslrootcert=FOLDER/ca.pem");
    drop(PostgresStore::connect(&any_name).await.unwrap());
    for (host, options, reason) in [
        ("localhost", "sslmode=verify-full", "UnknownIssuer"),
        ("localhost", "sslrootcert=system", "UnknownIssuer"),
        ("localhost", "sslmode=verify-ca&sslrootcert=FOLDER/stranger.pem", "UnknownIssuer"),
        ("127.0.0.1", "sslrootcert=FOLDER/ca.pem", "not valid for name"),
        ("localhost", "sslmode=verify-full&sslrootcert=FOLDER/stranger.pem", "UnknownIssuer"),
    ] {
        assert_connect_fails(&url(host, options), ErrorKind::Unavailable, reason).await;
    }
    assert_connect_fails(
        &url("localhost", "sslrootcert=missing"),
        ErrorKind::Invalid,
        "sslrootcert",
    )
    .await;
    database.delete().await;
}

#[tokio::test]
async fn each_schema_has_its_own_tables_functions_and_locks() {
    let database = TestDatabase::create().await;
    let open = async |schema| {
        PostgresStore::connect(&format!("{}?schema={schema}", database.url)).await.unwrap()
    };
    // A keyword, and the name of a variable in the functions.
    let (billing, others) = (open("billing").await, [open("order").await, open("changes").await]);
    let client = connect(&database.url).await;
    assert!(
        client
            .query("select from pg_namespace where nspname = 'postrider'", &[])
            .await
            .unwrap()
            .is_empty()
    );

    let changes =
        publish("a", "").expect_stream("s", 0).item(ItemChange::put("postrider.k", "a", ""));
    let json = to_json(&changes).unwrap().to_string();
    client.batch_execute("begin").await.unwrap();
    client.execute("select billing.commit($1::text::jsonb)", &[&json]).await.unwrap();
    for store in others.iter().chain([&database.open().await]) {
        store.commit(changes.clone()).await.unwrap();
        store.commit(changes.clone().erase_stream("s")).await.unwrap();
        assert_eq!(store.outbox(&OutboxQuery::all(10)).await.unwrap().len(), 2);
    }
    client.batch_execute("commit").await.unwrap();
    assert_eq!(billing.outbox(&OutboxQuery::all(10)).await.unwrap().len(), 1);
    assert_eq!(billing.item("postrider.k", "a").await.unwrap().unwrap().version, 1);
    database.delete().await;
}

#[tokio::test]
async fn a_shared_store_joins_a_transaction_in_its_own_schema() {
    let database = TestDatabase::create().await;
    let mut connection = PgConnection::connect(&database.url).await.unwrap();
    for parameters in ["", "?schema=order", "?schema=eu-west"] {
        let store = PostgresStore::connect(&format!("{}{parameters}", database.url)).await;
        let store: Arc<dyn Store> = Arc::new(store.unwrap());
        let statement = AssertSqlSafe(PostgresStore::of(&store).unwrap().commit_statement());
        let mut tx = connection.begin().await.unwrap();
        let changes = to_json(&publish("a", "")).unwrap();
        sqlx::query(statement).bind(changes).execute(&mut *tx).await.unwrap();
        assert!(store.outbox(&OutboxQuery::all(10)).await.unwrap().is_empty());
        tx.commit().await.unwrap();
        assert_eq!(store.outbox(&OutboxQuery::all(10)).await.unwrap().len(), 1);
    }
    connection.close().await.unwrap();
    database.delete().await;
}

#[tokio::test]
async fn uses_an_empty_schema_that_an_administrator_has_created() {
    let database = TestDatabase::create().await;
    let role = format!("{}_user", database.name);
    execute(&database.url, &format!("create role {role} login")).await;
    let url = database.url.replace("postgres@", &format!("{role}@"));
    for (schema, url) in [("postrider", url.clone()), ("billing", format!("{url}?schema=billing"))]
    {
        execute(
            &database.url,
            &format!("create schema {schema}; grant usage, create on schema {schema} to {role}"),
        )
        .await;
        let store = PostgresStore::connect(&url).await.unwrap();
        store.commit(publish("a", "")).await.unwrap();
    }

    let url = format!("{}?schema=printed", database.url);
    execute(
        &database.url,
        &format!("create schema printed; {}", migration_scripts(&url).unwrap().concat()),
    )
    .await;
    assert_eq!(PostgresStore::missing_migrations(&url).await.unwrap(), 0);
    database.delete().await;
    execute(&server_url(), &format!("drop role {role}")).await;
}

#[tokio::test]
async fn a_migration_that_waits_for_a_transaction_lets_others_write() {
    let database = TestDatabase::create().await;
    execute(&database.url, MIGRATIONS[0]).await;
    let holder = connect(&database.url).await;
    holder.batch_execute("begin; select from postrider.outbox").await.unwrap();
    let write = async {
        let client = connect(&database.url).await;
        let waits =
            "select from pg_locks where not granted and relation = 'postrider.outbox'::regclass
            and database = (select oid from pg_database where datname = current_database())";
        eventually_async(async || client.query(waits, &[]).await.unwrap().len(), |rows| *rows > 0)
            .await;
        client
            .batch_execute("set lock_timeout = '30s'; delete from postrider.items")
            .await
            .unwrap();
        holder.batch_execute("commit").await.unwrap();
    };
    tokio::join!(database.open(), write);
    database.delete().await;
}

#[tokio::test]
async fn accepts_only_encodings_that_store_all_keys() {
    let latin = TestDatabase::create_with("template template0 locale 'C' encoding 'LATIN1'").await;
    assert_connect_fails(&latin.url, ErrorKind::Unsupported, "LATIN1").await;
    latin.delete().await;

    let bytes =
        TestDatabase::create_with("template template0 locale 'C' encoding 'SQL_ASCII'").await;
    let (store, put) = (bytes.open().await, || ItemChange::put("k", "注文", ""));
    store.commit(Changes::new().item(put())).await.unwrap();
    store.commit(Changes::new().item(put()).item(put())).await.unwrap();
    assert_eq!(store.item("k", "注文").await.unwrap().unwrap().version, 3);
    bytes.delete().await;
}

#[tokio::test]
async fn plans_for_empty_tables_do_not_read_a_later_backlog() {
    const BACKLOG: &str = "
        insert into postrider.items
        select 'saga', n, 1, '', '2000-01-01', null, 'other', 'order' from generate_series(1, 5000) n;
        insert into postrider.outbox (key, data, tenant) select n, '', 'other' from generate_series(1, 5000) n;
        insert into postrider.outbox (key, data, tenant) select 'k', '', 'own' from generate_series(1, 5000) n;";
    const READ: &str = "select (
        (select sum(idx_tup_read) from pg_stat_user_indexes) + (select sum(seq_tup_read) from pg_stat_user_tables))::bigint";
    for prepare in ["", "vacuum analyze"] {
        let database = TestDatabase::create().await;
        let (store, client) = (database.open().await, connect(&database.url).await);
        client.batch_execute(prepare).await.unwrap();
        let (lane, owner, lease) = (
            Lane::new(Tenant::named("own"), "order"),
            Env::system().new_id(),
            Duration::from_secs(60),
        );
        let query = OutboxQuery::new([lane.tenant.clone()], 10);
        for change in ["", BACKLOG] {
            client.batch_execute(change).await.unwrap();
            let saga = ItemChange::put("saga", "own", "")
                .due_at(DateTime::UNIX_EPOCH)
                .in_lane(lane.clone());
            store.commit(Changes::new().item(saga.clone())).await.unwrap();
            store.commit(Changes::new().item(saga.expect(Expected::Version(1)))).await.unwrap();
            assert_eq!(
                store
                    .claim_in("saga", Some(slice::from_ref(&lane)), owner, lease, 10)
                    .await
                    .unwrap()
                    .len(),
                1
            );
            store.renew("saga", owner, lease).await.unwrap();
            store.claim_in("saga", None, owner, lease, 10).await.unwrap();
            store
                .commit(
                    Changes::new()
                        .item(ItemChange::delete("saga", "own").expect(Expected::Version(3))),
                )
                .await
                .unwrap();
            store.outbox(&query).await.unwrap();
            store.outbox(&query.clone().with_key("k")).await.unwrap();
        }
        // A session reports its statistics when it ends.
        drop(store);
        let sessions = "select from pg_stat_activity where datname = current_database() and application_name = 'postrider'";
        eventually_async(
            async || client.query(sessions, &[]).await.unwrap().len(),
            |rows| *rows == 0,
        )
        .await;
        let read: i64 = client.query_one(READ, &[]).await.unwrap().get(0);
        assert!((40..500).contains(&read), "{read} rows were read after {prepare:?}");
        database.delete().await;
    }
}

mod tag_pgbouncer {
    use postrider_patterns::store::EventQuery;

    use super::*;

    #[tokio::test]
    async fn leaves_nothing_in_the_sessions_of_a_pooler() {
        const STATE: &str = "select concat_ws(' ', (select count(*) from pg_prepared_statements),
            (select count(*) from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()),
            (select string_agg(name, ' ') from pg_settings where source = 'session'
                and name <> all ('{application_name,client_encoding,DateStyle,TimeZone,standard_conforming_strings}')))";
        let database = TestDatabase::create().await;
        let level = format!(
            "alter database {} set default_transaction_isolation = serializable",
            database.name
        );
        execute(&database.url, &level).await;
        let store = PostgresStore::connect(&database.pooled_url()).await.unwrap();
        let query = EventQuery::all(1);
        join_all((0..20).map(async |key| {
            let changes = publish(&key.to_string(), "").expect_stream("s", 0);
            store.commit(changes.clone()).await.unwrap();
            store.commit(changes.append("j", 2, "")).await.unwrap_err();
            store.events(&query).await.unwrap();
            // Cancels a statement.
            let _sent = futures_util::poll!(store.events(&query));
        }))
        .await;

        // Open transactions keep their sessions, so these are all four of the pool.
        let clients = join_all((0..4).map(async |_| connect(&database.pooled_url()).await)).await;
        for client in &clients {
            client.batch_execute("begin").await.unwrap();
            assert_eq!(client.query_typed(STATE, &[]).await.unwrap()[0].get::<_, &str>(0), "0 0");
        }
        database.delete().await;
    }
}

#[tokio::test]
async fn remembers_a_full_disk_although_other_changes_succeed() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let fill = "create function no_space() returns trigger language plpgsql as
            $$ begin raise exception 'could not extend file' using errcode = 'disk_full'; end $$;
        create trigger no_space before insert on postrider.journal for each row execute function no_space()";
    execute(&database.url, fill).await;
    store.commit(Changes::new().append("j", 2, "")).await.unwrap_err();
    assert_eq!(store.last_disk_full(), None, "a conflict");
    let error = store.commit(Changes::new().append("j", 1, "")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    store.commit(Changes::new().item(ItemChange::put("k", "1", ""))).await.unwrap();
    assert!(store.last_disk_full().is_some());
    drop(store);
    database.delete().await;
}

#[tokio::test]
async fn keeps_its_connection_through_a_proxy_that_closes_idle_ones() {
    let database = TestDatabase::create().await;
    database.open().await;
    let server = database.url.split(['@', '/']).nth(3).unwrap();
    let proxy = FaultProxy::start(server.parse().unwrap()).await.unwrap();
    proxy.close_idle_after(Duration::from_secs(10));
    let url = database.url.replace(server, &proxy.address().to_string());
    let _store = PostgresStore::connect(&url).await.unwrap();
    let silent = connect(&url).await;
    eventually(|| (silent.is_closed(), proxy.connections()), |it| *it == (true, 1)).await;
    database.delete().await;
}

#[tokio::test]
async fn refuses_tables_that_were_restored_in_part() {
    let database = TestDatabase::create().await;
    database.open().await.commit(publish("a", "")).await.unwrap();
    for (omission, cause) in [
        ("alter table postrider.outbox alter id restart", "the value of the sequence"),
        ("drop table postrider.journal", "the table 'journal'"),
        ("delete from postrider.migrations", "the rows of the table 'migrations'"),
    ] {
        execute(&database.url, omission).await;
        assert_connect_fails(&database.url, ErrorKind::Unsupported, cause).await;
    }
    database.delete().await;
}

#[tokio::test]
async fn concurrent_lookups_each_get_their_own_item() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let even =
        (0..100).step_by(2).map(|key| ItemChange::put("k", key.to_string(), key.to_string()));
    store.commit(even.fold(Changes::new(), Changes::item)).await.unwrap();
    let check = async |number: u32| {
        let key = if number == 7 { "\0".to_owned() } else { (number % 100).to_string() };
        let item = store.item("k", &key).await.unwrap();
        assert_eq!(
            item.map(|it| it.data.to_vec()),
            number.is_multiple_of(2).then(|| key.into_bytes())
        );
    };
    join_all((0..300).map(check)).await;
    database.delete().await;
}
