//! The order service: keeps the orders.

use postrider::prelude::*;

use super::{
    messages::{Cancel, Create, OrderCancelled},
    records::{done, undone},
    server,
};

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    server(post, "orders").method(create).method(cancel)
}

async fn create(post: Postrider, Create(order): Create) -> Result<(), HandlerError> {
    post.commit_reply(Changes::new().item(done("order", &order, order.price.0)), ()).await
}

async fn cancel(post: Postrider, Cancel(order): Cancel) -> Result<(), HandlerError> {
    let record = undone("order", &order);
    let changes = post.publish_on_commit(&OrderCancelled { order }).await?;
    post.commit_reply(changes.item(record), ()).await
}
