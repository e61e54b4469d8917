//! The checkout service: takes orders as sagas.

use std::sync::Arc;

use postrider::{
    Context, HandlerError, RpcServer, Saga, Sagas, Store, Transport, saga::RunningSagas, with_state,
};

use super::{CONCURRENCY, Handlers, messages::Order};

/// So many retries take five minutes, in which a database can restart.
const RETRIES: u32 = 10;

/// Takes an order: all of it or none.
pub(crate) async fn take_order(saga: Saga, order: Order) -> Result<(), HandlerError> {
    saga.call_named::<()>("orders", "create", &order)
        .retries(RETRIES)
        .undo_named("cancel", &order)
        .await?;
    saga.call_named::<()>("inventory", "reserve", &order)
        .retries(RETRIES)
        .undo_named("release", &order)
        .await?;
    saga.call_named::<()>("payment", "charge", &order)
        .retries(RETRIES)
        .undo_named("refund", &order)
        .await?;
    let saga = saga.pivot(); // From here on, calls are retried until they succeed.
    saga.call_named::<()>("shipping", "ship", &order).await;
    Ok(())
}

pub(super) async fn handlers(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Handlers> {
    let sagas = Sagas::new(transport, store).on("take_order", take_order).start().await?;
    let server = RpcServer::new("checkout")
        .method_named("take_order", with_state(&sagas, run_saga))
        .concurrency(CONCURRENCY);
    Ok(Handlers::Sagas(sagas, server))
}

/// If the request is repeated, it receives the result of the same saga, because the saga has the ID of the order.
async fn run_saga(sagas: RunningSagas, order: Order, _: Context) -> Result<(), HandlerError> {
    Ok(sagas.run("take_order", &order.id, &order).await?)
}
