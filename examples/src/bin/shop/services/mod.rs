//! The services of the shop. They share [`messages`], and the layout of their [`records`].

pub(crate) mod checkout;
pub(crate) mod inventory;
pub(crate) mod messages;
mod notification;
mod orders;
pub(crate) mod payment;
pub(crate) mod records;
mod sales;
mod shipping;

use clap::ValueEnum;
use postrider::{RunningService, prelude::*, service::PartState};
use tokio::time::sleep;

/// The number of orders at a time. The store commits changes that arrive at the same time together.
pub(crate) const CONCURRENCY: usize = 64;

pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Service {
    Notification,
    Sales,
    Orders,
    Inventory,
    Payment,
    Shipping,
    Checkout,
}

impl Service {
    /// In the order of their start. Subscribers come before publishers, because an event without a subscription is
    /// dropped.
    pub(crate) const ALL: [Self; 7] = [
        Self::Notification,
        Self::Sales,
        Self::Orders,
        Self::Inventory,
        Self::Payment,
        Self::Shipping,
        Self::Checkout,
    ];

    /// An observable service reports to the console, through the broker.
    pub(crate) fn builder(self, post: &Postrider, is_observable: bool) -> ServiceBuilder {
        let service = match self {
            Self::Notification => notification::service(post),
            Self::Sales => sales::service(post),
            Self::Orders => orders::service(post),
            Self::Inventory => inventory::service(post),
            Self::Payment => payment::service(post),
            Self::Shipping => shipping::service(post),
            Self::Checkout => checkout::service(post),
        };
        service.configure(|it| it.operations(is_observable).stop_deadline(SHUTDOWN_TIMEOUT))
    }
}

/// Waits until a part of one of the services ends, and returns the reason.
pub(crate) async fn ended(services: &[RunningService]) -> String {
    loop {
        for part in services.iter().flat_map(|service| service.monitor().health().parts) {
            if let PartState::Ended(error) = part.state {
                let how = error.map_or_else(|| "ended".into(), |error| format!("failed: {error}"));
                return format!("the consumer of queue '{}' {how}", part.queue);
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Begins a service that answers calls. With the store of the client, it handles each request once.
fn server(post: &Postrider, name: &str) -> ServiceBuilder {
    post.service(name).server(name, |server| server.concurrency(CONCURRENCY))
}
