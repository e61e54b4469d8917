//! What `verify` finds in a new release.

use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Event)]
#[event("paid", key = 0)]
struct Paid(u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order;

#[derive(Serialize, Deserialize, Saga)]
#[saga("reserve")]
struct Reserve;

async fn order(saga: Saga, _: Order) -> Result<(), HandlerError> {
    saga.child(&Reserve).await?;
    tokio::select! {
        paid = saga.event::<Paid>(1) => paid.map(drop),
        () = saga.sleep(MINUTE) => Err(HandlerError::rejected("UNPAID", "too late")),
    }
}

async fn reserve(saga: Saga, _: Reserve) -> Result<(), HandlerError> {
    saga.step("reserve", note, "do".to_owned()).undo_step(note, "undo".to_owned()).await
}

async fn problems(
    world: &World,
    add: impl FnOnce(ServiceBuilder) -> ServiceBuilder,
) -> Vec<String> {
    let release = add(world.post.service("flows"));
    let stuck = release.saga_functions().unwrap().verify().await.unwrap();
    stuck.into_iter().filter_map(|it| it.problem).collect()
}

#[tokio::test(start_paused = true)]
async fn a_release_keeps_what_waiting_sagas_and_their_undos_need() {
    let world = World::new();
    let old = world.start(|it| it.saga_fn(order).saga_fn(reserve).saga_event::<Paid>(DAY)).await;
    let saga = world.post.saga("1");
    saga.start(&Order).await.unwrap();
    sleep(SECOND).await;
    old.stop().await;

    let same = problems(&world, |it| it.saga_fn(order).saga_fn(reserve).saga_event::<Paid>(DAY));
    assert_eq!(same.await, [""; 0]);
    let without_event = problems(&world, |it| it.saga_fn(order).saga_fn(reserve)).await;
    assert!(matches!(&*without_event, [it] if it.contains("saga_event")), "{without_event:?}");
    let forward = async |saga: Saga, _: Reserve| saga.step("reserve", note, String::new()).await;
    let without_undo =
        problems(&world, |it| it.saga_fn(order).saga_fn(forward).saga_event::<Paid>(DAY)).await;
    assert!(matches!(&*without_undo, [it] if it.contains("local undo")), "{without_undo:?}");

    let _new = world.start(|it| it.saga_fn(order).saga_fn(reserve)).await;
    assert!(problem(in_time(saga.result()).await).contains("saga_event"));
}
