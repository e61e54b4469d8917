//! The order service: keeps the orders.

use std::sync::Arc;

use postrider::{Context, EventBus, HandlerError, Store, Transport, with_state};

use super::{
    Handlers,
    messages::{Order, OrderCancelled},
    records::{done, undone},
    server,
};

pub(super) async fn handlers(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Handlers> {
    let bus = EventBus::new(transport).await?;
    let server = server("orders", store)
        .method_named("create", with_state(store, create))
        .method_named("cancel", with_state(&(Arc::clone(store), bus), cancel));
    Ok(Handlers::Calls(server))
}

async fn create(store: Arc<dyn Store>, order: Order, context: Context) -> Result<(), HandlerError> {
    let changes =
        context.completion().await?.reply(&())?.item(done("order", &order, order.price.0));
    Ok(store.commit(changes).await?)
}

async fn cancel(
    (store, bus): (Arc<dyn Store>, EventBus),
    order: Order,
    context: Context,
) -> Result<(), HandlerError> {
    let changes = context.completion().await?.reply(&())?.item(undone("order", &order));
    Ok(store.commit(changes.and(bus.outbox(&OrderCancelled { order })?)).await?)
}
