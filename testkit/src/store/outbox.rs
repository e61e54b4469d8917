//! Messages leave the outbox in the order of their commits.

use std::collections::BTreeSet;

use chrono::DateTime;
use futures_util::future;
use postrider_patterns::store::{Changes, OutboxMessage, Store, Topics};
use tokio::task::yield_now;

use super::{
    Database, Test,
    support::{KIND, body, commit, message, messages, put},
};

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(messages_are_read_in_order_until_they_are_published),
        Test::new(messages_of_a_key_appear_in_order),
        Test::new(subscribers_are_notified_of_new_work),
    ]
}

fn publish(body: &'static str) -> Changes {
    Changes::new().publish("key", message(body))
}

fn published(ids: impl IntoIterator<Item = u64>) -> Changes {
    let mut changes = Changes::new();
    changes.published.extend(ids);
    changes
}

async fn messages_are_read_in_order_until_they_are_published(database: Database) {
    let store = database.open().await;
    commit(&*store, publish("1").publish("other key", message("2")).publish("key", message("3")))
        .await;
    commit(&*store, publish("4")).await;
    let all = messages(&*store).await;
    let [first, second, third, fourth] = [0, 1, 2, 3].map(|index| all[index].id);
    assert!(all.is_sorted_by_key(|message| message.id));
    let bodies: Vec<_> = all.iter().map(body).collect();
    assert_eq!(bodies, ["1", "2", "3", "4"]);
    assert_eq!(store.messages(first, 2).await.unwrap(), all[1..3]);
    assert!(store.messages(u64::MAX, usize::MAX).await.unwrap().is_empty());

    commit(&*store, published([second, fourth, u64::MAX])).await;
    // A relay may still look for messages after the last one that it has published.
    drop(store);
    let store = &*database.open().await;
    commit(store, publish("5")).await;
    let ids: Vec<_> = messages(store).await.iter().map(|message| message.id).collect();
    assert_eq!(ids[..2], [first, third]);
    assert!(ids[2] > fourth, "the ID of a deleted message is used again");
    commit(store, published(ids)).await;
    assert!(messages(store).await.is_empty());
}

async fn messages_of_a_key_appear_in_order(database: Database) {
    const WRITERS: usize = 6;
    const COMMITS: usize = 30;
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let stores = [database.open().await, database.open().await];
    let writers = (0..WRITERS).map(|writer| {
        let stores = stores.clone();
        tokio::spawn(async move {
            for number in 0..COMMITS {
                let body = format!("{writer} {number:03}");
                let changes = Changes::new().publish(KEYS[number % KEYS.len()], message(body));
                commit(&*stores[number % 2], changes).await;
            }
        })
    });
    let writers = future::try_join_all(writers);
    let read = read_while_committed(&*stores[0], WRITERS * COMMITS);
    let (written, read) = future::join(writers, read).await;
    written.unwrap();
    for key in KEYS {
        let of_key = || read.iter().filter(|message| message.key == key);
        assert!(
            of_key().is_sorted_by_key(|message| message.id),
            "a lower ID of '{key}' appeared late"
        );
        for writer in 0..WRITERS {
            let bodies = of_key().map(body);
            let own = bodies.filter(|body| body.starts_with(format!("{writer} ").as_bytes()));
            assert!(own.is_sorted(), "a later commit with the key '{key}' has a lower ID");
        }
    }
}

/// Returns messages in the order in which a relay reads them.
async fn read_while_committed(store: &dyn Store, total: usize) -> Vec<OutboxMessage> {
    let (mut ids, mut read) = (BTreeSet::new(), Vec::new());
    while read.len() < total {
        let new = messages(store).await.into_iter().filter(|message| ids.insert(message.id));
        read.extend(new);
        yield_now().await;
    }
    read
}

async fn subscribers_are_notified_of_new_work(database: Database) {
    let store = &*database.open().await;
    let mut work = store.subscribe(Topics::work("outbox") | Topics::work(KIND));
    // A store may wake once without a reason, when it begins to listen to other processes.
    let mut early = 0;
    for count in 1..=20 {
        let read = async {
            work.next().await;
            messages(store).await.len()
        };
        let ((), found) = future::join(commit(store, publish("")), read).await;
        early += usize::from(found < count);
        work.take();
    }
    assert!(early <= 1, "the notification came before the message");
    let due = DateTime::UNIX_EPOCH;
    commit(store, Changes::new().item(put("due", "").due_at(due))).await;
    work.next().await;
    let ids: Vec<_> = messages(store).await.iter().map(|message| message.id).collect();
    let mut needless = 0;
    for half in ids.chunks(10) {
        commit(store, published(half.to_vec()).item(put("not due", ""))).await;
        needless += usize::from(!work.take().is_empty());
    }
    assert!(needless <= 1, "deleted messages are no work");
}
