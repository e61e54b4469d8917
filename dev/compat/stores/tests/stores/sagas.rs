//! The last release leaves alone the sagas that it cannot understand, which lets a new feature add a field to their state.

use postrider::{
    Store,
    prelude::*,
    store::{ItemChange, ItemQuery},
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{database::Database, releases::run, sqlite::Sqlite};

/// The release has a function with this name and input, and sends each saga the signal `paid` with 0.
#[derive(Serialize, Deserialize, Saga)]
#[saga("remind", output = u64)]
struct Remind(u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("paid")]
struct Paid(u64);

async fn remind(saga: Saga, _: Remind) -> Result<u64, HandlerError> {
    let (Paid(cents), _) = saga.receive().await;
    Ok(cents)
}

async fn state(store: &dyn Store) -> Value {
    serde_json::from_slice(&store.item("saga", "7").await.unwrap().unwrap().data).unwrap()
}

/// Also makes the saga due for any tenant.
async fn set_state(store: &dyn Store, state: &Value) {
    let put = ItemChange::put("saga", "7", state.to_string());
    let put = put.in_lane(Default::default()).due_at(store.timestamp());
    store.commit(Changes::new().item(put)).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_leaves_a_saga_with_an_unknown_field_alone() {
    let database = Sqlite::create().await;
    let post = Postrider::connect_with_store("memory://", &database.url()).await.unwrap();
    let store = &**post.store().unwrap();
    let service = || post.service("shop").saga_fn(remind).start();
    let running = service().await.unwrap();
    post.saga("7").start(&Remind(1)).await.unwrap();
    let sagas = async || store.items(&ItemQuery::new("saga", 1)).await.unwrap();
    eventually_async(sagas, |all| all[0].due.is_none()).await;
    running.stop().await;
    let known = state(store).await;
    let mut extended = known.clone();
    extended["added"] = true.into();
    set_state(store, &extended).await;

    run("stores", ["attend", &database.url()]).await;

    assert_eq!(state(store).await, extended);
    set_state(store, &known).await;
    let _running = service().await.unwrap();
    let saga = post.saga::<Remind>("7");
    saga.signal(&Paid(9)).await.unwrap();
    assert_eq!(saga.result().await.unwrap(), 9);
    database.delete().await;
}
