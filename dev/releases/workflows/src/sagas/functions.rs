//! Saga functions that together use each kind of step of 0.1.4.

use postrider::{Error, ErrorKind, prelude::*};
use serde::{Deserialize, Serialize};

use crate::log::Log;

type Handled<T = ()> = Result<T, HandlerError>;

#[derive(Serialize, Deserialize, Signal)]
#[signal("paid", reply = u32)]
pub(super) struct Paid(pub(super) u32);

#[derive(Serialize, Deserialize, Event)]
#[event("counted", key = shelf)]
pub(super) struct Counted {
    pub(super) shelf: String,
    pub(super) books: u32,
}

#[derive(Serialize, Deserialize, Event)]
#[event("announced")]
pub(super) struct Announced(pub(super) String);

#[derive(Serialize, Deserialize, Task)]
#[task("print", output = u32, version = 2)]
pub(super) struct Print(pub(super) u32);

/// Returns its payment. The text is what its undo logs.
#[derive(Serialize, Deserialize, Saga)]
#[saga("booking", output = u32)]
pub(super) struct Booking(pub(super) String);

async fn booking(saga: Saga, Booking(name): Booking) -> Handled<u32> {
    let release = async |State(log): State<Log>, name: String| {
        log.add(format!("release {name}"));
        Handled::Ok(())
    };
    saga.step("hold", async |(): ()| Handled::Ok(()), ()).undo_step(release, name).await?;
    let (Paid(cents), reply) = saga.receive().await;
    reply.send(cents);
    Ok(cents)
}

/// Returns the result of its child.
#[derive(Serialize, Deserialize, Saga)]
#[saga("trip", output = u32)]
pub(super) struct Trip;

async fn trip(saga: Saga, _: Trip) -> Handled<u32> {
    saga.child(&Booking(saga.id().to_owned())).await
}

/// Returns the result of its task.
#[derive(Serialize, Deserialize, Saga)]
#[saga("invoice", output = u32)]
pub(super) struct Invoice(pub(super) u32);

async fn invoice(saga: Saga, Invoice(pages): Invoice) -> Handled<u32> {
    saga.task(&Print(pages)).await
}

/// Starts a child without waiting, publishes an event, and returns the result of a task after its pivot.
#[derive(Serialize, Deserialize, Saga)]
#[saga("launch", output = u32)]
pub(super) struct Launch;

async fn launch(saga: Saga, _: Launch) -> Handled<u32> {
    // Its class blames the input, so only a stored mark keeps its text from HTTP clients.
    let own_fault = || Error::new(ErrorKind::Invalid, "decode", "the plan is damaged").into();
    let plan = saga.run("plan", async move |_| Err::<(), _>(own_fault()));
    let failed = plan.retries(0).hold_failures(Duration::ZERO).await;
    assert_eq!(failed.unwrap_err().http_status(), 500);
    saga.child(&Booking("detached".to_owned())).detached().await;
    saga.publish(&Announced(saga.id().to_owned())).await?;
    Ok(saga.pivot().task(&Print(4)).await)
}

/// Returns the sum of two events that have its ID as their key.
#[derive(Serialize, Deserialize, Saga)]
#[saga("stocktaking", output = u32)]
pub(super) struct Stocktaking;

async fn stocktaking(saga: Saga, _: Stocktaking) -> Handled<u32> {
    let first: Counted = saga.event(saga.id()).await?;
    let second: Counted = saga.event(saga.id()).await?;
    Ok(first.books + second.books)
}

/// Has a run for each payment, and returns their sum when that has reached 10. The end of a run recalls its child.
#[derive(Serialize, Deserialize, Saga)]
#[saga("savings", output = u32)]
pub(super) struct Savings(pub(super) u32);

async fn savings(saga: Saga, Savings(sum): Savings) -> Handled<u32> {
    if sum >= 10 {
        return Ok(sum);
    }
    saga.set_status(&sum);
    let sum = tokio::select! {
        result = saga.child(&Booking(format!("savings of {sum}"))) => return result,
        (Paid(cents), reply) = saga.receive() => {
            reply.send(sum + cents);
            sum + cents
        }
    };
    saga.continue_as(&Savings(sum)).await
}

/// Answers the first of two payments only after the second.
#[derive(Serialize, Deserialize, Saga)]
#[saga("split", output = u32)]
pub(super) struct Split;

async fn split(saga: Saga, _: Split) -> Handled<u32> {
    let (Paid(first), first_reply) = saga.receive().await;
    let (Paid(second), second_reply) = saga.receive().await;
    first_reply.send(first + second);
    second_reply.refuse(HandlerError::rejected("NO_CHANGE", "the till is empty"));
    Ok(first + second)
}

pub(super) fn service(post: &Postrider, log: &Log) -> ServiceBuilder<Log> {
    post.service("shop")
        .state(log.clone())
        .saga_fn(booking)
        .saga_fn(trip)
        .saga_fn(invoice)
        .saga_fn(launch)
        .saga_fn(stocktaking)
        .saga_fn(savings)
        .saga_fn(split)
        .sagas(|sagas| sagas.expect_event::<Counted>())
}

pub(super) async fn print(Print(pages): Print) -> Handled<u32> {
    Ok(pages * 100)
}
