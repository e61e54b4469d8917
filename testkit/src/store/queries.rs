//! Queries select the right data, and restore it exactly.

use postrider_patterns::store::{Changes, Item, ItemChange, ItemQuery, Store};
use uuid::Uuid;

use super::{
    Database, Test,
    support::{KIND, commit, journal, message, messages, put},
};

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(restores_any_data_and_any_key),
        Test::new(items_are_selected_by_prefix_key_and_owner),
        Test::new(journals_are_read_in_parts),
    ]
}

/// In the order of their bytes. They contain wildcards, quotes, and texts that differ only in case or normalization.
const KEYS: [&str; 20] = [
    "",
    "\n",
    " ",
    "\"",
    "%",
    "%a",
    "'",
    "A",
    "\\",
    "_",
    "a",
    "a ",
    "aa",
    "a\u{308}",
    "a\u{fffd}",
    "b",
    "ä",
    "א",
    "\u{fffd}",
    "🦀\u{10ffff}",
];

async fn keys(store: &dyn Store, query: ItemQuery) -> Vec<String> {
    store.items(&query).await.unwrap().into_iter().map(|item| item.key).collect()
}

async fn restores_any_data_and_any_key(database: Database) {
    let store = &*database.open().await;
    let data: Vec<u8> = (0..=255).collect();
    for key in KEYS.iter().rev() {
        let changes =
            Changes::new().append(*key, 1, data.clone()).publish(*key, message(data.clone()));
        let changes = changes.item(put(*key, data.clone()));
        commit(store, changes.item(ItemChange::put(*key, "same key", ""))).await;
    }
    assert_eq!(keys(store, ItemQuery::new(KIND, usize::MAX)).await, KEYS);
    let messages = messages(store).await;
    assert!(messages.iter().map(|message| &*message.key).eq(KEYS.into_iter().rev()));
    assert!(messages.iter().all(|stored| stored.envelope().unwrap() == message(data.clone())));
    for (index, key) in KEYS.into_iter().enumerate() {
        assert_eq!(journal(store, key).await, std::slice::from_ref(&data));
        assert_eq!(keys(store, ItemQuery::new(key, 10)).await, ["same key"], "kind {key:?}");
        let with_prefix: Vec<_> = KEYS.into_iter().filter(|other| other.starts_with(key)).collect();
        let query = ItemQuery::new(KIND, usize::MAX);
        assert_eq!(keys(store, query.clone().with_prefix(key)).await, with_prefix);
        let after = if key.is_empty() { &KEYS } else { &KEYS[index + 1..] };
        assert_eq!(keys(store, query.with_after(key)).await, after);
    }
}

async fn items_are_selected_by_prefix_key_and_owner(database: Database) {
    let store = &*database.open().await;
    let (owner, other) = (Uuid::from_u128(1), Uuid::from_u128(2));
    let changes =
        Changes::new().item(put("a1", "").owned_by(owner)).item(put("a2", "").owned_by(other));
    let changes = changes.item(put("a3", "3").owned_by(owner)).item(put("b", "").owned_by(owner));
    commit(store, changes.item(put("c", "")).item(ItemChange::put("other", "a1", ""))).await;
    let query = |max| ItemQuery::new(KIND, max);
    for (query, expected) in [
        (query(2), &["a1", "a2"][..]),
        (query(0), &[]),
        (query(9).with_prefix("a"), &["a1", "a2", "a3"]),
        (query(9).with_after("a2"), &["a3", "b", "c"]),
        (query(9).with_after("a2").with_prefix("a"), &["a3"]),
        (query(9).with_after("a").with_prefix("b"), &["b"]),
        (query(9).with_after("b").with_prefix("a"), &[]),
        (query(9).owned_by(owner), &["a1", "a3", "b"]),
        (query(1).owned_by(owner).with_after("a1").with_prefix("a"), &["a3"]),
        (query(9).owned_by(Uuid::nil()), &[]),
        (query(2).with_skip(1), &["a2", "a3"]),
        (query(2).with_skip(1).with_after("a1").owned_by(owner), &["b"]),
        (ItemQuery::new("missing", 9), &[]),
    ] {
        assert_eq!(keys(store, query.clone()).await, expected, "{query:?}");
    }
    let counts =
        [store.count_items(KIND).await.unwrap(), store.count_items("missing").await.unwrap()];
    assert_eq!(counts, [5, 0]);
    let found = store.items(&query(1).with_after("a2")).await.unwrap();
    let (key, data) = ("a3".to_owned(), "3".into());
    assert_eq!(found, [Item { key, version: 1, data, due: None, owner: Some(owner) }]);
}

async fn journals_are_read_in_parts(database: Database) {
    let store = &*database.open().await;
    let numbers = 1..=4_u64;
    let append =
        |changes: Changes, number: u64| changes.append("journal", number, number.to_string());
    commit(store, numbers.fold(Changes::new(), append)).await;
    for (from, max, expected) in [
        (0, 2, &["1", "2"][..]),
        (2, 2, &["2", "3"]),
        (4, usize::MAX, &["4"]),
        (5, 1, &[]),
        (1, 0, &[]),
        (u64::MAX, usize::MAX, &[]),
    ] {
        assert_eq!(store.journal("journal", from, max).await.unwrap(), expected);
    }
    assert!(journal(store, "missing").await.is_empty());
}
