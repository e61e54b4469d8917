//! The bank of the manual under each tool of the testkit, and the mistakes in rows that `check_rows` must find.

use std::cell::Cell;

use postrider::{Aggregate, Entity, Projection, Recorded, RowKey, ViewRow, prelude::*};
use postrider_testkit::{
    Harness,
    event_sourcing::given,
    simulation::{Simulation, Site},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    applied::note_if,
    plan::SECOND,
    repairs::{client, observer},
    seeds::Seeds,
};

const FAULT: &str = "a fault has met the bookings";

#[derive(Debug, PartialEq, Serialize, Deserialize, Event)]
#[event("account.booked")]
struct Booked {
    cents: i64,
}

#[derive(Default)]
struct Account {
    cents: i64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, event: &Booked) {
        self.cents += event.cents;
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = i64, kept)]
struct Book {
    cents: i64,
}

fn book(account: &mut Entity<Account>, command: &Book) -> Result<i64, HandlerError> {
    if account.cents + command.cents < 0 {
        return Err(HandlerError::rejected("NO_MONEY", "the balance is too low"));
    }
    account.record(Booked { cents: command.cents });
    Ok(account.cents)
}

#[derive(Default, Serialize, Deserialize)]
struct Statement {
    cents: i64,
    bookings: u64,
}

impl ViewRow for Statement {
    const NAME: &'static str = "statements";
    type Entity = Account;

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        let row = row.unwrap_or_default();
        Some(Self { cents: row.cents + booked.event.cents, bookings: row.bookings + 1 })
    }
}

#[test]
fn the_bank_passes_the_defaults() {
    Seeds::new(0..50, &[0, 7]).run(&Simulation::new(), &[FAULT], async |site| {
        site.services("bank", 2, |process| {
            client(&process).service("bank").decide(book).rows::<Statement>().start()
        })
        .await;
        let post = client(&site.client("web").await);
        let mut accepted = Vec::new();
        for round in 0..15 {
            let id = (round % 3).to_string();
            let _may_fail = post.send(&id, &Book { cents: 500 }).await;
            accepted.extend(post.send_kept(&id, &Book { cents: 1 }).await);
            sleep(2 * SECOND).await;
        }
        site.settle().await;
        note_if(!site.incidents().is_empty(), FAULT);
        site.check_rows::<Statement>().await;
        for task in accepted {
            let status = observer(&site).status(&task).await.unwrap().status;
            assert_eq!(status, StoredStatus::Done, "{task}");
        }
    });
}

#[test]
fn given_takes_a_function_of_decide() {
    let withdraw = |account: &mut _| book(account, &Book { cents: -3 });
    assert_eq!(given([Booked { cents: 5 }]).when(withdraw).then([Booked { cents: -3 }]), 2);
    assert_eq!(given([]).when(withdraw).then_error().code(), "NO_MONEY");
}

#[tokio::test(start_paused = true)]
async fn the_harness_waits_for_a_line_that_moves() {
    for test in [Harness::new().await, Harness::new().await.with_sqlite().await] {
        let post = Postrider::new(test.transport()).with_store(test.store());
        let balance = async || post.entities::<Account>().unwrap().load("7").await.unwrap().cents;
        for cents in [5, -1, -1, -1] {
            post.send_kept("7", &Book { cents }).await.unwrap();
        }
        test.wait_until_idle().await;
        assert_eq!(balance().await, 0);
        let _bank = post.service("bank").decide(book).start().await.unwrap();
        test.wait_until_idle().await;
        assert_eq!(balance().await, 2);
    }
}

thread_local! {
    static CALLS: Cell<u64> = const { Cell::new(0) };
}

/// Its `project` is not pure.
#[derive(Serialize, Deserialize)]
struct Receipt(u64);

impl ViewRow for Receipt {
    const NAME: &'static str = "receipts";
    type Entity = Account;

    fn project(_: Option<Self>, _: &Recorded<Booked>) -> Option<Self> {
        Some(Self(CALLS.replace(CALLS.get() + 1)))
    }
}

/// Two releases with one `VERSION`, of which only one has rows.
#[derive(Serialize, Deserialize)]
struct Flag<const HAS_ROWS: bool>(bool);

impl<const HAS_ROWS: bool> ViewRow for Flag<HAS_ROWS> {
    const NAME: &'static str = "flags";
    type Entity = Account;

    fn project(_: Option<Self>, _: &Recorded<Booked>) -> Option<Self> {
        HAS_ROWS.then_some(Self(true))
    }
}

/// It keeps the money of erased accounts.
#[derive(Serialize, Deserialize)]
struct Total(i64);

impl ViewRow for Total {
    const NAME: &'static str = "totals";
    type Entity = Account;
    const KEY: RowKey<Self> = RowKey::shared(|_| Some("all".to_owned()), |row, _| Some(row));

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        Some(Self(row.map_or(0, |row| row.0) + booked.event.cents))
    }
}

/// Returns the message with which `check` fails, after the rows `R` have received a booking of two accounts.
fn failure<R: ViewRow>(check: impl AsyncFn(&Site)) -> Option<String> {
    let scenario = async move |site: Site| {
        let post = observer(&site);
        let _bank = post.service("bank").decide(book).rows::<R>().start().await.unwrap();
        for id in ["7", "8"] {
            post.send(id, &Book { cents: 5 }).await.unwrap();
        }
        post.rows::<R>().unwrap().caught_up().await.unwrap();
        check(&site).await;
    };
    Some(Simulation::new().seeds(0..1).faults(&[]).failures(scenario).pop()?.1)
}

#[test]
fn check_rows_finds_each_mistake() {
    for (why, expected) in [
        (
            failure::<Receipt>(Site::check_rows::<Receipt>),
            "for the key '7', receipts.v1 has 0, but a fresh fold gives 2. Does `project`",
        ),
        (
            failure::<Flag<false>>(Site::check_rows::<Flag<true>>),
            "has no row, but a fresh fold gives true",
        ),
        (
            failure::<Flag<true>>(Site::check_rows::<Flag<false>>),
            "has true, but a fresh fold gives no row",
        ),
        (failure::<Total>(Site::check_rows::<Statement>), "it has never run"),
    ] {
        assert!(why.as_ref().is_some_and(|why| why.contains(expected)), "{expected}: {why:?}");
    }
}

#[test]
fn check_rows_asks_for_a_rebuild_of_totals_with_an_erased_entity() {
    let after_erasure = |rebuilds: bool| {
        failure::<Total>(async |site| {
            let accounts = observer(site).entities::<Account>().unwrap();
            accounts.erase("7", Changes::new()).await.unwrap();
            if rebuilds {
                Projection::rebuild(site.store(), "totals.v1", &[]).await.unwrap();
            }
            site.check_rows::<Total>().await;
        })
    };
    let why = after_erasure(false).unwrap();
    assert!(why.contains("has 10, but a fresh fold gives 5. An entity was erased"), "{why}");
    assert_eq!(after_erasure(true), None);
}
