//! A rejection shows only that one run of a step has done nothing.

use std::sync::atomic::{AtomicBool, Ordering};

use postrider::{ErrorClass, saga::SagaStatus};
use serde::{Deserialize, Serialize};

use super::{bank::*, *};

/// How the first run of a charge ends. Each later run rejects it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, Request, Task)]
#[request("charge", service = "flows")]
#[task("charge")]
enum Charge {
    Error(ErrorClass),
    Panic,
    /// Its process is stopped.
    Hang,
    /// Its commit meets another one.
    Conflict,
    Postponement,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Kind {
    Call,
    Task,
    Local,
}

#[derive(Debug, Serialize, Deserialize, Saga)]
#[saga("pay")]
struct Pay {
    kind: Kind,
    charge: Charge,
    retries: u32,
    /// Whether the undo books the refund in the store.
    books: bool,
}

async fn charge(post: Postrider, log: State<Log>, how: Charge) -> Result<(), HandlerError> {
    let declined = HandlerError::rejected("DECLINED", "the card is blocked");
    if !log.lines().is_empty() || how == Charge::Error(ErrorClass::Rejected) {
        return Err(declined);
    }
    note(log, "charge".to_owned()).await?;
    match how {
        Charge::Error(class) => Err(HandlerError::new(class, "a planted failure")),
        Charge::Panic => panic!("a planted panic"),
        Charge::Hang => std::future::pending().await,
        Charge::Postponement => Err(HandlerError::postpone(SECOND)),
        Charge::Conflict => {
            post.reply_on_commit(&()).await?;
            Err(HandlerError::conflict("a planted conflict"))
        }
    }
}

async fn pay(saga: Saga, input: Pay) -> Result<(), HandlerError> {
    let step = match input.kind {
        Kind::Call => saga.request(&input.charge).retries(input.retries),
        Kind::Task => saga.task(&input.charge),
        Kind::Local => saga.step("charge", charge, input.charge).retries(input.retries),
    };
    match input.books {
        true => step.undo_command("ann", &Book(100)).await,
        false => step.undo_step(note, "refund".to_owned()).await,
    }
}

fn shop(service: ServiceBuilder<Log>) -> ServiceBuilder<Log> {
    service.saga_fn(pay).method(charge).task(charge).decide(book)
}

async fn outcome(input: &Pay) -> (SagaStatus, Vec<String>, i64) {
    let world = World::new();
    let mut service = world.start(shop).await;
    let saga = world.post.saga("1");
    saga.start(input).await.unwrap();
    if input.charge == Charge::Hang {
        sleep(SECOND).await;
        service.stop().await;
        service = world.start(shop).await;
    }
    sleep(5 * MINUTE).await;
    service.stop().await;
    (saga.status().await.unwrap().status, world.log.lines(), balance(&world).await)
}

#[tokio::test(start_paused = true)]
async fn a_rejection_after_another_run_is_undone() {
    for kind in [Kind::Call, Kind::Task, Kind::Local] {
        let transient = Charge::Error(ErrorClass::Transient);
        for charge in
            [transient, Charge::Panic, Charge::Hang, Charge::Conflict, Charge::Postponement]
        {
            // Without retries, the repeat is that of a hold.
            for retries in [3, 0] {
                let input = Pay { kind, charge, retries, books: false };
                let (status, log, _) = outcome(&input).await;
                assert_eq!(log, ["charge", "refund"], "{input:?}");
                assert_eq!(status, SagaStatus::Compensated, "{input:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_undo_of_a_rejected_step_books_nothing_on_a_guess() {
    for kind in [Kind::Call, Kind::Task, Kind::Local] {
        for (charge, expected) in [
            (Charge::Error(ErrorClass::Rejected), SagaStatus::Compensated),
            (Charge::Conflict, SagaStatus::Compensated),
            (Charge::Panic, SagaStatus::Stuck),
        ] {
            let input = Pay { kind, charge, retries: 3, books: true };
            let (status, _, balance) = outcome(&input).await;
            assert_eq!((status, balance), (expected, 0), "{input:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_rejection_is_not_undone_however_long_its_saga_has_waited() {
    for kind in [Kind::Call, Kind::Task, Kind::Local] {
        let world = World::new();
        let input =
            Pay { kind, charge: Charge::Error(ErrorClass::Rejected), retries: 3, books: false };
        let post = client(&world.broker, &world.store);
        let service = shop(post.service("flows").state(world.log.clone()));
        let _service = service.sagas(|it| it.max_active(1)).start().await.unwrap();
        let runs = (0..5).map(async |id: u8| post.saga(id.to_string()).run(&input).await);
        for result in in_time(futures_util::future::join_all(runs)).await {
            assert_eq!(code(result), "DECLINED");
        }
        assert_eq!(world.log.lines(), [""; 0], "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_conflict_needs_no_undo_in_a_handler_that_can_only_commit() {
    static HAS_RUN: AtomicBool = AtomicBool::new(false);

    async fn charge(post: Postrider, _: Charge) -> Result<(), HandlerError> {
        if HAS_RUN.fetch_xor(true, Ordering::Relaxed) {
            return Err(HandlerError::rejected("DECLINED", "the card is blocked"));
        }
        post.reply_on_commit(&()).await?;
        Err(HandlerError::conflict("a planted conflict"))
    }
    async fn pay(saga: Saga, input: Pay) -> Result<(), HandlerError> {
        let step = match input.kind {
            Kind::Call => saga.request(&input.charge),
            Kind::Task => saga.task(&input.charge),
            Kind::Local => saga.step("charge", charge, input.charge),
        };
        step.undo_step(note, "refund".to_owned()).await
    }
    for kind in [Kind::Call, Kind::Task, Kind::Local] {
        let world = World::new();
        let _service = world.start(|it| it.saga_fn(pay).method(charge).task(charge)).await;
        let input = Pay { kind, charge: Charge::Conflict, retries: 3, books: false };
        assert_eq!(code(in_time(world.post.saga("1").run(&input)).await), "DECLINED");
        assert_eq!(world.log.lines(), [""; 0], "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_that_a_stopping_instance_has_left_has_not_run_before() {
    async fn check_and_pay(saga: Saga, input: Pay) -> Result<(), HandlerError> {
        saga.run("check", async |_| {
            sleep(2 * SECOND).await;
            Ok(())
        })
        .await?;
        pay(saga, input).await
    }
    let world = World::new();
    let old = world.start(|it| it.saga_fn(check_and_pay)).await;
    let (saga, charge) = (world.post.saga("1"), Charge::Error(ErrorClass::Rejected));
    saga.start(&Pay { kind: Kind::Local, charge, retries: 3, books: false }).await.unwrap();
    sleep(SECOND).await;
    old.stop().await;
    let _new = world.start(|it| it.saga_fn(check_and_pay)).await;
    assert_eq!(code(in_time(saga.result()).await), "DECLINED");
    assert_eq!(world.log.lines(), [""; 0]);
}
