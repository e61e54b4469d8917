//! An undo saves data only if its step has.

use postrider::{ErrorClass, error::codes, saga::SagaStatus};
use serde::{Deserialize, Serialize};

use super::{bank::*, *};

/// How the withdrawal of 100 cents fails.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, Request, Task)]
#[request("withdraw", service = "flows")]
#[task("withdraw")]
struct Withdraw {
    /// `None` is a panic.
    class: Option<ErrorClass>,
    has_saved: bool,
}

#[derive(Serialize, Deserialize, Request)]
#[request("refund", service = "flows")]
struct Refund;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Kind {
    Call,
    Task,
    Local,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Undo {
    Call,
    Command,
    Local,
}

#[derive(Debug, Serialize, Deserialize, Saga)]
#[saga("pay")]
struct Pay(Kind, Undo, Withdraw);

async fn withdraw(post: Postrider, how: Withdraw) -> Result<(), HandlerError> {
    // A repeat finds its own booking.
    if how.has_saved && post.entities::<Account>()?.load("ann").await?.0 == 0 {
        save(&post, -100).await?;
    }
    Err(HandlerError::new(how.class.expect("a planted panic"), "a planted failure"))
}

async fn refund<T>(post: Postrider, _: T) -> Result<(), HandlerError> {
    save(&post, 100).await
}

async fn pay(saga: Saga, Pay(kind, undo, how): Pay) -> Result<(), HandlerError> {
    let step = match kind {
        Kind::Call => saga.request(&how),
        Kind::Task => saga.task(&how),
        Kind::Local => saga.step("withdraw", withdraw, how),
    };
    let step = match undo {
        Undo::Call => step.undo(&Refund),
        Undo::Command => step.undo_command("ann", &Book(100)),
        Undo::Local => step.undo_step(refund::<()>, ()),
    };
    step.hold_failures(MINUTE).await
}

fn shop(service: ServiceBuilder<Log>) -> ServiceBuilder<Log> {
    service
        .saga_fn(pay)
        .decide(book)
        .method(async |post: Postrider, it: Refund| refund(post, it).await)
}

/// Returns the status of the saga after a day, and the balance.
async fn outcome(
    input: Pay,
    add: impl FnOnce(ServiceBuilder<Log>) -> ServiceBuilder<Log>,
) -> (SagaStatus, i64) {
    let world = World::new();
    let _service = world.start(|it| add(shop(it))).await;
    let saga = world.post.saga("1");
    saga.start(&input).await.unwrap();
    let _held_or_ended = timeout(DAY, saga.result()).await;
    sleep(2 * MINUTE).await;
    let info = saga.status().await.unwrap();
    assert!(info.problem.iter().all(|it| it.contains(codes::UNDO_IN_DOUBT)), "{info:?}");
    (info.status, balance(&world).await)
}

#[tokio::test(start_paused = true)]
async fn an_undo_saves_exactly_if_its_failed_step_has() {
    for kind in [Kind::Call, Kind::Task, Kind::Local] {
        for undo in [Undo::Call, Undo::Command, Undo::Local] {
            for class in [Some(ErrorClass::Invalid), Some(ErrorClass::Transient), None] {
                for has_saved in [false, true] {
                    let input = Pay(kind, undo, Withdraw { class, has_saved });
                    let case = format!("{input:?}");
                    let found = outcome(input, |it| it.method(withdraw).task(withdraw)).await;
                    assert_eq!(found, (SagaStatus::Compensated, 0), "{case}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_saga_is_stuck_if_its_step_may_have_written_elsewhere() {
    let with_state =
        async |_: State<Log>, post: Postrider, how: Withdraw| withdraw(post, how).await;
    for kind in [Kind::Call, Kind::Task] {
        for (class, status) in
            [(None, SagaStatus::Stuck), (Some(ErrorClass::NotFound), SagaStatus::Compensated)]
        {
            let input = Pay(kind, Undo::Call, Withdraw { class, has_saved: false });
            let found = outcome(input, |it| it.method(with_state).task(with_state)).await;
            assert_eq!(found, (status, 0), "{kind:?}, {class:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_with_a_state_is_trusted_while_it_commits_with_its_result() {
    #[derive(Debug, Clone, Copy, Serialize, Deserialize, Request, Task)]
    #[request("seat", service = "flows")]
    #[task("seat")]
    enum Seat {
        Commit,
        Succeed,
        Panic,
    }
    async fn take(post: Postrider, _: State<Log>, seat: Seat) -> Result<(), HandlerError> {
        match seat {
            Seat::Commit => post.commit_reply(Changes::new(), ()).await,
            Seat::Succeed => Ok(()),
            Seat::Panic => panic!("a planted panic"),
        }
    }
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("fly")]
    struct Fly(Kind, Seat);

    async fn fly(saga: Saga, Fly(kind, seat): Fly) -> Result<(), HandlerError> {
        let step = match kind {
            Kind::Call => saga.request(&seat),
            Kind::Task => saga.task(&seat),
            Kind::Local => saga.step("take", take, seat),
        };
        step.undo_step(refund::<()>, ()).hold_failures(Duration::ZERO).await
    }
    use SagaStatus::{Compensated, Stuck};
    for kind in [Kind::Call, Kind::Task, Kind::Local] {
        for (history, status) in [
            (&[][..], Stuck),
            (&[Seat::Commit], Compensated),
            (&[Seat::Commit, Seat::Succeed], Stuck),
        ] {
            let world = World::new();
            // Each runs in a new process.
            for (id, seat) in history.iter().chain([&Seat::Panic]).enumerate() {
                let service = world.start(|it| it.saga_fn(fly).method(take).task(take)).await;
                world.post.saga(id.to_string()).start(&Fly(kind, *seat)).await.unwrap();
                sleep(3 * MINUTE).await;
                service.stop().await;
            }
            let last = world.post.saga_client().unwrap().status(&history.len().to_string()).await;
            let found = (last.unwrap().unwrap().status, balance(&world).await);
            assert_eq!(found, (status, 0), "{kind:?} after {history:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_undo_of_an_outside_effect_saves_nothing_on_a_guess() {
    let outside =
        async |_: Withdraw| Err::<(), _>(HandlerError::transient("no answer of the bank"));
    for kind in [Kind::Call, Kind::Task] {
        let input = Pay(kind, Undo::Call, Withdraw { class: None, has_saved: false });
        let found = outcome(input, |it| it.method(outside).task(outside)).await;
        assert_eq!(found, (SagaStatus::Stuck, 0), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_has_not_started_is_not_undone() {
    let world = World::new();
    let _service = world.start(shop).await;
    let saga = world.post.saga("1");
    saga.start(&Pay(Kind::Task, Undo::Command, Withdraw { class: None, has_saved: false }))
        .await
        .unwrap();
    sleep(MINUTE).await;
    saga.cancel("too late").await.unwrap();
    assert_eq!(code(in_time(saga.result()).await), "CANCELLED");
    assert_eq!(balance(&world).await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_undo_does_not_overtake_its_step_in_a_service_without_a_store() {
    let world = World::new();
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&world.broker).unwrap());
    let slow = async |State(log): State<Log>, _: Withdraw| {
        sleep(5 * SECOND).await;
        note(State(log), "withdrawn".to_owned()).await
    };
    let back = async |log: State<Log>, _: Refund| note(log, "refunded".to_owned()).await;
    let bank = Postrider::new(&transport).service("bank").state(world.log.clone());
    let _bank = bank.method(slow).method(back).start().await.unwrap();
    let _service = world.start(|it| it.saga_fn(pay)).await;
    let saga = world.post.saga("1");
    saga.start(&Pay(Kind::Call, Undo::Call, Withdraw { class: None, has_saved: false }))
        .await
        .unwrap();
    sleep(2 * SECOND).await;
    saga.cancel("too late").await.unwrap();
    assert_eq!(code(in_time(saga.result()).await), "CANCELLED");
    assert_eq!(world.log.lines(), ["withdrawn", "refunded"]);
}

#[tokio::test(start_paused = true)]
async fn a_saga_is_stuck_if_its_step_has_sent_what_may_save() {
    async fn send(post: Postrider, how: Withdraw) -> Result<(), HandlerError> {
        post.send("ann", &Book(-100)).await?;
        withdraw(post, how).await
    }
    for kind in [Kind::Call, Kind::Task] {
        let input = Pay(kind, Undo::Command, Withdraw { class: None, has_saved: false });
        let found = outcome(input, |it| it.method(send).task(send)).await;
        assert_eq!(found, (SagaStatus::Stuck, -100), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_of_nothing_saves_nothing_through_a_command_or_a_task() {
    #[derive(Serialize, Deserialize, Task)]
    #[task("credit")]
    struct Credit;

    async fn undo(post: Postrider, (): ()) -> Result<(), HandlerError> {
        post.submit(&Credit).await?;
        Ok(post.send("ann", &Book(100)).await?)
    }
    let pay = async |saga: Saga, Pay(_, _, how): Pay| {
        saga.step("withdraw", withdraw, how).undo_step(undo, ()).await
    };
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(pay).decide(book).task(refund::<Credit>)).await;
    let how = Withdraw { class: Some(ErrorClass::Invalid), has_saved: false };
    let input = Pay(Kind::Local, Undo::Local, how);
    assert_eq!(code(in_time(world.post.saga("1").run(&input)).await), "INVALID");
    sleep(MINUTE).await;
    assert_eq!(balance(&world).await, 0);
}
