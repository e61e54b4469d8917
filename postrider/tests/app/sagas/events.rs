use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Event)]
#[event("moved", key = 0)]
struct Moved(u32, u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("follow", output = Vec<u32>)]
struct Follow(usize);

async fn follow(saga: Saga, Follow(count): Follow) -> Result<Vec<u32>, HandlerError> {
    let mut seen = Vec::new();
    while seen.len() < count {
        seen.push(saga.event::<Moved>(1).await?.1);
        saga.sleep(5 * SECOND).await;
    }
    Ok(seen)
}

#[tokio::test(start_paused = true)]
async fn each_saga_receives_each_kept_event_of_its_key_once_in_order() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(follow).saga_event::<Moved>(MINUTE)).await;
    world.post.publish(&Moved(1, 0)).await.unwrap();
    sleep(MINUTE + SECOND).await;
    world.post.publish(&Moved(1, 1)).await.unwrap();
    for id in ["a", "b"] {
        world.post.saga(id).start(&Follow(4)).await.unwrap();
    }
    for event in [Moved(2, 9), Moved(1, 2), Moved(1, 3)] {
        world.post.publish(&event).await.unwrap();
    }
    sleep(10 * MINUTE).await;
    for _repeat in 0..2 {
        world
            .post
            .saga_client()
            .unwrap()
            .offer_event(&Moved(1, 4), Some("id"), MINUTE)
            .await
            .unwrap();
    }
    for id in ["a", "b"] {
        assert_eq!(in_time(world.post.saga::<Follow>(id).result()).await.unwrap(), [1, 2, 3, 4]);
    }
    assert_eq!(world.store.count_items("postrider.saga_mail").await.unwrap(), 1);
    sleep(3 * MINUTE).await;
    assert_eq!(world.store.count_items("postrider.saga_mail").await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_an_event_that_the_service_lacks_is_stuck() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(follow)).await;
    assert!(problem(in_time(world.post.saga("a").run(&Follow(1))).await).contains("saga_event"));
}
