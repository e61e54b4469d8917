//! The notification service: sends customers an e-mail about their order.

use std::sync::Arc;

use postrider::{Changes, EventBus, HandlerError, Store, Subscription, Transport, with_state};

use super::{
    CONCURRENCY, Handlers,
    messages::{Order, OrderCancelled, OrderShipped},
    records::done,
};

pub(super) async fn handlers(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Handlers> {
    let subscription = Subscription::durable("notification", "orders")
        .on(with_state(store, |store, OrderShipped { order }, _| {
            let Order { day, cds, price, .. } = order;
            let text = format!("Your order of {day} has shipped. CDs: {cds}, price: {price}.");
            send_email(store, order, text)
        }))
        .on(with_state(store, |store, OrderCancelled { order }, _| {
            let text = "We had to cancel your order. You were not charged.".to_owned();
            send_email(store, order, text)
        }))
        .concurrency(CONCURRENCY);
    Ok(Handlers::Events(EventBus::new(transport).await?, subscription))
}

async fn send_email(store: Arc<dyn Store>, order: Order, text: String) -> Result<(), HandlerError> {
    let email = format!("To: customer-{}@example.com\r\n\r\n{text}", order.customer);
    // A production service would send the e-mail here.
    let changes = Changes::new().item(done("email", &order, email.len() as u64));
    Ok(store.commit(changes).await?)
}
