//! Commits are atomic, and only one of several concurrent writers succeeds.

use std::{sync::Arc, time::Duration};

use futures_util::future;
use postrider_core::{Address, Envelope, ErrorKind, Message};
use postrider_patterns::{
    idempotency::is_noticed_by_undo,
    store::{Changes, Expected, ItemChange, Store},
};
use tokio::{sync::Barrier, time::sleep};

use super::{
    Database, Test,
    support::{
        KIND, assert_fails, body, commit, item, items, journal, message, messages, put, try_commit,
    },
};

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(applies_all_changes_or_none),
        Test::new(journal_entries_have_consecutive_numbers),
        Test::new(items_change_only_at_the_expected_version),
        Test::new(commits_depend_on_the_versions_of_other_items),
        Test::new(changes_of_one_commit_are_applied_in_order),
        Test::new(one_of_several_writers_appends_an_entry),
        Test::new(concurrent_increments_are_all_counted),
        Test::new(concurrent_commits_do_not_mix),
        Test::new(cancelled_commits_have_all_effects_or_none),
        Test::new(large_commits_succeed),
        Test::new(reopened_stores_contain_all_commits),
        Test::new(commits_are_prepared_in_the_task_of_their_caller),
    ]
}

async fn commits_are_prepared_in_the_task_of_their_caller(database: Database) {
    let store = &*database.open().await;
    let is_noticed = is_noticed_by_undo(store, Changes::new().item(put("a", "1"))).await;
    assert!(is_noticed.expect("a commit"), "`commit` must write what `Changes::prepared` returns");
}

async fn applies_all_changes_or_none(database: Database) {
    let store = &*database.open().await;
    let first = Changes::new().append("new", 1, "1").append("old", 1, "1");
    let first = first.item(put("a", "1")).item(put("b", "1")).publish("key", message("1"));
    commit(store, first).await;
    let contents = || async {
        let journals = [journal(store, "new").await, journal(store, "old").await];
        (journals, items(store).await, messages(store).await)
    };
    let before = contents().await;

    let changes = || {
        let changes = Changes::new().append("new", 2, "2").delete_journal("old");
        let changes = changes.item(put("a", "2")).item(ItemChange::delete(KIND, "b"));
        let mut changes = changes.publish("key", message("2"));
        changes.published.push(before.2[0].id);
        changes
    };
    let nowhere = Envelope::new(Address::queue(""), Message::new(""));
    for (invalid, kind) in [
        (changes().append("new", 2, ""), ErrorKind::Conflict),
        (changes().item(put("a", "").expect(Expected::Absent)), ErrorKind::Conflict),
        (changes().item(put("c", "").expect(Expected::Version(1))), ErrorKind::Conflict),
        (changes().item(put("NUL \0", "")), ErrorKind::Invalid),
        (changes().publish("key", nowhere), ErrorKind::Invalid),
    ] {
        assert_fails(store, invalid, kind).await;
        assert_eq!(contents().await, before);
    }

    commit(store, changes()).await;
    let ([new, old], items, messages) = contents().await;
    assert_eq!((new, old), (vec!["1".into(), "2".into()], Vec::new()));
    let items: Vec<_> = items.iter().map(|item| (&*item.key, item.version, &*item.data)).collect();
    assert_eq!(items, [("a", 2, &b"2"[..])]);
    let bodies: Vec<_> = messages.iter().map(body).collect();
    assert_eq!(bodies, ["2"]);
}

async fn journal_entries_have_consecutive_numbers(database: Database) {
    let store = &*database.open().await;
    let append = |number| Changes::new().append("journal", number, number.to_string());
    assert_fails(store, append(0), ErrorKind::Conflict).await;
    assert_fails(store, append(2), ErrorKind::Conflict).await;
    commit(store, append(1)).await;
    assert_fails(store, append(1), ErrorKind::Conflict).await;
    assert_fails(store, append(3), ErrorKind::Conflict).await;
    assert_fails(store, append(2).append("journal", 4, ""), ErrorKind::Conflict).await;
    commit(store, append(2).append("journal", 3, "3")).await;
    assert_eq!(journal(store, "journal").await, ["1", "2", "3"]);

    commit(store, Changes::new().delete_journal("journal").delete_journal("missing")).await;
    assert_fails(store, append(4), ErrorKind::Conflict).await;
    commit(store, append(1)).await;
    assert_eq!(journal(store, "journal").await, ["1"]);
}

