//! Customers claim a few addresses, and pay for their orders around the deadline, while readers query and watch their rows.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use futures_util::{StreamExt, future::join_all};
use postrider::{
    Aggregate, Entity, Index, Indexes, Projection, Recorded, RpcError, Unique, ViewRow,
    error::codes, prelude::*, store::ItemQuery,
};
use postrider_testkit::{
    event_sourcing::given,
    simulation::{Fault, Simulation, Site},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{
    applied::{note, note_if},
    plan::SECOND,
    repairs::{client, insist, observer},
    seeds::Seeds,
};

const TAKEN: &str = "a value is taken";
const FREED: &str = "an erasure frees a value";
const PAID: &str = "a payment is taken";
const REFUNDED: &str = "a payment is refunded";

const CUSTOMERS: u64 = 12;
const PRICE: u32 = 70;

#[derive(Serialize, Deserialize, Event, Command)]
#[event("registered")]
#[command("register", entity = "customer")]
struct Register {
    number: u64,
    email: u64,
}

#[derive(Default)]
struct Customer;

impl Aggregate for Customer {
    const TYPE: &'static str = "customer";
    type Event = Register;
    fn apply(&mut self, _: &Register) {}
}

const EMAIL: Unique<Customer, u64> = Unique::new("email");

fn register(
    customer: &mut Entity<Customer>,
    &Register { number, email }: &Register,
) -> Result<(), HandlerError> {
    customer.record(Register { number, email });
    customer.on_commit().reserve(&EMAIL, &email);
    customer.on_commit().submit(Note(format!("welcome {number}")));
    customer.on_commit().start_saga(number.to_string(), Checkout);
    Ok(())
}

/// The address.
#[derive(Serialize, Deserialize)]
struct Row(u64);

const BY_EMAIL: Index<Row, u64> = Index::new("by_email", |row| Some((row.0, ())));

impl ViewRow for Row {
    const NAME: &'static str = "customers";
    const INDEXES: Indexes<Self> = &[&BY_EMAIL];
    type Entity = Customer;

    fn project(_: Option<Self>, registered: &Recorded<Register>) -> Option<Self> {
        Some(Self(registered.event.email))
    }
}

#[derive(Serialize, Deserialize, Task)]
#[task("note", stored)]
struct Note(String);

#[derive(Serialize, Deserialize, Saga)]
#[saga("checkout", output = bool, status = u32)]
struct Checkout;

#[derive(Serialize, Deserialize, Signal)]
#[signal("paid")]
struct Paid;

async fn checkout(saga: SagaOf<Checkout>, _: Checkout) -> Result<bool, HandlerError> {
    saga.set_status(&PRICE);
    let is_paid = tokio::select! {
        (Paid, _) = saga.receive() => true,
        () = saga.sleep(2 * SECOND) => false,
    };
    saga.sleep(SECOND).await;
    Ok(is_paid)
}

/// The text of each task that has run, with its ID.
type Notes = Arc<Mutex<BTreeSet<(String, String)>>>;

async fn write_note(
    State(notes): State<Notes>,
    Note(text): Note,
    context: Context,
) -> Result<(), HandlerError> {
    notes.lock().unwrap().insert((text, context.message_id().unwrap().to_owned()));
    Ok(())
}

/// Returns the tasks that must run for a customer, and its address if it still has that.
async fn visit(site: &Site, post: &Postrider, number: u64) -> (Vec<String>, Option<u64>) {
    let (id, email) = (number.to_string(), (number + site.seed()) % 5);
    sleep(SECOND * (number / 2 * 3) as u32).await;
    let options = CallOptions::default().with_idempotency_key(&id).with_timeout(5 * SECOND);
    let registering =
        async || match Box::pin(post.send_with(&id, &Register { number, email }, options.clone()))
            .await
        {
            Err(RpcError::Rejected { code, .. }) if code == codes::TAKEN => Ok(false),
            sent => sent.map(|()| true),
        };
    if !insist(registering).await {
        note(TAKEN);
        return (Vec::new(), None);
    }
    note_if(number >= 5, FREED);
    if let Ok(Ok(found)) =
        timeout(3 * SECOND, post.rows::<Row>().unwrap().find(&BY_EMAIL, &email).take(9)).await
    {
        assert!(
            found.rows.iter().map(|(key, _)| key).eq([&id]),
            "wrong query: {email} has {} rows",
            found.rows.len()
        );
    }
    let saga = post.saga::<Checkout>(&id).with_key("payment");
    assert_eq!(insist(async || saga.wait_for_status(|_| true).await).await, PRICE);
    sleep(SECOND * ((number + site.seed()) % 4) as u32).await;
    let refund = format!("refund {number}");
    let (_, changes) =
        post.submit_on_commit(&Note(refund.clone()), SubmitOptions::default()).await.unwrap();
    insist(async || saga.signal_or_commit(&Paid, changes.clone()).await).await;
    let is_taken = insist(async || saga.result().await).await;
    note(if is_taken { PAID } else { REFUNDED });
    let is_erased = number < 2;
    if is_erased {
        insist(async || post.entities::<Customer>()?.erase(&id, Changes::new()).await).await;
    }
    let notes = [format!("welcome {number}")].into_iter().chain((!is_taken).then_some(refund));
    (notes.collect(), (!is_erased).then_some(email))
}

async fn scenario(site: Site) {
    let notes = Notes::default();
    let state = Arc::clone(&notes);
    site.services("shop", 2, move |process| {
        let shop = client(&process).service("shop").state(Arc::clone(&state));
        shop.decide(register).rows::<Row>().task(write_note).saga_fn(checkout).start()
    })
    .await;
    let post = client(&site.client("web").await);
    let watched = Mutex::new(vec![None; CUSTOMERS as usize]);
    let watchers = join_all((0..CUSTOMERS as usize).map(async |number| {
        let mut rows = post.rows::<Row>().unwrap().watch(&number.to_string());
        while let Some(row) = rows.next().await {
            watched.lock().unwrap()[number] =
                row.expect("a watcher outlasts each fault").map(|row| row.0);
        }
    }));
    let work = async {
        let rebuild = async {
            sleep(SECOND * (site.seed() % 15) as u32).await;
            let _may_fail = Projection::rebuild(post.store().unwrap(), "customers.v1", &[]).await;
        };
        let visits = join_all((0..CUSTOMERS).map(|number| Box::pin(visit(&site, &post, number))));
        let (visits, ()) = tokio::join!(biased; visits, rebuild);
        site.settle().await;
        // A fallback waits for at most its lease, or its pause.
        sleep(60 * SECOND).await;
        visits
    };
    let (expected, emails): (Vec<_>, Vec<_>) = tokio::select! {
        biased;
        visits = work => visits.into_iter().unzip(),
        _ = watchers => panic!("the watchers have ended"),
    };

    site.check_rows::<Row>().await;
    assert_eq!(*watched.lock().unwrap(), emails, "a watcher has missed a change");
    let mut expected = expected.concat();
    expected.sort_unstable();
    let run: Vec<_> = notes.lock().unwrap().iter().map(|(text, _)| text.clone()).collect();
    assert_eq!(run, expected, "wrong effects");
    let customers = observer(&site).entities::<Customer>().unwrap();
    for (number, email) in emails.iter().enumerate() {
        if let Some(email) = email {
            assert_eq!(
                customers.holder(&EMAIL, email).await.unwrap(),
                Some(number.to_string()),
                "a value is not unique"
            );
        }
    }
    let values = site.store().items(&ItemQuery::new("postrider.unique_value", 100)).await.unwrap();
    assert_eq!(values.len(), emails.iter().flatten().count(), "a value has outlasted its erasure");
}

#[test]
fn bookings_are_unique_paid_or_refunded_and_visible() {
    let mut faults = Fault::ALL.to_vec();
    faults.retain(|fault| *fault != Fault::Purge);
    let simulation = Simulation::new().faults(&faults).duration(20 * SECOND);
    Seeds::new(0..60, &[2, 3]).run(&simulation, &[TAKEN, FREED, PAID, REFUNDED], scenario);
}

#[test]
fn given_shows_the_effects_of_a_decision() {
    let decision = given([]).when(|customer| register(customer, &Register { number: 7, email: 3 }));
    assert!(matches!(decision.tasks()[..], [Note(text)] if text == "welcome 7"));
    assert!(matches!(decision.sagas()[..], [("7", Checkout)]));
    assert_eq!((decision.reserved(&EMAIL), decision.has_released(&EMAIL)), (Some(&3), false));
}
