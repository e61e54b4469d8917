use postrider_core::ErrorKind;
use postrider_patterns::{
    Changes, QueryCache, View,
    store::{EventQuery, Expected},
};
use tokio::time::{sleep, timeout};

use super::{cached_balance, deposit, in_memory, pay_in, sum_deposits};
use crate::support::SECOND;

#[tokio::test(start_paused = true)]
async fn a_running_projection_does_not_restore_an_erased_row() {
    let (store, accounts) = in_memory();
    let (projection, deposits) = sum_deposits(&store, async |_| {
        sleep(SECOND).await;
        Ok(())
    });
    let _running = projection.start().await.unwrap();
    // The first batch of the projection, and a later one.
    for others in 1..=2 {
        pay_in(&accounts, "8", 1).await;
        pay_in(&accounts, "7", 5).await;
        let erased_position = accounts.position("7").await.unwrap();
        sleep(SECOND / 2).await;
        accounts.erase("7", Changes::new().item(deposits.delete("7"))).await.unwrap();
        timeout(10 * SECOND, deposits.at_least(erased_position)).await.unwrap().unwrap();
        assert_eq!(deposits.page(1, 9).await.unwrap().items, [others]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_query_cache_drops_answers_about_an_erased_entity() {
    let (store, accounts) = in_memory();
    pay_in(&accounts, "7", 5).await;
    pay_in(&accounts, "8", 5).await;
    let cache = QueryCache::new(&store).await.unwrap();
    assert_eq!(cached_balance(&cache, &accounts, "7").await, 5);
    accounts.erase("7", Changes::new()).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(cached_balance(&cache, &accounts, "7").await, 0);
}

#[tokio::test(start_paused = true)]
async fn erases_nothing_if_a_condition_of_the_caller_fails() {
    let (store, accounts) = in_memory();
    pay_in(&accounts, "7", 5).await;
    let unchanged = accounts.changes(&accounts.load("7").await.unwrap()).unwrap();
    pay_in(&accounts, "7", 5).await;
    let row = View::<u64>::new("rows", &store).delete("7").expect(Expected::Version(9));
    for also in [unchanged, Changes::new().item(row)] {
        let error = timeout(SECOND, accounts.erase("7", also)).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert_eq!(store.events(&EventQuery::all(9)).await.unwrap().len(), 2);
    }
}

#[tokio::test]
async fn ignores_a_snapshot_of_erased_events() {
    let (store, accounts) = in_memory();
    let with_snapshots = accounts.clone().with_snapshots(1);
    pay_in(&with_snapshots, "7", 5).await;
    store.commit(Changes::new().erase_stream("account/7")).await.unwrap();
    assert_eq!(with_snapshots.load("7").await.unwrap().version(), 0);
    pay_in(&accounts, "7", 1).await;
    assert_eq!(with_snapshots.update("7", |account| deposit(account, 1)).await.unwrap(), 2);
}
