//! The last release leaves alone the sagas that it cannot understand.

use postrider::{
    Store,
    prelude::*,
    store::{Expected, ItemChange, ItemQuery},
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};

use crate::{database::Database, releases::run, sqlite::Sqlite};

/// The release has a function with this name and input.
#[derive(Serialize, Deserialize, Saga)]
#[saga("remind", output = u64)]
struct Remind(u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("paid", reply = u64)]
struct Paid(u64);

#[derive(Serialize, Deserialize, Task)]
#[task("chore")]
struct Chore;

const FEATURES: u64 = 7;

async fn remind(saga: Saga, Remind(feature): Remind) -> Result<u64, HandlerError> {
    match feature {
        1 => drop(saga.child(&Remind(100)).detached().await),
        2 => drop(saga.task(&Chore).detached().await),
        3 => saga.run("work", async |_| Ok(())).undo_run(async |_| Ok(())).await?,
        4 => saga.set_status(&"waiting"),
        5 => return saga.continue_as(&Remind(100)).await,
        _ => {}
    }
    let (Paid(cents), reply) = saga.receive().await;
    reply.send(cents);
    Ok(cents)
}

async fn states(store: &dyn Store) -> Vec<(String, Vec<u8>)> {
    let items = store.items(&ItemQuery::new("saga", 100)).await.unwrap();
    items.into_iter().map(|it| (it.key, it.data.to_vec())).collect()
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_leaves_sagas_with_new_features_alone() {
    let database = Sqlite::create().await;
    let post = Postrider::connect_with_store("memory://", &database.url()).await.unwrap();
    let store = post.store().unwrap();
    let (service, saga) =
        (|| post.service("shop").saga_fn(remind).start(), |id: u64| post.saga(id.to_string()));
    let running = service().await.unwrap();
    for feature in 0..FEATURES - 1 {
        saga(feature).start(&Remind(feature)).await.unwrap();
    }
    let sagas = async || store.items(&ItemQuery::new("saga", 100)).await.unwrap();
    eventually_async(sagas, |all| all.len() == 7 && all.iter().all(|it| it.due.is_none())).await;
    running.stop().await;
    let client = Postrider::new(post.transport()).with_store(store);
    client.saga((FEATURES - 1).to_string()).start(&Remind(0)).await.unwrap();
    saga(0).with_key("once").signal(&Paid(7)).await.unwrap();
    // Makes each saga due for any tenant.
    for item in sagas().await {
        let put =
            ItemChange::put("saga", item.key, item.data).expect(Expected::Version(item.version));
        let put = put.in_lane(Default::default()).due_at(store.timestamp());
        store.commit(Changes::new().item(put)).await.unwrap();
    }
    let before = states(&**store).await;

    run("stores", ["attend", &database.url()]).await;

    // The release cannot see a new step in the state, so its signal is stored, and waits.
    let is_kept = |(id, state): &(String, Vec<u8>)| {
        ["1", "2", "3"].contains(&&**id) || before.contains(&(id.clone(), state.clone()))
    };
    let after = states(&**store).await;
    assert!(after.len() == before.len() && after.iter().all(is_kept), "{after:?}");
    let _running = service().await.unwrap();
    for feature in 0..FEATURES {
        // It wakes the saga, which the release has left for a minute.
        let _ended = post.saga_client().unwrap().signal(&feature.to_string(), "paid", &9).await;
        let first_signal = [7, 0, 0, 0, 9, 9, 9][feature as usize];
        assert_eq!(saga(feature).result().await.unwrap(), first_signal, "{feature}");
    }
    assert_eq!(saga(0).with_key("once").ask(&Paid(8)).await.unwrap(), 7);
    database.delete().await;
}
