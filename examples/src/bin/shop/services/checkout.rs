//! The checkout service: takes orders as sagas.

use postrider::{RpcServer, prelude::*};

use super::{
    CONCURRENCY,
    messages::{Cancel, Charge, Create, Refund, Release, Reserve, Ship, TakeOrder},
};

/// So many retries take five minutes, in which a database can restart.
const RETRIES: u32 = 10;

/// Takes an order: all of it or none.
pub(crate) async fn take_order(
    saga: Saga,
    TakeOrder(order): TakeOrder,
) -> Result<(), HandlerError> {
    saga.request(&Create(order.clone())).retries(RETRIES).undo(&Cancel(order.clone())).await?;
    saga.request(&Reserve(order.clone())).retries(RETRIES).undo(&Release(order.clone())).await?;
    saga.request(&Charge(order.clone())).retries(RETRIES).undo(&Refund(order.clone())).await?;
    let saga = saga.pivot(); // From here on, calls are retried until they succeed.
    saga.request(&Ship(order)).await;
    Ok(())
}

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    post.service("checkout")
        // A new server does not write its replies to the store. The saga has the result already.
        .server("checkout", |_| {
            RpcServer::new("checkout").idempotent_in_memory().concurrency(CONCURRENCY)
        })
        .method(run_saga)
        .saga_fn(take_order)
}

/// If the request is repeated, it receives the result of the same saga, because the saga has the ID of the order.
async fn run_saga(post: Postrider, request: TakeOrder) -> Result<(), HandlerError> {
    Ok(post.saga(&*request.0.id).run(&request).await?)
}
