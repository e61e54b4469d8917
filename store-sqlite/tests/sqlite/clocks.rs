//! Leases beside a clock that is ahead, and after it was set back.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use chrono::DateTime;
use postrider_core::Env;
use postrider_patterns::{
    idempotency::{Claim, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore, Withdrawal},
    store::{Changes, ItemChange, OutlookQuery, Store},
};
use postrider_store_sqlite::{SqliteStore, rusqlite::Connection};
use tempfile::TempDir;
use uuid::Uuid;

const LEASE: Duration = Duration::from_secs(10);
const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const OWNER: Uuid = Uuid::from_u128(1);
const OTHER: Uuid = Uuid::from_u128(2);

/// Two stores on one file. Their clocks only move when the test says so.
struct Site {
    right: Arc<dyn Store>,
    ahead: Arc<dyn Store>,
    seconds: Arc<AtomicI64>,
    folder: TempDir,
}

impl Site {
    async fn with_error(error: i64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let seconds = Arc::new(AtomicI64::new(1_000 * DAY));
        let open = async |error| {
            let seconds = Arc::clone(&seconds);
            let clock = move || DateTime::from_timestamp(seconds.load(Relaxed) + error, 0);
            let env = Env::system().with_clock(clock);
            let store = SqliteStore::open_in(folder.path().join("shop.db"), env).await.unwrap();
            Arc::new(store) as Arc<dyn Store>
        };
        Self { right: open(0).await, ahead: open(error).await, seconds, folder }
    }

    async fn add(&self, kind: &str, key: &str) {
        let item = ItemChange::put(kind, key, "").due_at(DateTime::UNIX_EPOCH);
        self.right.commit(Changes::new().item(item)).await.unwrap();
    }

    /// Polls as a process that waits for the lease. Returns whether it is free.
    async fn is_free_after(&self, kind: &str, seconds: i64) -> bool {
        let mut is_due = false;
        for step in [0, seconds / 2, seconds - seconds / 2] {
            self.seconds.fetch_add(step, Relaxed);
            is_due = self.right.outlook(&[OutlookQuery::new(kind)]).await.unwrap()[0].is_due;
        }
        is_due
    }

    /// Stores leases for which the file has neither a length nor the time of their clock.
    fn store_unrecorded_lease(&self, kind: &str, end: i64) {
        let sql = "update postrider_store_items set owner = ?1, due = ?2 * 1000000 where kind = ?3";
        let values = (OWNER.into_bytes(), self.seconds.load(Relaxed) + end, kind);
        Connection::open(self.folder.path().join("shop.db")).unwrap().execute(sql, values).unwrap();
    }
}

#[tokio::test]
async fn no_lease_outlives_a_clock_that_was_set_back() {
    let mut outliving = Vec::new();
    for error in [10 * MINUTE, DAY] {
        for last_write in ["claim", "renewal", "release", "commit"] {
            let site = Site::with_error(error).await;
            let Site { right, ahead, .. } = &site;
            site.add("k", "").await;
            ahead.claim("k", OWNER, LEASE, 1).await.unwrap();
            assert!(right.claim("k", OTHER, LEASE, 1).await.unwrap().is_empty());
            match last_write {
                "renewal" => ahead.renew("k", OWNER, LEASE).await.unwrap(),
                "release" => ahead.renew("k", OWNER, Duration::ZERO).await.unwrap(),
                "commit" => {
                    let item = ItemChange::put("k", "", "").owned_by(OWNER);
                    let item = item.due_at(ahead.timestamp() + LEASE);
                    ahead.commit(Changes::new().item(item)).await.unwrap();
                }
                _ => {}
            }
            assert!(!site.is_free_after("k", 5).await, "{last_write}: its owner may be running");
            if !site.is_free_after("k", 40).await {
                outliving.push((last_write, error));
            }
        }
    }
    assert_eq!(outliving, []);
}

#[tokio::test]
async fn a_commit_that_keeps_a_wrong_lease_does_not_confirm_it() {
    let site = Site::with_error(DAY).await;
    site.add("k", "").await;
    let item = site.ahead.claim("k", OWNER, LEASE, 1).await.unwrap().remove(0);
    assert!(!site.is_free_after("k", 0).await);
    let change = ItemChange::put("k", "", "signal").owned_by(OWNER).due_at(item.due.unwrap());
    site.right.commit(Changes::new().item(change)).await.unwrap();
    assert!(site.is_free_after("k", 40).await);
}

#[tokio::test]
async fn a_stored_lease_without_a_recorded_length_ends() {
    let site = Site::with_error(0).await;
    site.add("k", "").await;
    site.store_unrecorded_lease("k", DAY);
    site.right.claim("k", OTHER, LEASE, 1).await.unwrap();
    assert!(site.is_free_after("k", 40).await);
}

#[tokio::test]
async fn a_long_lease_keeps_its_length() {
    let long = Duration::from_secs(3 * HOUR.unsigned_abs());
    for error in [0, 10 * MINUTE, DAY] {
        let site = Site::with_error(error).await;
        let Site { right, ahead, .. } = &site;
        for kind in ["claimed", "renewed"] {
            site.add(kind, "").await;
        }
        right.claim("claimed", OWNER, long, 1).await.unwrap();
        right.claim("renewed", OWNER, LEASE, 1).await.unwrap();
        right.renew("renewed", OWNER, long).await.unwrap();
        // A stored task that waits has an owner and a due time too.
        let kinds = ["claimed", "renewed", "committed", "postrider.task"];
        let end = right.timestamp() + long;
        for kind in &kinds[2..] {
            let item = ItemChange::put(*kind, "", "").owned_by(OWNER).due_at(end);
            right.commit(Changes::new().item(item)).await.unwrap();
        }
        for kind in kinds {
            ahead.renew(kind, OTHER, LEASE).await.unwrap();
            ahead.outlook(&[]).await.unwrap();
            right.claim(kind, OTHER, LEASE, 1).await.unwrap();
        }
        assert!(!site.is_free_after("claimed", MINUTE).await);
        for kind in kinds {
            let due = right.item(kind, "").await.unwrap().unwrap().due;
            assert_eq!(due, Some(end), "{kind}, beside a clock that is {error} s ahead");
        }
    }
}

#[tokio::test]
async fn a_lease_that_is_no_longer_used_does_not_delay_the_recovery() {
    let site = Site::with_error(DAY).await;
    site.add("k", "").await;
    site.right.claim("k", OWNER, 1_000 * LEASE, 1).await.unwrap();
    site.right.renew("k", OWNER, LEASE).await.unwrap();
    site.ahead.claim("k", OTHER, LEASE, 1).await.unwrap();
    assert!(site.is_free_after("k", 40).await);
}

#[tokio::test]
async fn a_key_that_a_wrong_clock_has_claimed_can_be_withdrawn() {
    let site = Site::with_error(DAY).await;
    let keys = |store: &Arc<dyn Store>| DurableIdempotencyStore::new(store).with_env(&store.env());
    let key = IdempotencyKey::new(["key"]);
    keys(&site.ahead).claim(&Claim::new(key, OWNER), LEASE).await.unwrap();
    assert_eq!(keys(&site.right).withdraw(key).await.unwrap(), Withdrawal::Failed);
}
