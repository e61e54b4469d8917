//! The status of projections, and their rebuild.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use postrider_core::ErrorKind;
use postrider_patterns::{Changes, HandlerError, Projection, View, store::ItemChange};
use tokio::time::sleep;

use super::{in_memory, pay_in, sum_deposits};
use crate::support::SECOND;

#[tokio::test(start_paused = true)]
async fn the_status_names_the_failing_event_until_it_is_skipped_or_handled() {
    let (store, accounts) = in_memory();
    for cents in [1, 13, 13, 1] {
        pay_in(&accounts, "7", cents).await;
    }
    let is_fixed = Arc::new(AtomicBool::new(false));
    let fixed = Arc::clone(&is_fixed);
    let (projection, deposits) = sum_deposits(&store, move |cents| {
        let fails = cents == 13 && !fixed.load(Ordering::Relaxed);
        async move { if fails { Err(HandlerError::invalid("unlucky")) } else { Ok(()) } }
    });
    assert_eq!(Projection::status(&store, "deposits").await.unwrap(), None);
    let running = projection.start().await.unwrap();
    let status = async || Projection::list(&store).await.unwrap().remove(0);
    sleep(3 * SECOND).await;
    let failing = status().await;
    assert_eq!((failing.position, failing.lag, failing.is_running), (1, 3, true));
    let failure = failing.failure.unwrap();
    assert_eq!((failure.position, &*failure.stream), (2, "account/7"));
    assert!(failure.attempts > 1 && failure.error.contains("unlucky"), "{failure}");

    assert_eq!(Projection::skip_failing(&store, "deposits").await.unwrap().position, 2);
    let too_early = Projection::skip_failing(&store, "deposits").await.unwrap_err();
    assert_eq!(too_early.kind(), ErrorKind::Invalid);
    sleep(15 * SECOND).await;
    assert_eq!(status().await.failure.unwrap().position, 3);
    is_fixed.store(true, Ordering::Relaxed);
    deposits.at_least(4).await.unwrap();
    running.stop(SECOND).await;
    let passed = status().await;
    assert_eq!((passed.lag, passed.failure, passed.waiting_since), (0, None, None));
    assert_eq!(store.count_items("postrider.projection_failure").await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_beside_a_running_handler_counts_each_event_once() {
    let (store, accounts) = in_memory();
    let (projection, deposits) = sum_deposits(&store, async |_| {
        sleep(SECOND).await;
        Ok(())
    });
    let unknown = Projection::rebuild(&store, "deposits", &[]).await.unwrap_err();
    assert_eq!(unknown.kind(), ErrorKind::NotFound);
    let _running = projection.start().await.unwrap();
    pay_in(&accounts, "7", 20).await;
    deposits.at_least(1).await.unwrap();
    let [other, unrelated] = ["other", "unrelated"].map(|name| View::<u64>::new(name, &store));
    let rows = (0..2_500).map(|row| other.put(row.to_string(), &1).unwrap());
    let rows = rows.fold(Changes::new(), Changes::item).item(unrelated.put("7", &1).unwrap());
    store.commit(rows).await.unwrap();
    pay_in(&accounts, "7", 3).await;
    // The handler has read the old sum.
    sleep(SECOND / 2).await;

    let deleted = Projection::rebuild(&store, "deposits", &["other".to_owned()]).await.unwrap();
    assert_eq!((deleted, deposits.get("7").await.unwrap()), (2_501, None));
    sleep(SECOND * 3 / 4).await;
    assert_eq!(Projection::list(&store).await.unwrap()[0].failure, None);
    deposits.at_least(2).await.unwrap();
    assert_eq!(deposits.get("7").await.unwrap(), Some(23));
    assert_eq!(other.page(1, 1).await.unwrap().total, 0);
    assert_eq!(unrelated.get("7").await.unwrap(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_refuses_a_mistyped_view_and_that_of_another_projection() {
    let (store, accounts) = in_memory();
    let (projection, deposits) = sum_deposits(&store, async |_| Ok(()));
    let _running = projection.start().await.unwrap();
    pay_in(&accounts, "7", 20).await;
    deposits.at_least(1).await.unwrap();
    // A projection that has run keeps the item of its lease.
    let other = Changes::new().item(ItemChange::put("projection_lease/other", "", ""));
    store.commit(other).await.unwrap();
    let error = Projection::rebuild(&store, "other", &["deposits".to_owned()]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    let error = Projection::rebuild(&store, "deposits", &["totls".to_owned()]).await.unwrap_err();
    assert!(error.message().starts_with("this view has no rows"), "{error}");
    assert_eq!(deposits.get("7").await.unwrap(), Some(20));
}

#[tokio::test(start_paused = true)]
async fn a_projection_finishes_an_interrupted_rebuild() {
    let (store, accounts) = in_memory();
    pay_in(&accounts, "7", 20).await;
    let (projection, deposits) = sum_deposits(&store, async |_| Ok(()));
    let views = rmp_serde::to_vec(&["deposits"]).unwrap();
    let interrupted = Changes::new()
        .item(deposits.put("7", &20).unwrap())
        .item(ItemChange::put("projection", "deposits", "rebuilding"))
        .item(ItemChange::put("postrider.rebuild", "deposits", views));
    store.commit(interrupted).await.unwrap();
    // The fence of an erasure keeps the mark.
    accounts.erase("8", Changes::new().item(deposits.delete("8"))).await.unwrap();
    assert!(Projection::list(&store).await.unwrap()[0].is_rebuilding);
    let _running = projection.start().await.unwrap();
    deposits.at_least(1).await.unwrap();
    assert_eq!(deposits.get("7").await.unwrap(), Some(20));
}
