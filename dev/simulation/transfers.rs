//! Sagas move money between entities, while their steps fail in each way. No money appears or vanishes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use postrider::{
    Aggregate, Entity, ErrorClass, RpcServer,
    prelude::*,
    reexports::chrono::{DateTime, Utc},
    saga::SagaStatus,
};
use postrider_testkit::simulation::{Simulation, Site};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    applied::{note, note_if},
    plan::SECOND,
    repairs::{client, observer},
    seeds::Seeds,
};

const ACCOUNTS: [&str; 3] = ["ann", "bob", "cy"];
const TIMEOUT: Duration = Duration::from_secs(20);

const OUTLASTED: &str = "a transfer has outlasted a short failure";
const CANCELLED: &str = "a cancellation was accepted";
const REFUSED: &str = "a refusal has undone a transfer";
const REJECTED_LATE: &str = "a rejection after a saved booking has undone a transfer";
const FAILED: &str = "an error has undone a transfer";
const PANICKED: &str = "a panic has undone a transfer";
const TIMED_OUT: &str = "a timeout has undone a transfer";
const ABSENT: &str = "an absent service has undone a transfer";

#[derive(Serialize, Deserialize, Event)]
#[event("account.booked")]
struct Booked(i64, Option<u64>);

/// Its balance, and the bookings that were saved without their results.
#[derive(Default)]
struct Account(i64, BTreeSet<u64>);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, event: &Booked) {
        self.0 += event.0;
        self.1.extend(event.1);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Failure {
    Error(ErrorClass),
    Panic,
    /// The handler commits after the timeout of its step.
    Timeout,
    AbsentService,
    /// The handler saves and fails. Its repeat finds that booking, and rejects the step.
    LateRejection(u64),
}

/// How a step books.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Way {
    Decide,
    Call,
    Task,
    Local,
}

