use postrider::{ErrorKind, saga::SagaRef};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("cart", output = Vec<u32>)]
struct Cart;

#[derive(Serialize, Deserialize, Signal)]
#[signal("add", reply = usize)]
struct Add(u32);

#[derive(Serialize, Deserialize, Signal)]
#[signal("check_out")]
struct CheckOut;

async fn cart(saga: Saga, _: Cart) -> Result<Vec<u32>, HandlerError> {
    let mut items = Vec::new();
    loop {
        tokio::select! {
            (Add(item), reply) = saga.receive() => {
                items.push(item);
                match item {
                    0 => drop(reply),
                    // The saga leaves the memory before its reply.
                    1_000 => {
                        saga.sleep(MINUTE).await;
                        reply.send(items.len());
                    }
                    _ => reply.send(items.len()),
                }
            }
            (CheckOut, _) = saga.receive() => break,
        }
    }
    saga.sleep(10 * SECOND).await;
    Ok(items)
}

fn of(world: &World, id: u32) -> SagaRef<Cart> {
    world.post.saga(id.to_string()).or_start(&Cart)
}

#[tokio::test(start_paused = true)]
async fn signals_of_all_names_and_ways_arrive_in_one_order() {
    let world = World::new();
    for id in 0..20 {
        for item in 1..=4 {
            match (id + item) % 3 {
                0 => of(&world, id).signal(&Add(item)).await.unwrap(),
                _ => world
                    .post
                    .commit(of(&world, id).signal_on_commit(&Add(item)).await.unwrap())
                    .await
                    .unwrap(),
            }
        }
        of(&world, id).signal(&CheckOut).await.unwrap();
    }
    let _service = world.start(|it| it.saga_fn(cart)).await;
    for id in 0..20 {
        assert_eq!(in_time(of(&world, id).result()).await.unwrap(), [1, 2, 3, 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn committed_signals_wait_for_room_in_the_inbox() {
    let (world, mut changes) = (World::new(), Changes::new());
    for item in 1..=450 {
        changes = changes.and(of(&world, 1).signal_on_commit(&Add(item)).await.unwrap());
    }
    world
        .post
        .commit(changes.and(of(&world, 1).signal_on_commit(&CheckOut).await.unwrap()))
        .await
        .unwrap();
    assert_eq!(of(&world, 1).signal(&CheckOut).await.unwrap_err().kind(), ErrorKind::Rejected);
    let _service = world.start(|it| it.saga_fn(cart)).await;
    sleep(20 * SECOND).await;
    assert_eq!(of(&world, 1).try_result().await.unwrap(), Some((1..=450).collect()));
}

#[tokio::test(start_paused = true)]
async fn a_committed_signal_that_finds_no_room_is_a_problem() {
    let world = World::new();
    let (service, saga) = (world.start(|it| it.saga_fn(cart)).await, of(&world, 1));
    saga.start(&Cart).await.unwrap();
    for _ in 0..100 {
        world.post.saga_client().unwrap().signal("1", "coupon", &()).await.unwrap();
    }
    world.post.commit(saga.signal_on_commit(&CheckOut).await.unwrap()).await.unwrap();
    sleep(MINUTE).await;
    let problems = service.monitor().health().problems;
    assert!(
        problems.iter().any(|it| it.message.contains("The oldest is 'coupon'")),
        "{problems:?}"
    );

    saga.cancel("it is blocked").await.unwrap();
    sleep(MINUTE).await;
    world.post.saga_client().unwrap().dismiss("1").await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(service.monitor().health().problems, []);
}

#[tokio::test(start_paused = true)]
async fn a_signal_that_is_never_read_stays_visible_and_fails_its_sender() {
    let world = World::new();
    let (_service, saga) = (world.start(|it| it.saga_fn(cart)).await, of(&world, 1));
    saga.signal(&CheckOut).await.unwrap();
    saga.signal(&Add(1)).await.unwrap();
    let late = saga.signal_on_commit(&Add(3)).await.unwrap();
    assert_eq!(code(in_time(saga.ask(&Add(2))).await), "SIGNAL_UNREAD");
    world.post.commit(late).await.unwrap();
    sleep(SECOND).await;
    let info = saga.status().await.unwrap();
    assert_eq!(
        info.unread_signals().map(|(_, it)| it.to_string()).collect::<Vec<_>>(),
        ["1", "2", "3"]
    );
    assert!(info.missed_signals().unwrap().contains("3 signals"));
    let error = saga.signal(&Add(4)).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::NotFound && error.message().contains("has ended"),
        "{error}"
    );
    let error = world.post.saga::<Cart>("2").signal(&Add(4)).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::NotFound && error.message().contains("not started"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_repeated_key_receives_the_first_reply_also_after_the_end() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(cart)).await;
    let click = of(&world, 1).with_key("click");
    assert_eq!(in_time(click.ask(&Add(1_000))).await.unwrap(), 1);
    world.post.commit(click.signal_on_commit(&Add(1_000)).await.unwrap()).await.unwrap();
    assert_eq!(code(in_time(of(&world, 1).ask(&Add(0))).await), "NO_REPLY");
    in_time(click.ask(&CheckOut)).await.unwrap();
    assert_eq!(in_time(click.result()).await.unwrap(), [1_000, 0]);
    assert_eq!(in_time(click.ask(&Add(1_000))).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_signal_that_its_type_cannot_decode_stays_unread() {
    let world = World::new();
    let (_service, saga) = (world.start(|it| it.saga_fn(cart)).await, of(&world, 1));
    saga.start(&Cart).await.unwrap();
    world.post.saga_client().unwrap().signal("1", "add", &"tea").await.unwrap();
    assert_eq!(in_time(saga.ask(&Add(7))).await.unwrap(), 1);
    assert_eq!(saga.status().await.unwrap().waiting_commands(), ["signal 'add' \"tea\""]);
}

#[tokio::test(start_paused = true)]
async fn a_committed_signal_wins_against_a_later_deadline_after_a_downtime() {
    let world = World::new();
    let cart = async |saga: Saga, _: Cart| {
        tokio::select! {
            (Add(item), _) = saga.receive() => anyhow::Ok(vec![item]),
            () = saga.sleep(MINUTE) => Ok(Vec::new()),
        }
    };
    let service = world.start(|it| it.saga_fn(cart)).await;
    of(&world, 1).start(&Cart).await.unwrap();
    sleep(SECOND).await;
    service.stop().await;
    world.post.commit(of(&world, 1).signal_on_commit(&Add(7)).await.unwrap()).await.unwrap();
    // As if the postman of another instance had died with the letter.
    let claimed =
        world.store.claim("postrider.saga_mail", Env::simulated(2).new_id(), DAY, 1).await.unwrap();
    assert_eq!(claimed.len(), 1);
    sleep(2 * MINUTE).await;
    let _service = world.start(|it| it.saga_fn(cart)).await;
    assert_eq!(in_time(of(&world, 1).result()).await.unwrap(), [7]);
}

#[tokio::test(start_paused = true)]
async fn the_sender_of_a_signal_that_cannot_be_decoded_learns_of_that() {
    #[derive(Serialize, Deserialize, Signal)]
    #[signal("add", reply = usize)]
    struct AddText(String);

    let world = World::new();
    let (_service, saga) = (world.start(|it| it.saga_fn(cart)).await, of(&world, 1));
    assert!(problem(in_time(saga.ask(&AddText("tea".into()))).await).contains("cannot decode"));
    assert!(trouble(&world).await.contains("the signal 'add'"));
    assert_eq!(in_time(saga.ask(&Add(7))).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_reply_is_no_unit_struct() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Added;
    #[derive(Serialize, Deserialize, Signal)]
    #[signal("add", reply = Added)]
    struct AddQuietly(u32);

    let world = World::new();
    let _service = world.start(|it| it.saga_fn(cart)).await;
    assert_eq!(code(in_time(of(&world, 1).ask(&AddQuietly(0))).await), "NO_REPLY");
}

#[tokio::test(start_paused = true)]
async fn a_saga_exists_from_the_commit_of_the_signal_that_starts_it() {
    let world = World::new();
    world.post.commit(of(&world, 1).signal_on_commit(&Add(7)).await.unwrap()).await.unwrap();
    let saga = world.post.saga::<Cart>("1");
    assert_eq!(saga.try_result().await.unwrap(), None);
    world.post.commit(saga.signal_on_commit(&CheckOut).await.unwrap()).await.unwrap();
    saga.cancel("no").await.unwrap();
    let _service = world.start(|it| it.saga_fn(cart)).await;
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
}
