use futures_util::future::try_join_all;
use postrider::store::{ItemChange, ItemQuery};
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

/// Counts the events until a deadline.
async fn count(saga: Saga, _: Follow) -> Result<Vec<u32>, HandlerError> {
    let (deadline, mut seen) = (saga.now() + MINUTE, Vec::new());
    loop {
        tokio::select! {
            moved = saga.event::<Moved>(1) => seen.push(moved?.1),
            () = saga.sleep_until(deadline) => return Ok(seen),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn events_that_were_published_in_time_win_after_a_downtime() {
    for joins_commit in [false, true] {
        let world = World::new();
        let start = || world.start(|it| it.saga_fn(count).saga_event::<Moved>(MINUTE));
        let (service, saga) = (start().await, world.post.saga("a"));
        saga.start(&Follow(0)).await.unwrap();
        sleep(SECOND).await;
        service.stop().await;
        for number in 0..5 {
            match joins_commit {
                true => {
                    let changes = world.post.publish_on_commit(&Moved(1, number)).await.unwrap();
                    world.post.commit(changes).await.unwrap();
                }
                false => drop(world.post.publish(&Moved(1, number)).await.unwrap()),
            }
            sleep(25 * SECOND).await;
        }
        let _service = start().await;
        assert_eq!(in_time(saga.result()).await.unwrap(), [0, 1, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deadline_that_waits_for_a_subscription_that_stands_still_is_a_problem() {
    let world = World::new();
    let hang = async |_: Shipped| std::future::pending::<anyhow::Result<()>>().await;
    let add = |it: ServiceBuilder<Log>| {
        it.saga_fn(count).saga_event::<Moved>(MINUTE).event_in("saga_events", hang)
    };
    let (service, saga) = (world.start(add).await, world.post.saga("a"));
    saga.start(&Follow(0)).await.unwrap();
    world.post.publish(&Shipped(1)).await.unwrap();
    assert!(timeout(4 * MINUTE, saga.result()).await.is_err());
    let problems = format!("{:?}", service.monitor().health().problems);
    assert!(problems.contains("deadlines of sagas wait"), "{problems}");
}

#[tokio::test(start_paused = true)]
async fn each_event_ends_one_of_several_waits() {
    let world = World::new();
    let join = async |saga: Saga, Follow(count): Follow| {
        let all = try_join_all((0..count).map(|_| saga.event::<Moved>(1))).await?;
        Ok::<_, HandlerError>(all.iter().map(|it| it.1).collect::<Vec<_>>())
    };
    let _service = world.start(|it| it.saga_fn(join).saga_event::<Moved>(MINUTE)).await;
    let saga = world.post.saga("a");
    saga.start(&Follow(4)).await.unwrap();
    for (number, pause) in [(1, SECOND), (2, Duration::ZERO), (3, 5 * MINUTE), (4, SECOND)] {
        assert_eq!(saga.try_result().await.unwrap(), None);
        world.post.publish(&Moved(1, number)).await.unwrap();
        sleep(pause).await;
    }
    assert_eq!(in_time(saga.result()).await.unwrap(), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn an_expired_event_goes_only_to_the_sagas_that_existed() {
    for pause in [SECOND, 30 * MINUTE] {
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(count_later).saga_event::<Moved>(SECOND)).await;
        let (early, late) = (world.post.saga("early"), world.post.saga("late"));
        early.start(&Dawdle(pause + 5 * SECOND)).await.unwrap();
        world.post.publish(&Moved(1, 7)).await.unwrap();
        sleep(pause + 2 * SECOND).await;
        late.start(&Dawdle(SECOND)).await.unwrap();
        assert_eq!(in_time(early.result()).await.unwrap(), [7]);
        assert_eq!(in_time(late.result()).await.unwrap(), [0; 0]);
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("dawdle", output = Vec<u32>)]
struct Dawdle(Duration);

async fn count_later(saga: Saga, Dawdle(pause): Dawdle) -> Result<Vec<u32>, HandlerError> {
    saga.sleep(pause).await;
    count(saga, Follow(0)).await
}

#[tokio::test(start_paused = true)]
async fn a_child_gets_an_expired_event_of_its_parent_unless_a_sibling_has_had_it() {
    let world = World::new();
    let parent = async |saga: Saga, Dawdle(pause): Dawdle| {
        saga.sleep(pause).await;
        let first = saga.child(&Follow(0)).await?;
        let second = saga.child(&Follow(0)).await?;
        Ok::<_, HandlerError>([first, vec![0], second].concat())
    };
    let _service =
        world.start(|it| it.saga_fn(parent).saga_fn(count).saga_event::<Moved>(SECOND)).await;
    let saga = world.post.saga("a");
    saga.start(&Dawdle(2 * MINUTE)).await.unwrap();
    world.post.publish(&Moved(1, 7)).await.unwrap();
    assert_eq!(in_time(saga.result()).await.unwrap(), [7, 0]);
}

#[tokio::test(start_paused = true)]
async fn no_deadline_passes_in_place_of_a_deleted_event() {
    for is_answered in [false, true] {
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(count_later).saga_event::<Moved>(SECOND)).await;
        let (saga, client) = (world.post.saga("a"), world.post.saga_client().unwrap());
        saga.start(&Dawdle(10 * MINUTE)).await.unwrap();
        world.post.publish(&Moved(1, 7)).await.unwrap();
        sleep(5 * MINUTE).await;
        delete_expired_events(&world).await;
        sleep(10 * MINUTE).await;
        assert!(problem(in_time(saga.result()).await).contains("before this step began to wait"));
        match is_answered {
            true => client.answer("a", 1, &Moved(1, 7)).await.unwrap(),
            false => drop(world.post.publish(&Moved(1, 7)).await.unwrap()),
        }
        sleep(5 * MINUTE).await;
        assert_eq!(saga.try_result().await.unwrap(), Some(vec![7]));
    }
}

/// As the passing of their time does.
async fn delete_expired_events(world: &World) {
    const KIND: &str = "postrider.expired_saga_event";
    let [event] = world.store.items(&ItemQuery::new(KIND, 2)).await.unwrap().try_into().unwrap();
    assert!(event.due > Some(world.store.env().timestamp() + 7 * DAY - 5 * MINUTE));
    world.store.commit(Changes::new().item(ItemChange::delete(KIND, event.key))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_missed_event_is_reported_while_its_saga_waits() {
    let world = World::new();
    let follow_later = async |saga: Saga, Dawdle(pause): Dawdle| {
        saga.sleep(pause).await;
        follow(saga, Follow(2)).await
    };
    let _service = world.start(|it| it.saga_fn(follow_later).saga_event::<Moved>(SECOND)).await;
    let saga = world.post.saga("a");
    saga.start(&Dawdle(10 * MINUTE)).await.unwrap();
    world.post.publish(&Moved(1, 1)).await.unwrap();
    sleep(5 * MINUTE).await;
    delete_expired_events(&world).await;
    sleep(6 * MINUTE).await;
    assert!(trouble(&world).await.contains("before this step began to wait"));
    // As after the end of another step's problem.
    let unmark = ItemChange::delete("postrider.failing_saga", "a");
    world.store.commit(Changes::new().item(unmark)).await.unwrap();
    sleep(MINUTE).await;
    assert!(trouble(&world).await.contains("before this step began to wait"));
    for number in [1, 2] {
        world.post.publish(&Moved(1, number)).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(trouble(&world).await, "");
    }
    assert_eq!(in_time(saga.result()).await.unwrap(), [1, 2]);
    let details = world.post.saga_client().unwrap().details("a").await.unwrap().unwrap();
    assert_eq!(details.attempts.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_longest_time_of_all_services_keeps_an_event() {
    for times in [[SECOND, DAY], [DAY, SECOND]] {
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(count).saga_event::<Moved>(SECOND)).await;
        for keep in times {
            let client = world.post.saga_client().unwrap();
            client.offer_event(&Moved(1, 7), Some("id"), keep).await.unwrap();
            sleep(5 * MINUTE).await;
        }
        assert_eq!(in_time(world.post.saga("a").run(&Follow(0))).await.unwrap(), [7]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_saga_exists_for_events_from_the_signal_that_starts_it() {
    #[derive(Serialize, Deserialize, Signal)]
    #[signal("begin")]
    struct Begin;

    let world = World::new();
    let saga = world.post.saga("a").or_start(&Follow(1));
    world.post.commit(saga.signal_on_commit(&Begin).await.unwrap()).await.unwrap();
    sleep(SECOND).await;
    world.post.saga_client().unwrap().offer_event(&Moved(1, 7), None, SECOND).await.unwrap();
    sleep(MINUTE).await;
    let _service = world.start(|it| it.saga_fn(follow).saga_event::<Moved>(SECOND)).await;
    assert_eq!(in_time(saga.result()).await.unwrap(), [7]);
}

#[derive(Serialize, Deserialize, Event, Saga)]
#[event("shipped", key = 0)]
#[saga("invoice", output = String)]
struct Shipped(u32);

#[tokio::test(start_paused = true)]
async fn an_event_starts_a_saga_under_a_chosen_id() {
    let world = World::new();
    let invoice = async |saga: Saga, _: Shipped| anyhow::Ok(saga.id().to_owned());
    let id = |event: &Shipped| format!("invoice-{}", event.0);
    let _service = world.start(|it| it.saga_fn(invoice).start_saga_with_id(id)).await;
    world.post.publish(&Shipped(7)).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(world.post.saga::<Shipped>("invoice-7").result().await.unwrap(), "invoice-7");
}

#[tokio::test(start_paused = true)]
async fn an_event_of_another_version_holds_a_saga_that_would_fail() {
    #[derive(Serialize, Deserialize, Event)]
    #[event("moved", version = 2, key = 0)]
    struct Later(u32, String);

    let world = World::new();
    let service = world.start(|it| it.saga_fn(follow).saga_event::<Later>(MINUTE)).await;
    world.post.publish(&Later(1, "7".into())).await.unwrap();
    assert!(problem(in_time(world.post.saga("a").run(&Follow(1))).await).contains("cannot decode"));
    service.stop().await;

    let corrected = async |saga: Saga, _: Follow| {
        Ok::<_, HandlerError>(vec![saga.event::<Later>(1).await?.1.parse::<u32>().unwrap()])
    };
    let _service = world.start(|it| it.saga_fn(corrected).saga_event::<Later>(MINUTE)).await;
    sleep(15 * MINUTE).await;
    assert_eq!(world.post.saga::<Follow>("a").try_result().await.unwrap(), Some(vec![7]));
}
