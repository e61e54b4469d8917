//! Tests that a plan for small tables uses the right indexes. A connection keeps it while they grow.

use std::{collections::BTreeSet, env};

use postrider_core::Env;
use postrider_patterns::store::{EventQuery, INDEXES, ItemQuery, ItemSearch, Position};
use tokio_postgres::{Client, SimpleQueryMessage};
use uuid::Uuid;

use crate::{PostgresStore, outlook, search};

/// Returns the names of the indexes in the plan.
async fn indexes(client: &Client, types: &[&str], sql: &str) -> String {
    let nulls = vec!["null"; types.len()].join(",");
    let sql = format!(
        "prepare it({}) as {sql}; explain execute it({nulls}); deallocate it",
        types.join(",")
    );
    let mut names = BTreeSet::new();
    for message in client.simple_query(&sql).await.unwrap() {
        if let SimpleQueryMessage::Row(row) = message {
            let line = row.get(0).unwrap();
            assert!(!line.contains("Seq Scan"), "{sql}");
            let name = line.split_once("using ").and_then(|it| it.1.split(' ').next());
            names.extend(name.map(str::to_owned));
        }
    }
    Vec::from_iter(names).join(" ")
}

#[tokio::test]
#[ignore = "needs a server"]
async fn searches_use_their_indexes() {
    let url = env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL is not set");
    let name = format!("test_{}", Env::system().new_id().simple());
    let store = PostgresStore::connect(&format!("{url}?schema={name}")).await.unwrap();
    let connection = store.database.connect().await.unwrap();
    let used = async |types: &[&str], sql: String| {
        indexes(&connection.client, types, &store.database.schema.rewrite(&sql)).await
    };
    let types = ["text", "bytea", "bytea", "bytea", "text", "bigint", "bigint"];
    let task = "postrider.task";
    for index in 0..INDEXES {
        for variant in 0..8 {
            let mut search = ItemSearch::new(task, index, b"", 1);
            search.is_descending = variant & 1 != 0;
            search.after = (variant & 2 != 0).then(Position::default);
            search.max_bytes = if variant & 4 == 0 { usize::MAX } else { 1 };
            for sql in [search::search(&search), search::count(&search)] {
                assert_eq!(
                    used(&types, sql).await,
                    format!("items_key{}", index + 1),
                    "{search:?}"
                );
            }
        }
    }
    let of_category = EventQuery::all(1).in_categories(["user/".to_owned()]).limited();
    for query in [of_category.clone(), of_category.newest_first()] {
        let types = ["text", "text[]", "bigint", "bigint", "bigint"];
        for sql in [search::events(&query), search::small_events(&query)] {
            assert_eq!(used(&types, sql).await, "events_category");
        }
    }
    assert_eq!(
        used(&["text[]", "int[]", "text[]"], outlook::SQL.clone()).await,
        "events_category events_pkey items_due items_pkey outbox_pkey"
    );
    let counted = used(&["text", "bigint"], search::limited_count()).await;
    assert_eq!(counted, "items_backlog items_owner");

    // At some sizes, the index of owners has one level more than the primary key.
    let page = search::page(&ItemQuery::new(task, 1).owned_by(Uuid::nil()));
    let types =
        ["text", "text", "text", "text", "bigint", "uuid", "bigint", "timestamptz", "bigint"];
    assert_eq!(
        used(&types, search::page(&ItemQuery::new(task, 1).by_due_time())).await,
        "items_due"
    );
    for round in 0..8 {
        assert_eq!(used(&types, page.clone()).await, "items_owner", "after {round} thousand tasks");
        let run_tasks = format!(
            "insert into {name}.items (kind, key, version, data, owner)
                select '{task}', lpad(({round}000 + n)::text, 36, '0'), 1, '', '{}' from generate_series(1, 1000) n;
            update {name}.items set data = 'running' where owner is not null;
            update {name}.items set owner = null where owner is not null",
            Uuid::max()
        );
        connection.client.batch_execute(&run_tasks).await.unwrap();
    }
    connection.client.batch_execute(&format!("drop schema {name} cascade")).await.unwrap();
}
