//! Items that are due have one owner at a time.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::future;
use postrider_core::{Env, ErrorKind};
use postrider_patterns::{
    idempotency::{Claim, ClaimStatus, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore},
    store::{Changes, Expected, Item, ItemChange, OutlookQuery, Store},
};
use tokio::time::sleep;
use uuid::Uuid;

use super::{
    Database, Test,
    support::{KIND, assert_fails, commit, item, items, message, messages, put, try_commit},
};

/// Longer than any test.
const LONG: Duration = Duration::from_secs(3_600);

const SHORT: Duration = Duration::from_millis(100);

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(claims_the_longest_due_first),
        Test::new(the_outlook_shows_what_is_due),
        Test::new(leases_of_decades_are_not_shortened),
        Test::new(expired_claims_are_taken_over),
        Test::new(renewed_claims_do_not_expire),
        Test::new(concurrent_callers_claim_different_items),
        Test::new(items_are_completed_once_although_leases_expire),
        Test::new(repeated_requests_are_not_handled_while_the_first_still_runs),
    ]
}

fn owner(number: usize) -> Uuid {
    Uuid::from_u128(number as u128)
}

/// An item that is due since this second of 1970.
fn due(key: impl Into<String>, second: i64) -> ItemChange {
    put(key, "data").due_at(DateTime::from_timestamp(second, 0).unwrap())
}

async fn claim(store: &dyn Store, owner: Uuid, lease: Duration, max: usize) -> Vec<Item> {
    store.claim(KIND, owner, lease, max).await.unwrap()
}

async fn wait_for_claim(store: &dyn Store, owner: Uuid, lease: Duration) -> Item {
    loop {
        match claim(store, owner, lease, 1).await.pop() {
            Some(item) => return item,
            None => sleep(Duration::from_millis(5)).await,
        }
    }
}

async fn leases_of_decades_are_not_shortened(database: Database) {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3_600);
    let store = &*database.open().await;
    commit(store, Changes::new().item(due("a", 1)).item(due("b", 2))).await;
    for lease in [40 * YEAR, Duration::MAX] {
        let item = claim(store, owner(1), lease, 1).await.remove(0);
        assert!(item.due > Some(Env::system().timestamp() + 39 * YEAR), "{item:?}");
    }
}

async fn claims_the_longest_due_first(database: Database) {
    let store = &*database.open().await;
    let changes =
        Changes::new().item(due("a", 3)).item(due("b", 1)).item(due("c", 2).owned_by(owner(9)));
    let changes = changes.item(due("future", 1 << 33)).item(put("never", ""));
    let changes = changes.item(put("latest", "").due_at(DateTime::<Utc>::MAX_UTC));
    let other_kind = ItemChange::put("other", "d", "").due_at(DateTime::UNIX_EPOCH);
    commit(store, changes.item(other_kind)).await;
    let keys = |items: Vec<Item>| items.into_iter().map(|item| item.key).collect::<Vec<_>>();
    assert!(claim(store, owner(1), LONG, 0).await.is_empty());
    let before = Env::system().timestamp();
    let claimed = claim(store, owner(1), LONG, 2).await;
    for item in &claimed {
        let Item { version, data, due, owner, .. } = item;
        assert_eq!((*version, &data[..], *owner), (2, &b"data"[..], Some(self::owner(1))));
        assert!(*due > Some(before), "{item:?}");
    }
    let stored = items(store).await;
    assert!(claimed.iter().all(|item| stored.contains(item)));
    assert_eq!(keys(claimed), ["b", "c"]);
    assert_eq!(keys(claim(store, owner(2), LONG, 2).await), ["a"]);
    assert!(claim(store, owner(3), LONG, 2).await.is_empty());
}

async fn expired_claims_are_taken_over(database: Database) {
    let store = &*database.open().await;
    commit(store, Changes::new().item(due("a", 1))).await;
    let start = Env::system().now();
    let first = wait_for_claim(store, owner(1), SHORT).await;
    let second = wait_for_claim(store, owner(2), LONG).await;
    // Databases and processes can have different clocks.
    assert!(start.elapsed() > SHORT / 2, "the claim expired too early");
    assert_eq!((second.version, second.owner), (first.version + 1, Some(owner(2))));

    let write = |item: &Item| put("a", "new").expect(Expected::Version(item.version));
    assert_fails(store, Changes::new().item(write(&first)), ErrorKind::Conflict).await;
    // The first owner has no claim that it could renew.
    store.renew(KIND, owner(1), Duration::ZERO).await.unwrap();
    assert!(claim(store, owner(3), LONG, 1).await.is_empty());
    commit(store, Changes::new().item(write(&second))).await;
    let item = item(store, "a").await.unwrap();
    assert_eq!(
        (item.due, item.owner),
        (None, None),
        "a change replaces the due time and the owner"
    );
}

