//! After a cancellation or a pause has returned `Ok`, no further step begins.

use postrider::saga::SagaStatus;
use serde::{Deserialize, Serialize};

use super::*;

const PACKING: Duration = Duration::from_millis(2_250);

/// It has so many ancestors.
#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order(u8);

#[derive(Serialize, Deserialize, Event)]
#[event("order.shipped")]
struct Shipped;

async fn pack(log: State<Log>, (): ()) -> anyhow::Result<()> {
    note(log, "pack".to_owned()).await?;
    sleep(PACKING).await;
    Ok(())
}

async fn order(saga: Saga, Order(ancestors): Order) -> Result<(), HandlerError> {
    if let Some(rest) = ancestors.checked_sub(1) {
        return saga.child(&Order(rest)).await;
    }
    saga.step("pack", pack, ()).undo_step(note, "unpack".to_owned()).await?;
    saga.step("ship", note, "ship".to_owned()).await
}

/// Returns just before the packing ends, so that its instance has no time to look at the store.
async fn start_packing(world: &World, ancestors: u8) -> RunningService {
    let service = world.start(|it| it.saga_fn(order)).await;
    world.post.saga("1").start(&Order(ancestors)).await.unwrap();
    while world.log.lines().is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    sleep(PACKING - Duration::from_millis(5)).await;
    service
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_order_is_not_shipped() {
    for ancestors in 0..3 {
        let world = World::new();
        let _service = start_packing(&world, ancestors).await;
        let saga = world.post.saga::<Order>("1");
        saga.cancel("withdrawn").await.unwrap();
        assert_eq!(code(in_time(saga.result()).await), "CANCELLED");
        assert_eq!(world.log.lines(), ["pack", "unpack"], "{ancestors} ancestors");
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_order_is_shipped_only_after_its_resumption() {
    for ancestors in 0..3 {
        let world = World::new();
        let _service = start_packing(&world, ancestors).await;
        let sagas = world.post.saga_client().unwrap();
        sagas.pause("1").await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(world.log.lines(), ["pack"], "{ancestors} ancestors");
        sagas.resume("1").await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(world.log.lines(), ["pack", "ship"], "{ancestors} ancestors");
        assert_eq!(sagas.status("1").await.unwrap().unwrap().status, SagaStatus::Completed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_ends_the_pause_of_the_children() {
    let world = World::new();
    let _service = start_packing(&world, 2).await;
    let sagas = world.post.saga_client().unwrap();
    sagas.pause("1").await.unwrap();
    sleep(MINUTE).await;
    sagas.cancel("1", "withdrawn").await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(world.log.lines(), ["pack", "unpack"]);
    assert_eq!(sagas.status("1").await.unwrap().unwrap().status, SagaStatus::Compensated);
}

#[tokio::test(start_paused = true)]
async fn a_last_event_is_committed_with_the_end_of_its_saga() {
    async fn announce(saga: Saga, _: Order) -> Result<(), HandlerError> {
        saga.step("pack", pack, ()).await?;
        saga.publish(&Shipped).await
    }
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(announce)).await;
    let saga = world.post.saga("1");
    saga.start(&Order(0)).await.unwrap();
    sleep(SECOND).await;
    let version = async |kind| world.store.item(kind, "1").await.unwrap().map(|it| it.version);
    let (before, mut commits) =
        (version("saga").await, world.store.subscribe(postrider::store::Topics::ALL));
    while version("finished_saga").await.is_none() {
        assert_eq!(version("saga").await, before, "a cancellation could follow this commit");
        commits.next().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_ends_the_pause_of_a_single_child() {
    let world = World::new();
    let _service = start_packing(&world, 1).await;
    let sagas = world.post.saga_client().unwrap();
    let (parent, history) =
        (sagas.status("1").await.unwrap().unwrap(), sagas.history("1").await.unwrap());
    sagas.pause(&parent.started_id(0, &history[0].steps[0].action).unwrap()).await.unwrap();
    sleep(MINUTE).await;
    sagas.cancel("1", "withdrawn").await.unwrap();
    assert_eq!(code(in_time(world.post.saga::<Order>("1").result()).await), "CANCELLED");
    assert_eq!(world.log.lines(), ["pack", "unpack"]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_task_does_not_start_after_the_cancellation_of_its_saga() {
    #[derive(Serialize, Deserialize, Task)]
    #[task("ship")]
    struct Ship;

    async fn ship(saga: Saga, Order(ancestors): Order) -> Result<(), HandlerError> {
        match ancestors.checked_sub(1) {
            Some(rest) => saga.child(&Order(rest)).await,
            None => saga.task(&Ship).await,
        }
    }
    for ancestors in 0..2 {
        let world = World::new();
        let service = world.start(|it| it.saga_fn(ship)).await;
        let saga = world.post.saga("1");
        saga.start(&Order(ancestors)).await.unwrap();
        sleep(MINUTE).await;
        service.stop().await;
        saga.cancel("withdrawn").await.unwrap();

        let worker = async |log: State<Log>, _: Ship| note(log, "ship".to_owned()).await;
        let _worker = world.start(|it| it.task(worker)).await;
        sleep(MINUTE).await;
        let _service = world.start(|it| it.saga_fn(ship)).await;
        assert_eq!(code(in_time(saga.result()).await), "CANCELLED");
        assert_eq!(world.log.lines(), [""; 0], "{ancestors} ancestors");
    }
}
