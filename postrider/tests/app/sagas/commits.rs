//! Local steps and undos that commit rows with their results.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use futures_util::future::try_join_all;
use postrider::{ErrorClass, saga::SagaStatus};
use serde::{Deserialize, Serialize};

use super::*;

const MARKS: &str = "postrider.step_result";

/// How the step behaves.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Saga)]
#[saga("take", output = i32)]
enum Take {
    Plain,
    FailsAfterItsCommit,
    HangsAfterItsCommit,
    FailsBeforeItsCommit,
    /// An attempt that has failed commits a minute later. The next attempt is rejected, or fails too.
    CommitsLate {
        is_rejected: bool,
    },
    WritesWithoutItsResult,
}

async fn add(post: &Postrider, count: i32) -> Result<(Changes, i32), HandlerError> {
    let mut sum = 0;
    let view = View::<i32>::new("stock", post.store()?);
    let row = view.change("taken", |old| {
        sum = old.unwrap_or(0) + count;
        Ok(sum)
    });
    let row = row.await?;
    // Others read the row meanwhile.
    sleep(Duration::from_millis(1)).await;
    Ok((Changes::new().item(row), sum))
}

async fn take(post: Postrider, log: State<Log>, how: Take) -> Result<i32, HandlerError> {
    let is_first = log.lines().is_empty();
    note(log.clone(), "take".to_owned()).await?;
    let (changes, sum) = add(&post, 1).await?;
    match how {
        Take::FailsBeforeItsCommit => return Err(HandlerError::transient("no")),
        Take::CommitsLate { .. } if is_first => {
            tokio::spawn(async move {
                sleep(MINUTE).await;
                let late = post.commit_reply(changes, sum).await;
                note(log, format!("late: {}", late.unwrap_err().class())).await
            });
            return Err(HandlerError::transient("no"));
        }
        Take::CommitsLate { is_rejected: true } => return Err(HandlerError::rejected("NO", "no")),
        Take::CommitsLate { is_rejected: false } => return Err(HandlerError::invalid("no")),
        Take::WritesWithoutItsResult => {
            post.commit(changes).await?;
            sleep(MINUTE).await;
            return Ok(sum);
        }
        _ => {}
    }
    post.commit_reply(changes, sum).await?;
    match how {
        Take::FailsAfterItsCommit => Err(HandlerError::rejected("NO", "no")),
        Take::HangsAfterItsCommit => std::future::pending().await,
        _ => Ok(sum),
    }
}

async fn give_back(post: Postrider, (): ()) -> Result<(), HandlerError> {
    post.commit_reply(add(&post, -1).await?.0, ()).await?;
    Err(HandlerError::transient("as if the process had crashed"))
}

async fn function(saga: Saga, how: Take) -> Result<i32, HandlerError> {
    let sum = saga.step("take", take, how).undo_step(give_back, ()).await?;
    saga.sleep(10 * SECOND).await;
    Ok(sum)
}

impl World {
    /// Lets a saga show that the step commits with its result, and takes its effect back.
    async fn show_commit(&self) {
        self.post.saga("first").run(&Take::Plain).await.unwrap();
        self.post.commit(add(&self.post, -1).await.unwrap().0).await.unwrap();
        self.log.0.lock().unwrap().clear();
    }
    async fn taken(&self) -> i32 {
        View::new("stock", &self.store).get("taken").await.unwrap().unwrap_or(0)
    }
}

