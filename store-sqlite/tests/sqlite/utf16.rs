//! Files whose text is UTF-16. SQLite fixes the encoding when a program creates the file.

use postrider_patterns::store::{
    Changes, IndexKeys, ItemChange, ItemQuery, ItemSearch, Lane, Store, Tenant,
};
use postrider_store_sqlite::{SqliteStore, rusqlite::Connection};

/// Each encoding sorts them differently.
const NAMES: [&str; 7] = ["a", "a ", "ab", "aĀ", "aя", "a\u{ff21}", "a\u{1f600}"];

/// Returns the answers to all queries that compare text.
async fn answers(encoding: &str) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let create = format!("pragma encoding = '{encoding}'; create table orders (id integer)");
    Connection::open(&path).unwrap().execute_batch(&create).unwrap();
    let store = SqliteStore::open(&path).await.unwrap();
    let mut answers = Vec::new();
    for kind in ["saga", "finished_saga", "view/orders"] {
        for (index, key) in NAMES.into_iter().enumerate() {
            let item = ItemChange::put(kind, key, "").in_lane(Lane::new(Tenant::named(key), ""));
            let item = item.indexed_by(IndexKeys::default().with(0, [u8::from(index > 4)]));
            store.commit(Changes::new().item(item)).await.unwrap();
        }
        let mut query = ItemQuery::new(kind, 1).with_prefix("a");
        while let Some(item) = store.items(&query).await.unwrap().pop() {
            answers.push(format!("{kind}: {}", item.key));
            query.after = item.key;
        }
        let mut lanes = store.backlog_up_to(kind, 10).await.unwrap();
        lanes.sort_by(|a, b| a.lane.cmp(&b.lane));
        answers.push(format!("{kind}: {lanes:?}"));
        for is_descending in [false, true] {
            let mut search = ItemSearch::new(kind, 0, b"", 1);
            search.is_descending = is_descending;
            while let Some(found) = store.search(&search).await.unwrap().pop() {
                answers.push(format!("{kind} by index: {}", found.item.key));
                search.after = Some(found.position());
            }
        }
    }
    answers
}

#[tokio::test]
async fn lists_are_the_same_as_in_utf8() {
    let expected = answers("utf-8").await;
    for encoding in ["utf-16le", "utf-16be"] {
        assert_eq!(answers(encoding).await, expected, "{encoding}");
    }
}
