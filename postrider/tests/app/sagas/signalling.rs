//! Signals from one saga to another.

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
    assert_eq!(run("too late", true).await, "NOT_FOUND");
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
