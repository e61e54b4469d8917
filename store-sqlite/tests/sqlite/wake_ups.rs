//! A commit wakes the subscribers of other stores. No test polls, so a lost wake-up ends in a timeout.

use std::time::Duration;

use postrider_core::{Address, Envelope, Message};
use postrider_patterns::store::{Changes, OutboxQuery, Store, Topics};
use postrider_store_sqlite::SqliteStore;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(8);

fn message() -> Changes {
    Changes::new().publish("key", Envelope::new(Address::queue("q"), Message::new("")))
}

#[tokio::test]
async fn each_commit_wakes_another_store_even_if_its_own_closes_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let receiver = SqliteStore::open(&path).await.unwrap();
    let mut woken = receiver.subscribe(Topics::ALL);
    for count in 1..=5 {
        SqliteStore::open(&path).await.unwrap().commit(message()).await.unwrap();
        assert_eq!(timeout(TIMEOUT, woken.next()).await, Ok(Topics::work("outbox")));
        assert_eq!(receiver.outbox(&OutboxQuery::all(9)).await.unwrap().len(), count);
    }
}

#[cfg(feature = "sqlx09")]
#[tokio::test]
async fn a_joined_transaction_wakes_all_stores_after_its_commit() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let stores = [SqliteStore::open(&path).await.unwrap(), SqliteStore::open(&path).await.unwrap()];
    let mut woken = stores.each_ref().map(|store| store.subscribe(Topics::ALL));
    let pool = sqlx::SqlitePool::connect(&format!("sqlite:{}", path.display())).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    stores[0].apply_in(&mut transaction, &message()).await.unwrap();
    // The first wake-up is for a transaction that commits at once.
    for wake_ups in &mut woken {
        timeout(TIMEOUT, wake_ups.next()).await.unwrap();
    }
    transaction.commit().await.unwrap();
    for wake_ups in &mut woken {
        assert_eq!(timeout(TIMEOUT, wake_ups.next()).await, Ok(Topics::work("outbox")));
    }
}