#[tokio::test(start_paused = true)]
async fn the_committed_result_counts_whatever_follows() {
    for how in [Take::Plain, Take::FailsAfterItsCommit, Take::HangsAfterItsCommit] {
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(function)).await;
        assert_eq!(world.post.saga("1").run(&how).await.unwrap(), 1);
        assert_eq!((world.taken().await, world.log.lines().len()), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_outlasts_a_long_downtime_and_its_mark_is_deleted_after_the_saga() {
    let world = World::new();
    let crashing = world.start(|it| it.saga_fn(function)).await;
    let saga = world.post.saga("1");
    saga.start(&Take::HangsAfterItsCommit).await.unwrap();
    sleep(SECOND).await;
    drop(crashing);
    tokio::time::advance(30 * DAY).await;
    // Another service deletes old items meanwhile.
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("other")]
    struct Other;

    let _other = world.start(|it| it.saga_fn(async |_: Saga, _: Other| anyhow::Ok(()))).await;
    sleep(2 * MINUTE).await;
    let _service = world.start(|it| it.saga_fn(function)).await;
    sleep(MINUTE).await;
    assert_eq!(saga.result().await.unwrap(), 1);
    assert_eq!((world.taken().await, world.log.lines().len()), (1, 1));
    tokio::time::advance(2 * DAY).await;
    sleep(2 * MINUTE).await;
    assert_eq!(world.store.count_items(MARKS).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_saga_deletes_the_results_of_its_steps() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(function)).await;
    world.post.saga("1").run(&Take::Plain).await.unwrap();
    assert_eq!(world.store.count_items(MARKS).await.unwrap(), 1);
    world.post.saga_client().unwrap().delete("1").await.unwrap();
    assert_eq!(world.store.count_items(MARKS).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_undo_commits_once_and_only_what_its_step_has_done() {
    let cases = [Take::Plain, Take::HangsAfterItsCommit, Take::FailsBeforeItsCommit];
    let cases = cases.into_iter().flat_map(|how| [(how, false), (how, true)]);
    for (how, crashes) in cases.chain([(Take::WritesWithoutItsResult, false)]) {
        let world = World::new();
        let mut service = world.start(|it| it.saga_fn(function)).await;
        world.show_commit().await;
        let saga = world.post.saga("1");
        saga.start(&how).await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(world.taken().await, i32::from(how != Take::FailsBeforeItsCommit));
        saga.cancel("no").await.unwrap();
        if crashes {
            // By then, the journal has the cancellation.
            while saga.status().await.unwrap().status == SagaStatus::Running {
                sleep(Duration::from_millis(1)).await;
            }
            drop(service);
            service = world.start(|it| it.saga_fn(function)).await;
        }
        assert!(matches!(saga.result().await, Err(SagaError::Failed(_))));
        assert_eq!(world.taken().await, 0);
        drop(service);
    }
}

#[tokio::test(start_paused = true)]
async fn no_attempt_commits_after_a_rejection_or_an_undo() {
    for is_rejected in [true, false] {
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(function)).await;
        world.show_commit().await;
        let ended = world.post.saga("1").run(&Take::CommitsLate { is_rejected }).await;
        assert!(matches!(ended, Err(SagaError::Failed(_))));
        sleep(2 * MINUTE).await;
        assert_eq!(world.log.lines(), ["take", "take", &format!("late: {}", ErrorClass::Conflict)]);
        assert_eq!(world.taken().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn conflicts_use_up_no_retries() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(function)).await;
    let run = async |id: i32| world.post.saga(id.to_string()).run(&Take::Plain).await;
    let mut sums = try_join_all((0..30).map(run)).await.unwrap();
    sums.sort_unstable();
    assert_eq!(sums, (1..=30).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_step_that_was_rejected_after_the_pivot_can_commit_after_a_retry() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    async fn second_time(post: Postrider, (): ()) -> Result<i32, HandlerError> {
        if RUNS.fetch_add(1, Relaxed) == 0 {
            return Err(HandlerError::rejected("NO", "no"));
        }
        let (changes, sum) = add(&post, 1).await?;
        post.commit_reply(changes, sum).await
    }
    let world = World::new();
    let function =
        async |saga: Saga, _: Take| anyhow::Ok(saga.pivot().step("take", second_time, ()).await);
    let _service = world.start(|it| it.saga_fn(function)).await;
    let saga = world.post.saga("1");
    assert!(matches!(saga.run(&Take::Plain).await, Err(SagaError::Stuck { .. })));
    world.post.saga_client().unwrap().retry("1").await.unwrap();
    assert_eq!(in_time(saga.result()).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_undo_that_needs_longer_than_its_step_ends() {
    async fn slowly(post: Postrider, (): ()) -> Result<(), HandlerError> {
        sleep(2 * SECOND).await;
        give_back(post, ()).await
    }
    let world = World::new();
    let function = async |saga: Saga, how: Take| {
        saga.step("take", take, how).timeout(SECOND).undo_step(slowly, ()).await?;
        Err::<i32, _>(HandlerError::rejected("NO", "no"))
    };
    let _service = world.start(|it| it.saga_fn(function)).await;
    let saga = world.post.saga("1");
    saga.start(&Take::Plain).await.unwrap();
    sleep(10 * MINUTE).await;
    assert_eq!(
        (saga.status().await.unwrap().status, world.taken().await),
        (SagaStatus::Compensated, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn an_undo_that_misses_the_rows_of_its_step_names_the_remedy() {
    let world = World::new();
    let function = async |saga: Saga, how: Take| {
        let undo = async |_: Postrider, (): ()| Err::<(), _>(HandlerError::not_found("no row"));
        saga.step("take", take, how).undo_step(undo, ()).await
    };
    let _service = world.start(|it| without_holds(it).saga_fn(function)).await;
    world.show_commit().await;
    let error =
        world.post.saga("1").run(&Take::FailsBeforeItsCommit).await.unwrap_err().to_string();
    assert!(error.contains("no row. Its step has saved nothing"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_repeated_after_a_crash_submits_its_task_once() {
    #[derive(Serialize, Deserialize, Request)]
    #[request("order", service = "flows")]
    struct Order;

    #[derive(Serialize, Deserialize, Task)]
    #[task("mail", stored)]
    struct Mail;

    async fn order(post: Postrider, _: Order) -> Result<(), HandlerError> {
        post.submit(&Mail).await?;
        sleep(5 * SECOND).await;
        Ok(())
    }
    let world = World::new();
    let mail = async |log: State<Log>, _: Mail| note(log, "mail".to_owned()).await;
    let crashing = world.start(|it| it.method(order).task(mail)).await;
    let call = |timeout| {
        let options = CallOptions::default().with_idempotency_key("7").with_timeout(timeout);
        world.post.call_with(&Order, options)
    };
    call(2 * SECOND).await.unwrap_err();
    drop(crashing);
    sleep(MINUTE).await;
    let _service = world.start(|it| it.method(order).task(mail)).await;
    call(MINUTE).await.unwrap();
    assert_eq!(world.log.lines(), ["mail"]);
}
