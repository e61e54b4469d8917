//! Signals from one saga to another.

use postrider::store::{ItemChange, ItemQuery};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("lock")]
struct Lock;

#[derive(Debug, Serialize, Deserialize, Signal)]
#[signal("use")]
enum Use {
    Acquire,
    Release,
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("print")]
struct Print {
    may_start: bool,
}

async fn lock(saga: Saga, _: Lock) -> Result<(), HandlerError> {
    for round in 0..2 {
        let (signal, _) = saga.receive::<Use>().await;
        saga.step("note", note, format!("{signal:?}")).key(round).await?;
    }
    Ok(())
}

async fn print(saga: Saga, Print { may_start }: Print) -> Result<(), HandlerError> {
    let step = saga.signal_saga::<Lock>("printer", &Use::Acquire).undo_signal(&Use::Release);
    if may_start { step.or_start(&Lock) } else { step }.await?;
    saga.sleep(MINUTE).await;
    Err(HandlerError::rejected("JAM", "the paper is stuck"))
}

#[tokio::test(start_paused = true)]
async fn a_signal_and_its_undo_reach_a_saga_that_runs() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(lock).saga_fn(print)).await;
    let run = async |id: &str, may_start| {
        code(in_time(world.post.saga(id).run(&Print { may_start })).await)
    };
    assert_eq!(run("too early", false).await, "NOT_FOUND");
    assert_eq!(run("in time", true).await, "JAM");
    in_time(world.post.saga::<Lock>("printer").result()).await.unwrap();
    assert_eq!(world.log.lines(), ["Acquire", "Release"]);
    assert_eq!(run("too late", true).await, "SAGA_ENDED");
}

#[tokio::test(start_paused = true)]
async fn an_undo_fails_if_the_other_saga_has_completed() {
    for has_completed in [false, true] {
        let world = World::new();
        let lock = move |saga: Saga, Lock| async move {
            saga.receive::<Use>().await;
            if has_completed { Ok(()) } else { Err(HandlerError::rejected("OFF", "no power")) }
        };
        let _service = world.start(|it| it.saga_fn(lock).saga_fn(print)).await;
        let ended = in_time(world.post.saga("1").run(&Print { may_start: true })).await;
        assert_eq!(matches!(ended, Err(SagaError::Stuck(_))), has_completed, "{ended:?}");
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("ledger", output = i32)]
struct Ledger(i32);

#[derive(Serialize, Deserialize, Signal)]
#[signal("entry", reply = i32)]
enum Entry {
    Add(i32),
    Continue,
    Close,
    Fail,
}

async fn ledger(saga: Saga, Ledger(mut sum): Ledger) -> Result<i32, HandlerError> {
    loop {
        let (entry, reply) = saga.receive::<Entry>().await;
        reply.send(sum);
        match entry {
            Entry::Add(amount) => sum += amount,
            Entry::Continue => return saga.continue_as(&Ledger(sum)).await,
            Entry::Close => return Ok(sum),
            Entry::Fail => return Err(HandlerError::rejected("NO", "no")),
        }
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("deposit")]
struct Deposit;

async fn deposit(saga: Saga, _: Deposit) -> Result<(), HandlerError> {
    let step = saga.signal_saga::<Ledger>("l", &Entry::Add(100)).or_start_again(&Ledger(0));
    step.undo_signal(&Entry::Add(-100)).await?;
    saga.sleep(DAY).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_undo_follows_a_new_run_but_reaches_no_later_saga() {
    for (case, has_record) in (0..3).flat_map(|case| [(case, true), (case, false)]) {
        let (next, is_stuck) =
            &[(Entry::Continue, false), (Entry::Close, true), (Entry::Fail, false)][case];
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(ledger).saga_fn(deposit)).await;
        let (sender, ledger) = (world.post.saga("a"), world.post.saga::<Ledger>("l"));
        sender.start(&Deposit).await.unwrap();
        sleep(SECOND).await;
        if !has_record {
            forget_recipients(&world).await;
        }
        ledger.signal(next).await.unwrap();
        sleep(SECOND).await;
        world.post.saga("l").or_start_again(&Ledger(0)).signal(&Entry::Add(5)).await.unwrap();
        sender.cancel("no").await.unwrap();
        let ended = in_time(sender.result()).await;
        assert_eq!(matches!(ended, Err(SagaError::Stuck(_))), *is_stuck, "{ended:?}");
        assert_eq!(in_time(ledger.ask(&Entry::Close)).await.unwrap(), 5);
    }
}

/// Stored signals can lack these records.
async fn forget_recipients(world: &World) {
    const KIND: &str = "postrider.sent_signal";
    for item in world.store.items(&ItemQuery::new(KIND, 10)).await.unwrap() {
        world.store.commit(Changes::new().item(ItemChange::delete(KIND, item.key))).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_follows_a_signal_that_was_passed_on_to_the_next_saga() {
    for has_record in [true, false] {
        let world = World::new();
        let slow = async |saga: Saga, input: Ledger| {
            if input.0 == 0 {
                return ledger(saga, input).await;
            }
            saga.sleep(MINUTE).await;
            Ok(input.0)
        };
        let _service = world.start(|it| it.saga_fn(slow).saga_fn(deposit)).await;
        let (sender, ledger) = (world.post.saga("a"), world.post.saga("l"));
        ledger.start(&Ledger(1)).await.unwrap();
        sender.start(&Deposit).await.unwrap();
        sleep(2 * MINUTE).await;
        if !has_record {
            forget_recipients(&world).await;
        }
        assert_eq!(in_time(ledger.ask(&Entry::Add(5))).await.unwrap(), 100);
        sender.cancel("no").await.unwrap();
        assert!(matches!(in_time(sender.result()).await, Err(SagaError::Failed(_))));
        assert_eq!(in_time(ledger.ask(&Entry::Close)).await.unwrap(), 5);
    }
}

#[tokio::test(start_paused = true)]
async fn signals_follow_restarts_for_longer_than_the_retention() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(ledger).sagas(|it| it.retention(MINUTE))).await;
    let (old, client) = (world.post.saga("l"), world.post.saga_client().unwrap());
    old.start(&Ledger(0)).await.unwrap();
    let mut id = "l".to_owned();
    for _ in 0..2 {
        in_time(old.ask(&Entry::Fail)).await.unwrap();
        sleep(SECOND).await;
        assert!(old.signal(&Entry::Add(100)).await.is_err());
        id = client.restart(&id).await.unwrap();
    }
    sleep(10 * MINUTE).await;
    old.signal(&Entry::Add(1)).await.unwrap();
    world.post.commit(old.signal_on_commit(&Entry::Add(2)).await.unwrap()).await.unwrap();
    assert_eq!(in_time(old.ask(&Entry::Close)).await.unwrap(), 3);
    assert_eq!(in_time(world.post.saga::<Ledger>(id).result()).await.unwrap(), 3);
    assert_eq!(code(old.result().await), "NO");
    sleep(10 * MINUTE).await;
    assert_eq!(world.store.count_items("finished_saga").await.unwrap(), 0);
}
