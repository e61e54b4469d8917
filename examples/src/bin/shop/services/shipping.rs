//! The shipping service: ships paid orders.

use postrider::prelude::*;

use super::{
    messages::{OrderShipped, Ship},
    records::done,
    server,
};

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    server(post, "shipping").method(ship)
}

async fn ship(post: Postrider, Ship(order): Ship) -> Result<(), HandlerError> {
    let record = done("shipment", &order, order.cds.into());
    let changes = post.publish_on_commit(&OrderShipped { order }).await?;
    post.commit_reply(changes.item(record), ()).await
}