#[derive(Debug, Clone, Serialize, Deserialize, Request, Task)]
#[request("book", service = "bank")]
#[task("book_later")]
struct Booking {
    account: String,
    cents: i64,
    way: Way,
    failure: Option<Failure>,
    /// The end of a short failure.
    until: Option<DateTime<Utc>>,
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account")]
struct Book(i64, Option<Failure>);

#[derive(Debug, Clone, Serialize, Deserialize, Saga)]
#[saga("transfer")]
struct Transfer([Booking; 2]);

fn fail(failure: Option<Failure>) -> Result<(), HandlerError> {
    match failure {
        Some(Failure::Error(class)) => Err(HandlerError::new(class, "a planted failure")),
        // Unlike `panic!`, it prints nothing.
        Some(Failure::Panic) => std::panic::resume_unwind(Box::new("a planted panic")),
        _ => Ok(()),
    }
}

fn decide(account: &mut Entity<Account>, Book(cents, failure): &Book) -> Result<(), HandlerError> {
    account.record(Booked(*cents, None));
    fail(*failure)
}

async fn book(post: Postrider, booking: Booking) -> Result<(), HandlerError> {
    let now = post.transport().env().timestamp();
    let failure = booking.failure.filter(|_| booking.until.is_none_or(|until| now < until));
    fail(failure)?;
    if failure == Some(Failure::Timeout) {
        sleep(TIMEOUT + SECOND).await;
    }
    let accounts = post.entities::<Account>()?;
    let mut account = accounts.load(&booking.account).await?;
    if let Some(Failure::LateRejection(id)) = failure {
        if account.1.contains(&id) {
            return Err(HandlerError::rejected("BOOKED", "it is booked already"));
        }
        account.record(Booked(booking.cents, Some(id)));
        post.commit(accounts.changes(&account)?).await?;
        return Err(HandlerError::transient("a planted failure"));
    }
    account.record(Booked(booking.cents, None));
    post.commit_reply(accounts.changes(&account)?, ()).await
}

async fn transfer(saga: Saga, Transfer(bookings): Transfer) -> Result<(), HandlerError> {
    for booking in bookings {
        let Booking { account, cents, failure, .. } = &booking;
        let back = Booking { cents: -cents, failure: None, ..booking.clone() };
        let step = match booking.way {
            _ if *failure == Some(Failure::AbsentService) => {
                saga.call("vault", &booking).undo(&back)
            }
            Way::Decide => saga.command(account, &Book(*cents, *failure)).undo(&Book(-cents, None)),
            Way::Call => {
                let is_repeated = matches!(failure, Some(Failure::LateRejection(_)));
                saga.request(&booking).undo(&back).timeout(TIMEOUT).retries(is_repeated.into())
            }
            Way::Task => saga.task(&booking).undo_command(account, &Book(-cents, None)),
            Way::Local => {
                saga.step("book", book, booking.clone()).undo_step(book, back).timeout(TIMEOUT)
            }
        };
        // A short failure meets the default.
        let is_lasting = failure.is_some() && booking.until.is_none();
        if is_lasting { step.hold_failures(Duration::ZERO) } else { step }.await?;
    }
    Ok(())
}

fn plan(site: &Site) -> Transfer {
    let dice = site.transport().env();
    let roll = |sides: usize| (dice.random() % sides as u64) as usize;
    let cents = 1 + roll(1_000) as i64;
    let mut bookings = [-cents, cents].map(|cents| Booking {
        account: ACCOUNTS[roll(ACCOUNTS.len())].to_owned(),
        cents,
        way: [Way::Decide, Way::Call, Way::Task, Way::Local][roll(4)],
        failure: None,
        until: None,
    });
    let booking = &mut bookings[roll(2)];
    booking.failure = match roll(9) {
        0 | 1 => None,
        2 => Some(Failure::Panic),
        3 => Some(Failure::Timeout),
        4 => Some(Failure::AbsentService),
        5 if booking.way != Way::Decide => Some(Failure::LateRejection(dice.random())),
        _ => Some(Failure::Error(ErrorClass::ALL[roll(ErrorClass::ALL.len())])),
    };
    // A held task would wait for a redrive, and a function of `decide` has no clock.
    if booking.failure == Some(Failure::Panic)
        && matches!(booking.way, Way::Call | Way::Local)
        && roll(2) == 0
    {
        booking.until = Some(dice.timestamp_after(30 * SECOND));
    }
    Transfer(bookings)
}

async fn scenario(site: Site) {
    site.services("bank", 2, |process| {
        let service = client(&process).service("bank").decide(decide).method(book).task(book);
        let quick = |worker: postrider::Worker| {
            worker.retry(RetryPolicy::default().with_delay(SECOND, 1.0, SECOND))
        };
        service.worker("book_later", quick).saga_fn(transfer).start()
    })
    .await;
    let post = client(&site.client("web").await);
    let mut transfers = Vec::new();
    for number in 0..16 {
        let (saga, transfer) = (post.saga(number.to_string()), plan(&site));
        let _may_fail = saga.start(&transfer).await;
        sleep(2 * SECOND.mul_f64(site.transport().env().random_unit())).await;
        // `None`: the cancellation may have been stored.
        let is_cancelled = match number % 4 {
            0 => saga.cancel("withdrawn").await.ok().map(|()| true),
            _ => Some(false),
        };
        transfers.push((number, transfer, is_cancelled));
    }
    site.settle().await;
    // Only the absent service can tell whether a call has reached it before a kill. A stuck saga asks it again within 10 minutes.
    sleep(60 * SECOND).await;
    let post = observer(&site);
    let vault = RpcServer::new("vault").idempotent_with(site.store());
    let refuse = async |_: Booking, _: Context| {
        Err::<(), _>(HandlerError::rejected("CLOSED", "the vault is closed"))
    };
    let _vault = vault.method_named("book", refuse).start(post.transport()).await.unwrap();
    for _ in 0..70 {
        let counts = post.saga_client().unwrap().counts().await.unwrap();
        if counts.running + counts.compensating + counts.stuck == 0 {
            break;
        }
        sleep(10 * SECOND).await;
    }
    site.settle().await;

    let mut expected = BTreeMap::from(ACCOUNTS.map(|account| (account.to_owned(), 0)));
    for (number, Transfer(bookings), is_cancelled) in transfers {
        let found = post.saga_client().unwrap().status(&number.to_string()).await.unwrap();
        let Some(info) = found else { continue };
        let failing = bookings.iter().find(|it| it.failure.is_some());
        let is_short = failing.is_some_and(|it| it.until.is_some());
        match (info.status, is_cancelled) {
            (SagaStatus::Completed, None | Some(false)) => {
                note_if(is_short, OUTLASTED);
                for booking in bookings {
                    *expected.entry(booking.account).or_default() += booking.cents;
                }
            }
            (SagaStatus::Compensated, None | Some(true)) => {
                note_if(is_cancelled.is_some(), CANCELLED);
            }
            (SagaStatus::Compensated, _) if !is_short => {
                note(match failing.and_then(|it| it.failure) {
                    Some(Failure::Error(class)) if class.is_retryable() => FAILED,
                    Some(Failure::Error(_)) => REFUSED,
                    Some(Failure::Panic) => PANICKED,
                    Some(Failure::Timeout) => TIMED_OUT,
                    Some(Failure::AbsentService) => ABSENT,
                    Some(Failure::LateRejection(_)) => REJECTED_LATE,
                    None => panic!("transfer {number} was undone without a failure: {info:?}"),
                });
            }
            _ => panic!("transfer {number} has ended wrongly: {bookings:?}, {info:?}"),
        }
    }
    let mut balances = BTreeMap::new();
    for account in ACCOUNTS {
        let entity = post.entities::<Account>().unwrap().load(account).await.unwrap();
        balances.insert(account.to_owned(), entity.0);
    }
    assert_eq!(balances.values().sum::<i64>(), 0, "the sum has changed: {balances:?}");
    assert_eq!(balances, expected);
}

#[test]
fn transfers_keep_the_sum() {
    let checks =
        [OUTLASTED, CANCELLED, REFUSED, FAILED, PANICKED, TIMED_OUT, ABSENT, REJECTED_LATE];
    Seeds::new(0..40, &[0, 1, 2, 3, 4, 5]).run(&Simulation::new(), &checks, scenario);
}