async fn items_change_only_at_the_expected_version(database: Database) {
    let store = &*database.open().await;
    let delete = || ItemChange::delete(KIND, "a");
    for (change, expected, version) in [
        (put("a", ""), Expected::Version(1), Err(None)),
        (delete(), Expected::Version(1), Err(None)),
        (delete(), Expected::Any, Ok(None)),
        (delete(), Expected::Absent, Ok(None)),
        (put("a", ""), Expected::Absent, Ok(Some(1))),
        (put("a", ""), Expected::Absent, Err(Some(1))),
        (delete(), Expected::Absent, Err(Some(1))),
        (put("a", ""), Expected::Version(2), Err(Some(1))),
        (put("a", ""), Expected::Version(1), Ok(Some(2))),
        (put("a", ""), Expected::Any, Ok(Some(3))),
        (put("a", ""), Expected::Version(u64::MAX), Err(Some(3))),
        (delete(), Expected::Version(2), Err(Some(3))),
        (delete(), Expected::Version(3), Ok(None)),
        (put("a", ""), Expected::Any, Ok(Some(1))),
    ] {
        let changes = Changes::new().item(change.expect(expected));
        let succeeds = try_commit(store, &changes).await;
        let found = item(store, "a").await.map(|item| item.version);
        assert_eq!(if succeeds { Ok(found) } else { Err(found) }, version, "{changes:?}");
    }
}

async fn commits_depend_on_the_versions_of_other_items(database: Database) {
    let store = &*database.open().await;
    commit(store, Changes::new().item(put("a", "kept"))).await;
    for (key, version, succeeds) in [("a", 1, true), ("a", 2, false), ("b", 1, false)] {
        let written = format!("{key} {version}");
        let changes = Changes::new().item(put(written.clone(), "")).expect_item(KIND, key, version);
        assert_eq!(try_commit(store, &changes).await, succeeds, "{written}");
        assert_eq!(item(store, &written).await.is_some(), succeeds, "{written}");
    }
    assert_eq!(item(store, "a").await.map(|item| item.version), Some(1));
    // The requirement concerns the state before the commit.
    let changes = Changes::new().item(put("a", "new")).expect_item(KIND, "a", 1);
    assert!(try_commit(store, &changes).await);
    assert!(!try_commit(store, &changes).await);
}

async fn changes_of_one_commit_are_applied_in_order(database: Database) {
    let store = &*database.open().await;
    let at = |version| put("a", "").expect(Expected::Version(version));
    let changes = Changes::new().append("journal", 1, "").delete_journal("journal");
    let changes = changes.item(put("a", "").expect(Expected::Absent)).item(at(1)).item(at(2));
    commit(store, changes).await;
    assert_eq!(item(store, "a").await.map(|item| item.version), Some(3));
    assert!(journal(store, "journal").await.is_empty());

    let replace = Changes::new().item(ItemChange::delete(KIND, "a"));
    commit(store, replace.item(put("a", "new").expect(Expected::Absent))).await;
    assert_eq!(item(store, "a").await.map(|item| item.version), Some(1));
}

async fn one_of_several_writers_appends_an_entry(database: Database) {
    const WRITERS: usize = 8;
    const ENTRIES: u64 = 20;
    let barrier = Arc::new(Barrier::new(WRITERS));
    let stores = [database.open().await, database.open().await];
    let writers = (0..WRITERS).map(|writer| {
        let (store, barrier) = (Arc::clone(&stores[writer % 2]), Arc::clone(&barrier));
        tokio::spawn(async move {
            let mut appended = Vec::new();
            for number in 1..=ENTRIES {
                barrier.wait().await;
                let changes = Changes::new().append("journal", number, writer.to_string());
                if try_commit(&*store, &changes).await {
                    appended.push((number, writer.to_string()));
                }
            }
            appended
        })
    });
    let appended = future::join_all(writers).await.into_iter().flat_map(|writer| writer.unwrap());
    let mut appended: Vec<_> = appended.collect();
    appended.sort_unstable();
    let numbers = appended.iter().map(|(number, _)| *number);
    assert!(numbers.eq(1..=ENTRIES), "each entry has one writer: {appended:?}");
    let writers: Vec<_> = appended.into_iter().map(|(_, writer)| writer).collect();
    assert_eq!(journal(&*stores[0], "journal").await, writers);
}

