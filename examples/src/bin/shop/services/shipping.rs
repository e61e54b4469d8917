//! The shipping service: ships paid orders.

use std::sync::Arc;

use postrider::{Context, EventBus, HandlerError, Store, Transport, with_state};

use super::{
    Handlers,
    messages::{Order, OrderShipped},
    records::done,
    server,
};

pub(super) async fn handlers(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Handlers> {
    let bus = EventBus::new(transport).await?;
    let server =
        server("shipping", store).method_named("ship", with_state(&(Arc::clone(store), bus), ship));
    Ok(Handlers::Calls(server))
}

async fn ship(
    (store, bus): (Arc<dyn Store>, EventBus),
    order: Order,
    context: Context,
) -> Result<(), HandlerError> {
    let changes =
        context.completion().await?.reply(&())?.item(done("shipment", &order, order.cds.into()));
    Ok(store.commit(changes.and(bus.outbox(&OrderShipped { order })?)).await?)
}
