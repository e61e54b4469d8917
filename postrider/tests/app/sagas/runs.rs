use postrider::{
    ErrorKind,
    reexports::chrono::{DateTime, Utc},
    saga::SagaStatus,
};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("monthly", output = u32)]
struct Monthly {
    due: DateTime<Utc>,
    paid: u32,
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("end")]
struct End;

async fn monthly(saga: Saga, Monthly { due, paid }: Monthly) -> Result<u32, HandlerError> {
    tokio::select! {
        () = saga.sleep_until(due) => {}
        (End, _) = saga.receive() => return Ok(paid),
    }
    saga.step("pay", note, saga.uuid("payment").to_string())
        .undo_step(note, "undo".to_owned())
        .await?;
    saga.set_status(&(paid + 1));
    saga.continue_as(&Monthly { due: due + MINUTE, paid: paid + 1 }).await
}

#[tokio::test(start_paused = true)]
async fn overdue_runs_come_before_a_later_signal() {
    let world = World::new();
    let (saga, first) = (world.post.saga("1"), Monthly { due: world.store.timestamp(), paid: 0 });
    saga.start(&first).await.unwrap();
    sleep(87 * MINUTE + SECOND).await;
    saga.signal(&End).await.unwrap();
    let _service = world.start(|it| it.saga_fn(monthly)).await;
    assert_eq!(in_time(saga.result()).await.unwrap(), 88);
    let mut payments = world.log.lines();
    payments.sort();
    payments.dedup();
    assert_eq!(payments.len(), 88);
    assert_eq!(world.post.saga_client().unwrap().history("1").await.unwrap().len(), 2);
    assert_eq!(
        (saga.status().await.unwrap().earlier_runs, saga.own_status().await.unwrap()),
        (88, Some(88))
    );
    assert_eq!(saga.run(&first).await.unwrap(), 88);
    assert_eq!(
        saga.start(&Monthly { paid: 1, ..first }).await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
}

#[tokio::test(start_paused = true)]
async fn overdue_sleeps_of_one_run_come_before_a_later_signal() {
    let world = World::new();
    let monthly = async |saga: Saga, Monthly { due, mut paid }: Monthly| loop {
        tokio::select! {
            () = saga.sleep_until(due + paid * SECOND) => paid += 1,
            (End, _) = saga.receive() => return anyhow::Ok(paid),
        }
    };
    let saga = world.post.saga("1");
    saga.start(&Monthly { due: world.store.timestamp(), paid: 0 }).await.unwrap();
    sleep(500 * SECOND + SECOND / 2).await;
    saga.signal(&End).await.unwrap();
    sleep(MINUTE).await;
    let _service = world.start(|it| it.saga_fn(monthly)).await;
    assert_eq!(in_time(saga.result()).await.unwrap(), 501);
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_undoes_only_the_current_run() {
    let world = World::new();
    let (_service, saga) = (world.start(|it| it.saga_fn(monthly)).await, world.post.saga("1"));
    saga.start(&Monthly { due: world.store.timestamp(), paid: 0 }).await.unwrap();
    sleep(MINUTE + SECOND).await;
    saga.cancel("no").await.unwrap();
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
    assert_eq!(world.log.lines().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_has_not_run_joins_a_commit_and_can_be_cancelled() {
    let world = World::new();
    let (saga, input) = (world.post.saga("1"), Monthly { due: world.store.timestamp(), paid: 0 });
    let changes = saga.start_on_commit(&input).await.unwrap();
    assert_eq!(saga.status().await.unwrap_err().kind(), ErrorKind::NotFound);
    world.post.commit(changes.clone()).await.unwrap();
    saga.cancel("no").await.unwrap();
    let _service = world.start(|it| it.saga_fn(monthly)).await;
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
    assert_eq!(world.post.commit(changes).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(
        (saga.status().await.unwrap().status, world.log.lines().len()),
        (SagaStatus::Compensated, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn an_input_that_the_function_cannot_decode_waits_for_another_release() {
    let world = World::new();
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("monthly", output = u32)]
    struct Old(String);

    let old = world.start(|it| it.saga_fn(async |_: Saga, _: Old| anyhow::Ok(0))).await;
    let (saga, input) =
        (world.post.saga("1"), Monthly { due: world.store.timestamp() + DAY, paid: 3 });
    assert!(problem(in_time(saga.run(&input)).await).contains("cannot decode the input"));
    old.stop().await;
    saga.signal(&End).await.unwrap();
    let _service = world.start(|it| it.saga_fn(monthly)).await;
    sleep(MINUTE).await;
    assert_eq!(saga.try_result().await.unwrap(), Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_reuses_an_id_has_other_fresh_uuids() {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("ids", output = [String; 3])]
    struct Ids;

    let world = World::new();
    let ids = async |saga: Saga, _: Ids| {
        let first = saga.fresh_uuid("a").to_string();
        let recorded = saga.run("copy", async move |_| Ok(first)).await?;
        // It is replayed after this.
        saga.sleep(MINUTE).await;
        Ok::<_, HandlerError>([
            saga.uuid("a").to_string(),
            saga.fresh_uuid("a").to_string(),
            recorded,
        ])
    };
    let _service = world.start(|it| it.saga_fn(ids).sagas(|it| it.retention(MINUTE))).await;
    let first = in_time(world.post.saga("1").run(&Ids)).await.unwrap();
    sleep(3 * MINUTE).await;
    let second = in_time(world.post.saga("1").run(&Ids)).await.unwrap();
    assert_eq!((&first[0], &first[1], &second[1]), (&second[0], &first[2], &second[2]));
    assert_ne!(first[1], second[1]);
}

#[tokio::test(start_paused = true)]
async fn a_long_error_is_shortened_in_the_journal() {
    let world = World::new();
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("long")]
    struct Long;

    let flow = async |saga: Saga, _: Long| {
        let long = || HandlerError::rejected("LONG", "x".repeat(2_000_000));
        saga.run("fail", async move |_| Err::<(), _>(long())).await.unwrap_err();
        Err::<(), _>(long())
    };
    let _service = world.post.service("flows").saga_fn(flow).start().await.unwrap();
    assert_eq!(code(in_time(world.post.saga("1").run(&Long)).await), "LONG");
    let journal = world.store.journal("saga/1", 1, 10).await.unwrap();
    assert!((1..40_000).contains(&journal.concat().len()));
}