async fn concurrent_increments_are_all_counted(database: Database) {
    const INCREMENTS: u64 = 10;
    let stores = [database.open().await, database.open().await];
    let writers = (0..8).map(|writer| {
        let store = Arc::clone(&stores[writer % 2]);
        tokio::spawn(async move {
            for _ in 0..INCREMENTS {
                while !increment(&*store).await {}
            }
        })
    });
    let writers = future::try_join_all(writers).await.unwrap().len() as u64;
    let item = item(&*stores[0], "counter").await.unwrap();
    let total = writers * INCREMENTS;
    assert_eq!((item.data, item.version), (total.to_string().into(), total));
}

/// Returns false if another writer was faster.
async fn increment(store: &dyn Store) -> bool {
    let (value, expected) = match item(store, "counter").await {
        Some(item) => {
            (String::from_utf8_lossy(&item.data).parse().unwrap(), Expected::Version(item.version))
        }
        None => (0, Expected::Absent),
    };
    let change = put("counter", (value + 1_u64).to_string()).expect(expected);
    try_commit(store, &Changes::new().item(change)).await
}

/// Half of the writers change the items in the opposite order, which causes deadlocks in some databases.
async fn concurrent_commits_do_not_mix(database: Database) {
    const WRITERS: u64 = 8;
    const COMMITS: u64 = 10;
    let stores = [database.open().await, database.open().await];
    let writers = (0..WRITERS).map(|writer| {
        let store = Arc::clone(&stores[usize::from(writer % 4 < 2)]);
        tokio::spawn(async move {
            for number in 0..COMMITS {
                let [a, b] = ["a", "b"].map(|key| put(key, format!("{writer} {number}")));
                let (first, second) = if writer % 2 == 0 { (a, b) } else { (b, a) };
                commit(&*store, Changes::new().item(first).item(second)).await;
                assert_same_data(&*store).await;
            }
        })
    });
    future::try_join_all(writers).await.unwrap();
    let versions: Vec<_> = items(&*stores[0]).await.iter().map(|item| item.version).collect();
    assert_eq!(versions, [WRITERS * COMMITS; 2]);
}

async fn assert_same_data(store: &dyn Store) {
    let items = items(store).await;
    assert_eq!(items.len(), 2);
    assert_eq!(items[0].data, items[1].data, "the items belong to different commits");
}

async fn cancelled_commits_have_all_effects_or_none(database: Database) {
    let store = &*database.open().await;
    for number in 0..20 {
        let changes = Changes::new().item(put(format!("{number} a"), ""));
        let cancelled = async {
            // The first future is dropped after one poll.
            if number > 0 {
                sleep(Duration::from_micros(500 * number)).await;
            }
        };
        tokio::select! {
            biased;
            committed = store.commit(changes.item(put(format!("{number} b"), ""))) => committed.unwrap(),
            () = cancelled => {}
        }
    }
    commit(store, Changes::new().item(put("last a", "")).item(put("last b", ""))).await;
    let items = items(store).await;
    for pair in items.chunks(2) {
        let numbers: Vec<_> = pair.iter().map(|item| item.key.split_once(' ').unwrap().0).collect();
        assert!(numbers.len() == 2 && numbers[0] == numbers[1], "half of a commit: {numbers:?}");
    }
}

async fn large_commits_succeed(database: Database) {
    const COUNT: u64 = 1_000;
    let store = &*database.open().await;
    let large = vec![0; 4 * 1024 * 1024];
    let mut changes = Changes::new().publish("large", message(large.clone()));
    changes = changes.item(put("large", large.clone())).append("large", 1, large.clone());
    for number in 1..=COUNT {
        changes = changes.append("many", number, "").item(put(number.to_string(), ""));
        changes = changes.publish(number.to_string(), message(""));
    }
    commit(store, changes).await;
    assert_eq!(journal(store, "large").await, std::slice::from_ref(&large));
    assert_eq!(item(store, "large").await.unwrap().data, large);
    let messages = messages(store).await;
    assert_eq!(body(&messages[0]), large);
    let counts = [messages.len(), items(store).await.len(), journal(store, "many").await.len() + 1];
    assert_eq!(counts, [COUNT as usize + 1; 3]);
}

async fn reopened_stores_contain_all_commits(database: Database) {
    let store = database.open().await;
    let changes = Changes::new().append("journal", 1, "1").item(put("a", "1"));
    commit(&*store, changes.publish("key", message("1"))).await;
    drop(store);
    let store = &*database.open().await;
    assert_fails(store, Changes::new().append("journal", 1, "2"), ErrorKind::Conflict).await;
    assert_eq!(journal(store, "journal").await, ["1"]);
    assert_eq!(item(store, "a").await.map(|item| (item.version, item.data)), Some((1, "1".into())));
    assert_eq!(messages(store).await[0].envelope().unwrap(), message("1"));
}
