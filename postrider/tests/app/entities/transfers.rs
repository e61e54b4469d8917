//! The saga of the README moves money, and its steps fail in each way.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use postrider::{ErrorClass, saga::SagaStatus};
use tokio::time::sleep;

use super::*;

const HOLD: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize, Saga)]
#[saga("transfer")]
struct Transfer(i64);

async fn transfer(saga: Saga, Transfer(cents): Transfer) -> Result<(), HandlerError> {
    saga.command("ann", &Book(-cents)).undo_command("ann", &Book(cents)).await?;
    saga.command("bob", &Book(cents)).undo_command("bob", &Book(-cents)).await?;
    Ok(())
}

/// Returns the balances after a transfer in which the command with these cents fails. `None` is a panic.
async fn balances_after(
    failing: i64,
    class: Option<ErrorClass>,
    hold: Duration,
    add_saga: impl FnOnce(ServiceBuilder) -> ServiceBuilder,
) -> [i64; 2] {
    let post = connect();
    save(&post, "ann", 600).await;
    save(&post, "bob", 400).await;
    let decide = move |account: &mut Entity<Account>, command: &Book| {
        let reply = book(account, command)?;
        let failing_account = if failing < 0 { "ann" } else { "bob" };
        if command.0 == failing && account.id() == failing_account {
            return Err(HandlerError::new(class.expect("a planted panic"), "a planted failure"));
        }
        Ok(reply)
    };
    let bank = add_saga(post.service("bank").decide(decide));
    let _bank = bank.sagas(|sagas| sagas.hold_failures(hold)).start().await.unwrap();

    let saga = post.saga("7");
    saga.start(&Transfer(100)).await.unwrap();
    sleep(3 * HOLD).await;
    assert_eq!(saga.status().await.unwrap().status, SagaStatus::Compensated, "{class:?}");
    let accounts = post.entities::<Account>().unwrap();
    [accounts.load("ann").await.unwrap().0, accounts.load("bob").await.unwrap().0]
}

#[tokio::test(start_paused = true)]
async fn a_command_that_has_saved_nothing_is_not_undone() {
    use ErrorClass::{
        Cancelled, DeadlineExceeded, Internal, Invalid, NotFound, Rejected, Throttled, Transient,
        Unauthorized, Unavailable, Unknown, Unsupported,
    };
    let refusals = [Rejected, Invalid, NotFound, Unauthorized, Unsupported];
    let faults =
        [Transient, Throttled, Unavailable, Unknown, DeadlineExceeded, Cancelled, Internal];
    for class in refusals.into_iter().chain(faults).map(Some).chain([None]) {
        for (failing, hold) in [(-100, Duration::ZERO), (100, Duration::ZERO), (-100, HOLD)] {
            let balances = balances_after(failing, class, hold, |it| it.saga_fn(transfer)).await;
            assert_eq!(balances, [600, 400], "{failing} fails with {class:?}, held for {hold:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_undo_does_not_run_for_a_command_that_has_saved_nothing() {
    static HAS_RUN: AtomicBool = AtomicBool::new(false);
    async fn refund((): ()) -> Result<(), HandlerError> {
        HAS_RUN.store(true, SeqCst);
        Ok(())
    }
    async fn withdraw(saga: Saga, Transfer(cents): Transfer) -> Result<(), HandlerError> {
        saga.command("ann", &Book(-cents)).undo_step(refund, ()).await.map(drop)
    }
    let class = Some(ErrorClass::Invalid);
    balances_after(-100, class, Duration::ZERO, |it| it.saga_fn(withdraw)).await;
    assert!(!HAS_RUN.load(SeqCst));
}
