//! A service with a stored task, a saga and an entity. The last release and today's code both run it.

use postrider::{Aggregate, RunningService, prelude::*};
use serde::{Deserialize, Serialize};

/// Returns twice its number.
#[derive(Debug, Serialize, Deserialize, Task)]
#[task("double", output = u64, stored)]
pub struct Double(pub u64);

/// Waits for [`Paid`], and returns its cents.
#[derive(Debug, Serialize, Deserialize, Saga)]
#[saga("order", output = u64)]
pub struct Order;

/// The cents of an [`Order`].
#[derive(Debug, Serialize, Deserialize, Signal)]
#[signal("paid")]
pub struct Paid(pub u64);

/// The cents that an [`Account`] has received.
#[derive(Debug, Serialize, Deserialize, Event)]
#[event("account.booked")]
pub struct Booked(pub u64);

/// The sum of its bookings.
#[derive(Debug, Default)]
pub struct Account(pub u64);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, booked: &Booked) {
        self.0 += booked.0;
    }
}

async fn double(Double(number): Double) -> Result<u64, HandlerError> {
    Ok(2 * number)
}

async fn order(saga: Saga, _: Order) -> Result<u64, HandlerError> {
    let (Paid(cents), _) = saga.receive().await;
    Ok(cents)
}

/// Starts the service.
///
/// # Errors
///
/// Those of its start.
pub async fn serve(post: &Postrider) -> postrider::Result<RunningService> {
    post.service("shop").task(double).saga_fn(order).start().await
}
