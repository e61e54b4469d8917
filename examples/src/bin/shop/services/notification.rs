//! The notification service: sends customers an e-mail about their order.

use postrider::prelude::*;

use super::{
    CONCURRENCY,
    messages::{Order, OrderCancelled, OrderShipped},
    records::done,
};

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    post.service("notification")
        .event_in("orders", shipped)
        .event_in("orders", cancelled)
        .subscription("orders", |it| it.concurrency(CONCURRENCY))
}

async fn shipped(post: Postrider, event: OrderShipped) -> Result<(), HandlerError> {
    let Order { day, cds, price, .. } = event.order;
    let text = format!("Your order of {day} has shipped. CDs: {cds}, price: {price}.");
    send_email(&post, &event.order, &text).await
}

async fn cancelled(post: Postrider, event: OrderCancelled) -> Result<(), HandlerError> {
    send_email(&post, &event.order, "We had to cancel your order. You were not charged.").await
}

async fn send_email(post: &Postrider, order: &Order, text: &str) -> Result<(), HandlerError> {
    let email = format!("To: customer-{}@example.com\r\n\r\n{text}", order.customer);
    // A production service would send the e-mail here, with the message ID as its idempotency key.
    Ok(post.commit(Changes::new().item(done("email", order, email.len() as u64))).await?)
}