async fn renewed_claims_do_not_expire(database: Database) {
    let store = &*database.open().await;
    let changes = Changes::new().item(due("a", 1)).item(due("b", 2)).item(due("c", 3));
    let other_kind = ItemChange::put("other", "a", "").due_at(DateTime::UNIX_EPOCH);
    commit(store, changes.item(other_kind)).await;
    let claimed = claim(store, owner(1), SHORT, 2).await;
    store.claim("other", owner(1), Duration::ZERO, 1).await.unwrap();
    store.renew(KIND, owner(1), LONG).await.unwrap();
    sleep(SHORT).await;
    assert_eq!(claim(store, owner(2), LONG, 3).await.len(), 1);
    assert_eq!(store.claim("other", owner(2), LONG, 1).await.unwrap().len(), 1);
    for item in claimed {
        let change = ItemChange::delete(KIND, item.key).expect(Expected::Version(item.version));
        commit(store, Changes::new().item(change)).await;
    }
}

async fn concurrent_callers_claim_different_items(database: Database) {
    const ITEMS: i64 = 200;
    let stores = [database.open().await, database.open().await];
    let changes = (0..ITEMS).fold(Changes::new(), |changes, n| changes.item(due(n.to_string(), n)));
    commit(&*stores[0], changes).await;
    let callers = (0..8).map(|caller| {
        let store = Arc::clone(&stores[caller % 2]);
        tokio::spawn(async move {
            let mut claimed = Vec::new();
            // Returns fewer items while other callers claim.
            while items(&*store).await.iter().any(|item| item.owner.is_none()) {
                claimed.extend(claim(&*store, owner(caller), LONG, 5).await);
            }
            claimed.into_iter().map(|item| item.key).collect::<Vec<_>>()
        })
    });
    let claimed = future::try_join_all(callers).await.unwrap().concat();
    assert_eq!(claimed.len(), ITEMS as usize, "some items have several owners");
    assert_eq!(claimed.into_iter().collect::<BTreeSet<_>>().len(), ITEMS as usize);
}

async fn items_are_completed_once_although_leases_expire(database: Database) {
    const ITEMS: i64 = 50;
    let stores = [database.open().await, database.open().await];
    let changes = (0..ITEMS).fold(Changes::new(), |changes, n| changes.item(due(n.to_string(), n)));
    commit(&*stores[0], changes).await;
    let workers = (0..6).map(|worker| {
        let store = Arc::clone(&stores[worker % 2]);
        tokio::spawn(async move {
            // Increases, so that the test ends on a slow machine too.
            let mut lease = Duration::from_millis(1);
            while !items(&*store).await.is_empty() {
                let claimed = claim(&*store, owner(worker), lease, 10).await;
                sleep(Duration::from_millis(10)).await;
                for Item { key, version, .. } in claimed {
                    let done = ItemChange::delete(KIND, &*key).expect(Expected::Version(version));
                    let changes = Changes::new().item(done).publish(&*key, message(""));
                    try_commit(&*store, &changes).await;
                }
                lease = (2 * lease).min(LONG);
            }
        })
    });
    future::try_join_all(workers).await.unwrap();
    let completed = messages(&*stores[0]).await;
    let keys: BTreeSet<_> = completed.iter().map(|message| &message.key).collect();
    assert_eq!((completed.len(), keys.len()), (ITEMS as usize, ITEMS as usize));
}

async fn repeated_requests_are_not_handled_while_the_first_still_runs(database: Database) {
    let stores = [database.open().await, database.open().await];
    let servers = [0, 1, 0, 1].map(|store| DurableIdempotencyStore::new(&stores[store]));
    let claim =
        |key: usize, server| Claim::new(IdempotencyKey::new([&key.to_string()]), owner(server));
    let claim_all = async |key| {
        let claims = servers.iter().cloned().enumerate().map(|(server, keys)| {
            let claim = claim(key, server);
            tokio::spawn(async move { keys.claim(&claim, LONG).await.unwrap() })
        });
        future::try_join_all(claims).await.unwrap()
    };
    for key in 0..20 {
        let statuses = claim_all(key).await;
        let first = statuses.iter().position(|status| *status == ClaimStatus::Claimed);
        let first = first.expect("a server handles the request");
        let running = statuses.iter().filter(|status| **status == ClaimStatus::InProgress);
        assert_eq!(running.count(), servers.len() - 1, "{statuses:?}");
        servers[first].complete(&claim(key, first), None).await.unwrap();
        assert!(claim_all(key).await.iter().all(|status| *status == ClaimStatus::Completed(None)));
    }
}

async fn the_outlook_shows_what_is_due(database: Database) {
    let (store, other) = (database.open().await, database.open().await);
    let queries = [OutlookQuery::new(KIND).with_versions(), OutlookQuery::new("outbox")];
    let assert_outlook = async |exists: bool, is_due: bool, versions, has_messages: bool| {
        let [items, outbox] = other.outlook(&queries).await.unwrap().try_into().unwrap();
        let found = [items.exists, items.is_due, outbox.exists, outbox.is_due];
        let expected = [exists, is_due, has_messages, has_messages];
        assert_eq!((found, items.mark), (expected, Some(versions)));
    };
    assert_outlook(false, false, 0, false).await;
    store.commit(Changes::new().item(put("never", "data"))).await.unwrap();
    assert_outlook(true, false, 1, false).await;
    store.commit(Changes::new().item(due("now", 1))).await.unwrap();
    assert_outlook(true, true, 2, false).await;
    claim(&*store, owner(1), LONG, 1).await;
    assert_outlook(true, false, 3, false).await;
    store.commit(Changes::new().publish("key", message("body"))).await.unwrap();
    assert_outlook(true, false, 3, true).await;
}
