//! The data that the services exchange.

use postrider::prelude::*;
use postrider_examples::units::{Cents, Day};
use serde::{Deserialize, Serialize};

/// The parameter of all requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    /// Begins with the [day](day_id).
    pub(crate) id: String,
    pub(crate) customer: u32,
    pub(crate) day: Day,
    pub(crate) cds: u32,
    pub(crate) price: Cents,
}

/// Returns the ID of a day. It begins with the ID of the run, because a store can contain several runs.
pub(crate) fn day_id(run_id: &str, day: Day) -> String {
    format!("{run_id}/{day}")
}

#[derive(Serialize, Deserialize, Request, Saga)]
#[request("take_order", service = "checkout", idempotent)]
#[saga("take_order")]
pub(crate) struct TakeOrder(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("create", service = "orders")]
pub(crate) struct Create(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("cancel", service = "orders")]
pub(crate) struct Cancel(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("reserve", service = "inventory")]
pub(crate) struct Reserve(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("release", service = "inventory")]
pub(crate) struct Release(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("charge", service = "payment")]
pub(crate) struct Charge(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("refund", service = "payment")]
pub(crate) struct Refund(pub(crate) Order);

#[derive(Serialize, Deserialize, Request)]
#[request("ship", service = "shipping")]
pub(crate) struct Ship(pub(crate) Order);

#[derive(Debug, Serialize, Deserialize, Event)]
#[event("order.shipped")]
pub(crate) struct OrderShipped {
    pub(crate) order: Order,
}

#[derive(Debug, Serialize, Deserialize, Event)]
#[event("order.cancelled")]
pub(crate) struct OrderCancelled {
    pub(crate) order: Order,
}

/// Writes the sales report of a day.
#[derive(Debug, Serialize, Deserialize, Task)]
#[task("generate_report")]
pub(crate) struct GenerateReport {
    pub(crate) day_id: String,
}
