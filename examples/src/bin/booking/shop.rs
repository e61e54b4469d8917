//! The customers, the shows, and the checkout.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use postrider::{
    Aggregate, Entity, Index, Indexes, Recorded, Unique, ViewRow, prelude::*, sealed::Sealed,
};
use serde::{Deserialize, Serialize};

const SEATS: u8 = 8;
const PRICE: u32 = 70;

#[derive(Serialize, Deserialize, Command)]
#[command("register", entity = "customer")]
pub(crate) struct Register {
    pub(crate) email: Sealed<String>,
}

#[derive(Serialize, Deserialize, Event, Task)]
#[event("customer.registered")]
#[task("welcome")]
struct Registered(Sealed<String>);

#[derive(Default)]
struct Customer;

impl Aggregate for Customer {
    const TYPE: &'static str = "customer";
    type Event = Registered;

    fn apply(&mut self, _: &Registered) {}
}

const EMAIL: Unique<Customer, Sealed<String>> = Unique::new("email");

fn register(customer: &mut Entity<Customer>, command: &Register) -> Result<(), HandlerError> {
    if customer.version() > 0 {
        return Err(HandlerError::rejected("EXISTS", "you have signed up already"));
    }
    customer.record(Registered(command.email.clone()));
    customer.on_commit().reserve(&EMAIL, &command.email);
    customer.on_commit().submit(Registered(command.email.clone()));
    Ok(())
}

async fn welcome(post: Postrider, Registered(email): Registered) -> anyhow::Result<()> {
    if post.unseal(&email).await?.is_some() {
        println!("sending a welcome mail");
    }
    Ok(())
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Scheduled {
    pub(crate) title: String,
    pub(crate) city: String,
    pub(crate) starts: DateTime<Utc>,
}

#[derive(Serialize, Deserialize, Event)]
#[event("show.changed")]
pub(crate) enum ShowEvent {
    Scheduled(Scheduled),
    Held(u8),
    Freed(u8),
}

/// The state of a show, which also serves as its row.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Offer {
    show: Option<Scheduled>,
    free: BTreeSet<u8>,
}

impl Aggregate for Offer {
    const TYPE: &'static str = "show";
    type Event = ShowEvent;

    fn apply(&mut self, event: &ShowEvent) {
        match event {
            ShowEvent::Scheduled(show) => {
                (self.show, self.free) = (Some(show.clone()), (1..=SEATS).collect());
            }
            ShowEvent::Held(seat) => self.free.retain(|free| free != seat),
            ShowEvent::Freed(seat) => self.free.extend([seat]),
        }
    }
}

pub(crate) const BY_CITY: Index<Offer, String, DateTime<Utc>> =
    Index::new("by_city", |row| row.show.as_ref().map(|show| (show.city.clone(), show.starts)));

impl ViewRow for Offer {
    const NAME: &'static str = "offers";
    const INDEXES: Indexes<Self> = &[&BY_CITY];
    type Entity = Self;

    fn project(row: Option<Self>, recorded: &Recorded<ShowEvent>) -> Option<Self> {
        let mut row = row.unwrap_or_default();
        row.apply(&recorded.event);
        Some(row)
    }
}

pub(crate) async fn schedule(post: &Postrider, new: Scheduled) -> postrider::Result<()> {
    let once = |show: &mut Entity<Offer>| {
        if show.version() == 0 {
            show.record(ShowEvent::Scheduled(new.clone()));
        }
        Ok(())
    };
    let id = format!("{}-{}", new.title, new.starts.date_naive());
    post.entities()?.update(&id, once).await
}

#[derive(Serialize, Deserialize, Command)]
#[command("hold_seat", entity = "show", reply = u32)]
struct Hold(u8);

fn hold(offer: &mut Entity<Offer>, &Hold(seat): &Hold) -> Result<u32, HandlerError> {
    if offer.show.as_ref().is_none_or(|show| show.starts <= offer.now()) {
        return Err(HandlerError::rejected("CLOSED", "this show is not on sale"));
    }
    if !offer.free.contains(&seat) {
        return Err(HandlerError::rejected("SOLD", "this seat is no longer free"));
    }
    offer.record(ShowEvent::Held(seat));
    Ok(PRICE)
}

#[derive(Serialize, Deserialize, Command)]
#[command("free_seat", entity = "show")]
struct Free(u8);

fn free(offer: &mut Entity<Offer>, &Free(seat): &Free) -> Result<(), HandlerError> {
    offer.record(ShowEvent::Freed(seat));
    Ok(())
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("checkout", signals = [Paid], status = u32)]
pub(crate) struct Checkout {
    show: String,
    seat: u8,
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("paid")]
pub(crate) struct Paid {
    pub(crate) payment: String,
}

async fn checkout(saga: SagaOf<Checkout>, order: Checkout) -> Result<(), HandlerError> {
    let price = saga.command(&order.show, &Hold(order.seat)).undo(&Free(order.seat)).await?;
    saga.set_status(&price);
    tokio::select! {
        (Paid { .. }, _) = saga.receive() => Ok(()),
        () = saga.sleep(Duration::from_secs(60)) => Err(HandlerError::rejected("UNPAID", "no payment came in time")),
    }
}

#[derive(Serialize, Deserialize, Task)]
#[task("refund")]
pub(crate) struct Refund {
    pub(crate) payment: String,
}

async fn refund(task: Refund) -> anyhow::Result<()> {
    println!("refunding the payment {:?}", task.payment);
    Ok(())
}

pub(crate) fn service(post: &Postrider) -> ServiceBuilder {
    let shop = post.service("booking").decide(register).decide(hold).decide(free);
    shop.rows::<Offer>().saga_fn(checkout).task(welcome).task(refund)
}
