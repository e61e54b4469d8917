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

use std::sync::Arc;

use clap::ValueEnum;
use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider::{
    EventBus, RpcServer, Running, Store, Subscription, Transport, Worker, saga::RunningSagas,
};

/// The number of orders at a time. The store commits changes that arrive at the same time together.
pub(crate) const CONCURRENCY: usize = 64;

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

    pub(crate) async fn start(
        self,
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
    ) -> postrider::Result<Running> {
        match self.handlers(transport, store).await? {
            Handlers::Calls(server) | Handlers::Sagas(_, server) => server.start(transport).await,
            Handlers::Events(bus, subscription) => bus.subscribe(subscription).await,
            Handlers::Tasks(worker) => worker.start(transport).await,
        }
    }

    /// Puts the handlers into a [`postrider::Service`], which reports to the console.
    pub(crate) async fn host(
        self,
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
    ) -> postrider::Result<postrider::Service> {
        let service = postrider::Service::new(format!("{self:?}").to_lowercase(), transport);
        Ok(match self.handlers(transport, store).await? {
            Handlers::Calls(server) => service.rpc(server),
            Handlers::Sagas(sagas, server) => service.rpc(server).sagas(&sagas),
            Handlers::Events(bus, subscription) => service.subscription(&bus, subscription),
            Handlers::Tasks(worker) => service.worker(worker),
        })
    }

    async fn handlers(
        self,
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
    ) -> postrider::Result<Handlers> {
        match self {
            Self::Notification => notification::handlers(transport, store).await,
            Self::Sales => Ok(sales::handlers(store)),
            Self::Orders => orders::handlers(transport, store).await,
            Self::Inventory => Ok(inventory::handlers(store)),
            Self::Payment => Ok(payment::handlers(store)),
            Self::Shipping => shipping::handlers(transport, store).await,
            Self::Checkout => checkout::handlers(transport, store).await,
        }
    }
}

/// What a service consumes.
enum Handlers {
    Calls(RpcServer),
    /// Calls that run sagas.
    Sagas(RunningSagas, RpcServer),
    Events(EventBus, Subscription),
    Tasks(Worker),
}

/// Waits until one of the services ends, and returns the reason. Returns `None` without services.
pub(crate) async fn ended(services: &[Running]) -> Option<String> {
    let ends = services.iter().map(async |service| match service.ended().await {
        Ok(()) => format!("the consumer of queue '{}' ended", service.queue()),
        Err(error) => format!("the consumer of queue '{}' failed: {error}", service.queue()),
    });
    ends.collect::<FuturesUnordered<_>>().next().await
}

/// Creates a server that handles each request once.
fn server(name: &str, store: &Arc<dyn Store>) -> RpcServer {
    RpcServer::new(name).idempotent_with(store).concurrency(CONCURRENCY)
}
