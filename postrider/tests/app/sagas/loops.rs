//! A deploy changes the inputs of local steps.

use serde::{Deserialize, Serialize};

use super::*;

/// An idle service costs CPU time also on virtual time.
const PAUSE: Duration = Duration::from_secs(60 * 60);

#[derive(Serialize, Deserialize, Saga)]
#[saga("payroll")]
struct Payroll(Vec<String>);

fn names(names: &[&str]) -> Payroll {
    Payroll(names.iter().map(|&it| it.to_owned()).collect())
}

async fn payroll<const SORTS: bool>(
    saga: Saga,
    Payroll(mut names): Payroll,
) -> Result<(), HandlerError> {
    if SORTS {
        names.sort();
    }
    for name in names {
        saga.step("pay", note, name.clone()).undo_step(note, format!("undo {name}")).await?;
        saga.sleep(PAUSE).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_reordered_loop_is_stuck_before_a_wrong_payment() {
    for (days, paid) in [(0, &["cy"][..]), (1, &["cy", "bob"])] {
        let world = World::new();
        let old = world.start(|it| it.saga_fn(payroll::<false>)).await;
        let saga = world.post.saga("1");
        saga.start(&names(&["cy", "bob", "ann"])).await.unwrap();
        sleep(days * PAUSE + MINUTE).await;
        old.stop().await;

        let new = world.start(|it| it.saga_fn(payroll::<true>)).await;
        sleep(PAUSE).await;
        assert!(problem(saga.result().await).contains("'pay' has another input"));
        assert_eq!(world.log.lines(), paid);

        // The new release would take back the money of ann.
        saga.cancel("wrong list").await.unwrap();
        sleep(10 * MINUTE).await;
        assert!(!world.log.lines().contains(&"undo ann".to_owned()));
        new.stop().await;
        let _rollback = world.start(|it| it.saga_fn(payroll::<false>)).await;
        sleep(20 * MINUTE).await;
        assert_eq!(code(saga.result().await), "CANCELLED");
        assert_eq!(world.log.lines().last().unwrap(), "undo cy");
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_step_that_has_ended_may_change_its_input() {
    async fn greet<const IS_NEW: bool>(saga: Saga, _: Payroll) -> Result<(), HandlerError> {
        saga.step("greet", note, if IS_NEW { "hello" } else { "hi" }.to_owned()).await?;
        saga.sleep(PAUSE).await;
        Ok(())
    }
    let world = World::new();
    let old = world.start(|it| it.saga_fn(greet::<false>)).await;
    world.post.saga("1").start(&names(&[])).await.unwrap();
    sleep(MINUTE).await;
    old.stop().await;
    let _new = world.start(|it| it.saga_fn(greet::<true>)).await;
    sleep(PAUSE).await;
    world.post.saga::<Payroll>("1").result().await.unwrap();
    assert_eq!(world.log.lines(), ["hi"]);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_closure_needs_a_key_for_what_it_captures() {
    async fn pay_all(saga: Saga, Payroll(names): Payroll) -> Result<(), HandlerError> {
        for name in names {
            saga.run("poll", async |_| Ok(())).await?;
            let (key, text) = (name.clone(), name.clone());
            saga.run("check", async move |_| Ok(name.len())).key(key).await?;
            saga.run("pay", async move |_| Ok(text.len())).await?;
        }
        Ok(())
    }
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(pay_all)).await;
    let problem = problem(in_time(world.post.saga("1").run(&names(&["cy", "bob"]))).await);
    assert!(problem.contains("'pay' is repeated"), "{problem}");
}
