//! The payment service: charges customers.

use std::sync::Arc;

use postrider::{Context, HandlerError, Store, with_state};
use postrider_examples::units::Cents;

use super::{
    Handlers,
    messages::Order,
    records::{done, undone},
    server,
};

pub(crate) const MAX_PRICE: Cents = Cents(30_000);

/// The code of rejected orders.
pub(crate) const LIMIT_EXCEEDED: &str = "LIMIT_EXCEEDED";

pub(super) fn handlers(store: &Arc<dyn Store>) -> Handlers {
    let server = server("payment", store)
        .method_named("charge", with_state(store, charge))
        .method_named("refund", with_state(store, refund));
    Handlers::Calls(server)
}

async fn charge(store: Arc<dyn Store>, order: Order, context: Context) -> Result<(), HandlerError> {
    let price = order.price;
    if price > MAX_PRICE {
        let message = format!("{price} exceeds the maximum of {MAX_PRICE} per order");
        return Err(HandlerError::rejected(LIMIT_EXCEEDED, message));
    }
    let changes = context.completion().await?.reply(&())?.item(done("payment", &order, price.0));
    Ok(store.commit(changes).await?)
}

async fn refund(store: Arc<dyn Store>, order: Order, context: Context) -> Result<(), HandlerError> {
    let changes = context.completion().await?.reply(&())?.item(undone("payment", &order));
    Ok(store.commit(changes).await?)
}
