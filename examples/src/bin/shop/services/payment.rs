//! The payment service: charges customers.

use postrider::prelude::*;
use postrider_examples::units::Cents;

use super::{
    messages::{Charge, Refund},
    records::{done, undone},
    server,
};

pub(crate) const MAX_PRICE: Cents = Cents(30_000);

/// The code of rejected orders.
pub(crate) const LIMIT_EXCEEDED: &str = "LIMIT_EXCEEDED";

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    server(post, "payment").method(charge).method(refund)
}

async fn charge(post: Postrider, Charge(order): Charge) -> Result<(), HandlerError> {
    let price = order.price;
    if price > MAX_PRICE {
        let message = format!("{price} exceeds the maximum of {MAX_PRICE} per order");
        return Err(HandlerError::rejected(LIMIT_EXCEEDED, message));
    }
    post.commit_reply(Changes::new().item(done("payment", &order, price.0)), ()).await
}

async fn refund(post: Postrider, Refund(order): Refund) -> Result<(), HandlerError> {
    post.commit_reply(Changes::new().item(undone("payment", &order)), ()).await
}
