//! The inventory service: reserves CDs.

use std::sync::Arc;

use postrider::{Context, HandlerError, Store, with_state};

use super::{
    Handlers,
    messages::Order,
    records::{done, undone},
    server,
};

pub(crate) const MAX_CDS_PER_ORDER: u32 = 20;

/// The code of rejected orders.
pub(crate) const TOO_MANY_CDS: &str = "TOO_MANY_CDS";

pub(super) fn handlers(store: &Arc<dyn Store>) -> Handlers {
    let server = server("inventory", store)
        .method_named("reserve", with_state(store, reserve))
        .method_named("release", with_state(store, release));
    Handlers::Calls(server)
}

async fn reserve(
    store: Arc<dyn Store>,
    order: Order,
    context: Context,
) -> Result<(), HandlerError> {
    let cds = order.cds;
    if cds > MAX_CDS_PER_ORDER {
        let message = format!("{cds} CDs exceed the maximum of {MAX_CDS_PER_ORDER} per order");
        return Err(HandlerError::rejected(TOO_MANY_CDS, message));
    }
    // Committed together with the reply, so that a repeated request reserves nothing more.
    let changes =
        context.completion().await?.reply(&())?.item(done("reservation", &order, cds.into()));
    Ok(store.commit(changes).await?)
}

async fn release(
    store: Arc<dyn Store>,
    order: Order,
    context: Context,
) -> Result<(), HandlerError> {
    let changes = context.completion().await?.reply(&())?.item(undone("reservation", &order));
    Ok(store.commit(changes).await?)
}
