//! An instance leaves alone the sagas that it cannot decode, so that a repair or a later version can continue them.

use postrider::{
    Store,
    prelude::*,
    store::{Item, ItemChange, ItemQuery},
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{database::Database, sqlite::Sqlite};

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
async fn a_saga_with_an_unknown_status_is_left_alone() {
    let database = Sqlite::create().await;
    let post = Postrider::new(
        &(std::sync::Arc::new(postrider::inmemory::InMemory::connect("memory://").unwrap()) as _),
    )
    .with_store(&postrider::store(&database.url()).await.unwrap());
    let store = &**post.store().unwrap();
    let service = || post.service("shop").saga_fn(remind).start();
    let running = service().await.unwrap();
    post.saga("7").start(&Remind(1)).await.unwrap();
    let sagas = async || store.items(&ItemQuery::new("saga", 1)).await.unwrap();
    eventually_async(sagas, |all| all[0].due.is_none()).await;
    running.stop().await;
    let known = state(store).await;
    let mut unknown = known.clone();
    unknown["status"] = "added".into();
    set_state(store, &unknown).await;

    let running = service().await.unwrap();
    let is_postponed = |item: &Item| item.owner.is_none() && item.due > Some(store.timestamp());
    eventually_async(sagas, |all| is_postponed(&all[0])).await;
    running.stop().await;

    assert_eq!(state(store).await, unknown);
    set_state(store, &known).await;
    let _running = service().await.unwrap();
    let saga = post.saga::<Remind>("7");
    saga.signal(&Paid(9)).await.unwrap();
    assert_eq!(saga.result().await.unwrap(), 9);
    database.delete().await;
}
