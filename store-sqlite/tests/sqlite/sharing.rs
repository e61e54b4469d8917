//! Other connections that write to the file.

use std::{sync::Arc, thread, time::Duration};

use futures_util::future::join_all;
use postrider_core::{Env, Error};
use postrider_patterns::{
    idempotency::{
        Claim, ClaimStatus, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore, Withdrawal,
    },
    store::{Changes, ItemChange, Store},
};
use postrider_store_sqlite::{SqliteStore, rusqlite::Connection};
use postrider_testkit::wait::eventually_async;
use tokio::{task::spawn_blocking, time::sleep};
use uuid::Uuid;

#[tokio::test]
async fn leases_end_only_after_their_owners_could_renew_them() {
    const LEASE: Duration = Duration::from_secs(3);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let open = async || Arc::new(SqliteStore::open(&path).await.unwrap()) as Arc<dyn Store>;
    let [owner, other] = [1, 2].map(Uuid::from_u128);
    let key = IdempotencyKey::new(["key"]);
    let due = |key| ItemChange::put("k", key, "").due_at(Env::system().timestamp());
    let store = open().await;
    store.commit(Changes::new().item(due("leased"))).await.unwrap();
    store.claim("k", owner, LEASE, 1).await.unwrap();
    DurableIdempotencyStore::new(&store).claim(&Claim::new(key, owner), LEASE).await.unwrap();

    let user = Connection::open(&path).unwrap();
    user.execute_batch("begin immediate").unwrap();
    let late = async {
        sleep(LEASE).await;
        let free = due("free");
        assert!(store.obstacle().is_some_and(|it| it.contains("locked by")));
        // It has not seen the beginning of the transaction.
        let late = open().await;
        user.execute_batch("commit").unwrap();
        late.commit(Changes::new().item(free)).await.unwrap();
        late
    };
    let (_may_time_out, late) = tokio::join!(store.renew("other", owner, LEASE), late);

    let claim = async || {
        let items = late.claim("k", other, 100 * LEASE, 2).await.unwrap();
        items.into_iter().map(|it| it.key).collect::<Vec<_>>()
    };
    let keys = DurableIdempotencyStore::new(&late);
    assert_eq!(claim().await, ["free"]);
    assert_eq!(keys.claim(&Claim::new(key, other), LEASE).await.unwrap(), ClaimStatus::InProgress);
    assert_eq!(keys.withdraw(key).await.unwrap(), Withdrawal::InProgress);
    eventually_async(claim, |keys| *keys == ["leased"]).await;
    assert_eq!(keys.claim(&Claim::new(key, other), LEASE).await.unwrap(), ClaimStatus::Claimed);
}

#[tokio::test]
async fn a_connection_of_the_user_gets_its_turn_beside_busy_stores() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let stores = join_all([(); 2].map(|()| SqliteStore::open(&path))).await;
    let user = Connection::open(&path).unwrap();
    user.execute("create table orders (id integer)", []).unwrap();
    let write_for_ever = async |store: &SqliteStore| {
        loop {
            let slow_flush = store.transaction(|_| {
                thread::sleep(Duration::from_millis(20));
                Ok::<_, Error>(())
            });
            let _locked_by_the_other_store = slow_flush.await;
        }
    };
    let busy = stores.iter().flat_map(|it| [(); 2].map(|()| write_for_ever(it.as_ref().unwrap())));
    let inserts = spawn_blocking(move || {
        (0..10).try_for_each(|id| {
            thread::sleep(Duration::from_millis(50));
            user.execute("insert into orders values (?1)", [id]).map(drop)
        })
    });
    tokio::select! {
        _ = join_all(busy) => unreachable!(),
        inserted = inserts => assert_eq!(inserted.unwrap(), Ok(())),
    }
}
