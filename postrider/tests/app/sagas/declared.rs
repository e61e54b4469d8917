//! What a saga declares, the IDs of children, the options of tasks, and the way from each ID to its result.

use postrider::{error::codes, saga::SagaStatus};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("count", output = u32, signals = [Add, Stop], status = u32)]
struct Count(u32);

#[derive(Serialize, Deserialize, Signal)]
#[signal("add")]
struct Add;

#[derive(Serialize, Deserialize, Signal)]
#[signal("stop")]
struct Stop;

#[derive(Serialize, Deserialize, Signal)]
#[signal("ad")]
struct Undeclared;

async fn count(saga: SagaOf<Count>, Count(sum): Count) -> Result<u32, HandlerError> {
    saga.set_status(&sum);
    tokio::select! {
        (Add, _) = saga.receive() => {}
        (Stop, _) = saga.receive() => return Ok(sum),
    }
    saga.continue_as(&Count(sum + 1)).await
}

#[derive(Serialize, Deserialize, Task)]
#[task("double", output = u32, stored)]
struct Double(u32);

async fn double(Double(number): Double) -> anyhow::Result<u32> {
    Ok(2 * number)
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("parent", output = u32)]
enum Parent {
    Awaits(String),
    Detaches(u32),
    DropsAtOnce,
}

async fn parent(saga: Saga, how: Parent) -> Result<u32, HandlerError> {
    match how {
        Parent::Awaits(id) => saga.child(&Count(5)).id(id).await,
        Parent::Detaches(sum) => {
            Ok(saga.child(&Count(sum)).id("chosen").detached().await.len() as u32)
        }
        Parent::DropsAtOnce => tokio::select! {
            biased;
            sum = saga.child(&Count(5)).id("chosen") => sum,
            () = saga.sleep_until(saga.now() - SECOND) => Ok(0),
        },
    }
}

#[tokio::test(start_paused = true)]
async fn a_child_with_a_chosen_id_receives_signals_and_shows_its_status() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(count).saga_fn(parent)).await;
    let (parent, child) = (world.post.saga("1"), world.post.saga::<Count>("chosen"));
    parent.start(&Parent::Awaits("chosen".into())).await.unwrap();
    sleep(SECOND).await;
    child.signal(&Add).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(child.declared_status().await.unwrap(), Some(6));
    child.signal(&Stop).await.unwrap();
    assert_eq!(in_time(parent.result()).await.unwrap(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_taken_id_rejects_the_step_and_leaves_the_other_saga_alone() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(count).saga_fn(parent)).await;
    let other = world.post.saga("chosen");
    other.start(&Count(5)).await.unwrap();
    for status in [SagaStatus::Running, SagaStatus::Completed] {
        let run = async |id: &str, how| {
            in_time(world.post.saga(format!("{id} {status:?}")).run(&how)).await
        };
        for id in ["chosen".to_owned(), format!("own {status:?}")] {
            let name = if id == "chosen" { "awaits" } else { "own" };
            let ended = run(name, Parent::Awaits(id)).await;
            assert!(
                matches!(ended, Err(SagaError::Failed(error)) if error.code() == codes::SAGA_EXISTS)
            );
        }
        assert_eq!(run("drops", Parent::DropsAtOnce).await.unwrap(), 0);
        assert_eq!(run("same", Parent::Detaches(5)).await.unwrap(), 6);
        for (name, how, cause) in [
            ("differs", Parent::Detaches(7), "another function or input"),
            ("empty", Parent::Awaits(String::new()), "is empty"),
        ] {
            let error = run(name, how).await.unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert_eq!(other.status().await.unwrap().status, status);
        let _may_have_ended = other.signal(&Stop).await;
        assert_eq!(in_time(other.result()).await.unwrap(), 5);
    }
}

#[tokio::test(start_paused = true)]
async fn an_undeclared_undo_signal_fails_its_step() {
    let world = World::new();
    let function = async |saga: Saga, _: Parent| {
        saga.signal_saga::<Count>("1", &Add)
            .or_start(&Count(0))
            .undo_signal(&Undeclared)
            .await
            .map(|()| 0_u32)
    };
    let _service = world.start(|it| it.saga_fn(function)).await;
    let error = world.post.saga("2").run(&Parent::DropsAtOnce).await.unwrap_err().to_string();
    assert!(error.contains("does not declare the signal 'ad'"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_task_step_has_its_options_or_names_the_one_that_is_refused() {
    let world = World::new();
    let function = async |saga: Saga, Count(case): Count| {
        let options = SubmitOptions::default();
        let options = match case {
            0 => options.with_delay(MINUTE),
            1 => options.unique("key"),
            _ => options.with_priority(u8::MAX),
        };
        saga.task(&Double(4)).options(options).await
    };
    let _service = world.start(|it| it.saga_fn(function).task(double)).await;
    let start = world.store.timestamp();
    assert_eq!(in_time(world.post.saga("0").run(&Count(0))).await.unwrap(), 8);
    assert!(world.store.timestamp() >= start + MINUTE);
    for (case, cause) in [(1, "unique key"), (2, "priority 255 exceeds")] {
        let error = in_time(world.post.saga(case.to_string()).run(&Count(case))).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_id_of_a_scheduled_run_leads_to_its_result() {
    let world = World::new();
    let (task, saga) = (
        Schedule::every("task", DAY).submit(|_| Double(2)),
        Schedule::every("saga", DAY).start(|_| Count(3)),
    );
    let _service =
        world.start(|it| it.task(double).saga_fn(count).schedule(task).schedule(saga)).await;
    let (post, schedules) = (&world.post, world.post.schedules().unwrap());
    let (task, saga) =
        (schedules.run_now("task").await.unwrap(), schedules.run_now("saga").await.unwrap());
    sleep(5 * SECOND).await;
    assert_eq!(post.result::<Double>(&task.into()).await.unwrap(), 4);
    post.saga::<Count>(saga).signal(&Stop).await.unwrap();
    assert_eq!(in_time(post.saga::<Count>(saga).result()).await.unwrap(), 3);
}
