//! Typical workflows, written as the manual shows them. The campaigns run them on real brokers.

use futures_util::future::try_join_all;
use postrider::{
    prelude::*,
    reexports::chrono::{DateTime, Utc},
    store::ItemChange,
};
use serde::{Deserialize, Serialize};

/// The kind of the items that stand for effects in other systems.
pub(super) const EFFECT: &str = "effect";

const MONTH: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

pub(crate) fn service(post: &Postrider) -> ServiceBuilder {
    post.service("flows")
        .saga_fn(subscription)
        .task(charge)
        .saga_fn(trip)
        .saga_fn(canvas)
        .task(square)
        .task(report)
        .saga_fn(batch)
        .saga_fn(record)
        .saga_fn(expense)
        .saga_fn(cart)
        .saga_fn(reservation)
        .kept_command(rename)
        .start_saga_on::<Requested>()
        .saga_event::<SetAside>(DAY)
        .saga_event::<Lent>(DAY)
}

fn effect(key: String) -> Changes {
    Changes::new().item(ItemChange::put(EFFECT, key, ""))
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("subscription", output = Vec<u64>)]
pub(super) struct Subscription {
    pub(super) price: u64,
    pub(super) due: DateTime<Utc>,
    pub(super) paid: Vec<u64>,
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("change_price")]
pub(super) struct ChangePrice(pub(super) u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("unsubscribe")]
pub(super) struct Unsubscribe;

#[derive(Serialize, Deserialize, Task)]
#[task("charge")]
struct Charge(usize);

async fn subscription(saga: Saga, mut it: Subscription) -> Result<Vec<u64>, HandlerError> {
    loop {
        tokio::select! {
            () = saga.sleep_until(it.due) => break,
            (ChangePrice(price), _) = saga.receive() => it.price = price,
            (Unsubscribe, _) = saga.receive() => return Ok(it.paid),
        }
    }
    saga.task(&Charge(it.paid.len())).await?;
    it.paid.push(it.price);
    it.due += MONTH;
    saga.continue_as(&it).await
}

async fn charge(post: Postrider, Charge(month): Charge) -> Result<(), HandlerError> {
    post.commit_reply(effect(format!("charge/{month:04}")), ()).await
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("trip")]
pub(super) struct Trip;

async fn trip(saga: Saga, _: Trip) -> Result<(), HandlerError> {
    for part in ["trip/flight", "trip/hotel", "trip/car"] {
        saga.step(part, book, part).undo_step(cancel, part).await?;
    }
    Ok(())
}

async fn book(post: Postrider, key: StepKey, part: &'static str) -> Result<(), HandlerError> {
    if part == "trip/car" {
        return Err(HandlerError::rejected("NO_CAR", "no car is left"));
    }
    post.commit_reply(effect(format!("{part}/{key}")), ()).await
}

async fn cancel(post: Postrider, key: StepKey, part: &'static str) -> Result<(), HandlerError> {
    // This step never commits, so after a crash a commit of its undo would be in doubt.
    if part == "trip/car" {
        return Ok(());
    }
    Ok(post
        .commit(Changes::new().item(ItemChange::delete(EFFECT, format!("{part}/{key}"))))
        .await?)
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("canvas", output = u64)]
pub(super) struct Canvas(pub(super) u64);

#[derive(Serialize, Deserialize, Task)]
#[task("square", output = u64)]
struct Square(u64);

#[derive(Serialize, Deserialize, Task)]
#[task("report")]
struct Report(u64);

async fn canvas(saga: Saga, Canvas(size): Canvas) -> Result<u64, HandlerError> {
    let chain = saga.task(&Square(saga.task(&Square(2)).await?)).await?;
    let group = try_join_all((0..size).map(|item| saga.task(&Square(item % 3)))).await?;
    let sum = chain + group.iter().sum::<u64>();
    saga.task(&Report(sum)).await?;
    Ok(sum)
}

async fn square(Square(number): Square) -> Result<u64, HandlerError> {
    Ok(number * number)
}

async fn report(post: Postrider, Report(sum): Report) -> Result<(), HandlerError> {
    post.commit_reply(effect(format!("report/{sum}")), ()).await
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("batch", output = u64)]
pub(super) struct Batch {
    pub(super) size: u64,
    /// Whether every second child waits until it is cancelled.
    pub(super) hangs: bool,
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("record", output = u64)]
struct Record(u64, bool);

async fn batch(saga: Saga, Batch { size, hangs }: Batch) -> Result<u64, HandlerError> {
    Ok(try_join_all((0..size).map(|item| saga.child(&Record(item, hangs)))).await?.iter().sum())
}

async fn record(saga: Saga, Record(number, hangs): Record) -> Result<u64, HandlerError> {
    let part = if hangs { "cancelled" } else { "record" };
    saga.step("write", book, part).undo_step(cancel, part).await?;
    saga.sleep(if hangs && number % 2 == 0 { DAY } else { MONTH }).await;
    Ok(number)
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("expense", output = bool)]
pub(super) struct Expense(pub(super) u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("lower", reply = u64)]
pub(super) struct Lower(pub(super) u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("decide")]
pub(super) struct Decide(pub(super) bool);

async fn expense(saga: Saga, Expense(mut amount): Expense) -> Result<bool, HandlerError> {
    let deadline = saga.now() + DAY;
    loop {
        saga.set_status(&amount);
        tokio::select! {
            (Lower(by), reply) = saga.receive() => match amount.checked_sub(by) {
                Some(rest) => {
                    amount = rest;
                    reply.send(rest);
                }
                None => reply.refuse(HandlerError::rejected("TOO_MUCH", "the amount would be negative")),
            },
            (Decide(is_approved), _) = saga.receive() => return Ok(is_approved),
            () = saga.sleep_until(deadline) => return Ok(false),
        }
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("cart", output = Vec<u64>)]
pub(super) struct Cart;

#[derive(Serialize, Deserialize, Signal)]
#[signal("add", reply = usize)]
pub(super) struct Add(pub(super) u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("check_out")]
pub(super) struct CheckOut;

async fn cart(saga: Saga, _: Cart) -> Result<Vec<u64>, HandlerError> {
    let mut items = Vec::new();
    loop {
        tokio::select! {
            (Add(item), reply) = saga.receive() => {
                items.push(item);
                reply.send(items.len());
            }
            (CheckOut, _) = saga.receive() => return Ok(items),
        }
    }
}

#[derive(Serialize, Deserialize, Event, Saga)]
#[event("book.requested", key = reservation)]
#[saga("reservation", output = bool)]
pub(super) struct Requested {
    pub(super) reservation: String,
    pub(super) book: u64,
    pub(super) hold: Duration,
}

#[derive(Serialize, Deserialize, Event)]
#[event("book.set_aside", key = 0)]
pub(super) struct SetAside(pub(super) String);

#[derive(Serialize, Deserialize, Event)]
#[event("book.lent", key = 0)]
pub(super) struct Lent(pub(super) u64);

async fn reservation(saga: Saga, event: Requested) -> Result<bool, HandlerError> {
    saga.event::<SetAside>(&event.reservation).await?;
    tokio::select! {
        lent = saga.event::<Lent>(event.book) => lent.map(|_| true),
        // The next reservation of the book waits for this event.
        () = saga.sleep(event.hold) => saga.publish(&SetAside(format!("{}-next", event.reservation))).await.map(|()| false),
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("rename", reply = String, kept)]
pub(super) struct Rename(pub(super) String);

async fn rename(Rename(name): Rename, context: Context) -> Result<String, HandlerError> {
    Ok(format!("{} is {name}", context.command()?.aggregate_id))
}
