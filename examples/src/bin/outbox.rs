//! Outbox: an HTTP endpoint that stores an order and publishes its event, or does neither.
//!
//! `cargo run -p postrider-examples --bin outbox -- --store sqlite:shop.db`
//!
//! `curl localhost:8080/orders --json '{"id": "7", "cents": 1177}'`

use std::{borrow::Cow, error::Error, net::SocketAddr, sync::Arc};

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use clap::Parser;
use postrider::{
    Context, ErrorClass, Event, EventBus, HandlerError, OutboxRelay, Service, Store, Subscription,
    Transport,
    middleware::Deduplicate,
    store::{Expected, ItemChange},
    with_state,
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// URL of the database: memory:, sqlite:FILE or postgres://…
    #[arg(long, default_value = "memory:")]
    store: String,
    /// Address of the HTTP server
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OrderCreated {
    pub(crate) id: String,
    pub(crate) cents: u64,
}

impl Event for OrderCreated {
    const TYPE: &'static str = "order.created";

    fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Borrowed(&self.id))
    }
}

#[derive(Clone)]
pub(crate) struct Shop {
    bus: EventBus,
    store: Arc<dyn Store>,
}

impl Shop {
    pub(crate) async fn new(
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
    ) -> postrider::Result<Self> {
        Ok(Self { bus: EventBus::new(transport).await?, store: Arc::clone(store) })
    }

    /// Stores an order and publishes its event, or does neither.
    pub(crate) async fn create(&self, order: &OrderCreated) -> Result<(), HandlerError> {
        let row = ItemChange::put("order", &*order.id, order.cents.to_string());
        let changes = self.bus.outbox(order)?.item(row.expect(Expected::Absent));
        Ok(self.store.commit(changes).await?)
    }

    /// Writes the invoice of an order. If the event is delivered again, it has no second effect.
    async fn write_invoice(
        self,
        order: OrderCreated,
        context: Context,
    ) -> Result<(), HandlerError> {
        let invoice = ItemChange::put("invoice", &*order.id, order.cents.to_string());
        self.store.commit(context.completion().await?.reply(&())?.item(invoice)).await?;
        println!("invoice for order {}: {} cents", order.id, order.cents);
        Ok(())
    }

    /// The service publishes the events of committed orders, and writes their invoices.
    pub(crate) fn service(&self, transport: &Arc<dyn Transport>, relay: OutboxRelay) -> Service {
        let invoices = Subscription::durable("billing", "invoices")
            .with(Deduplicate::by_message_id().durable(&self.store))
            .on(with_state(self, Self::write_invoice));
        Service::new("shop", transport).subscription(&self.bus, invoices).outbox(relay)
    }
}

async fn create_order(
    State(shop): State<Shop>,
    Json(order): Json<OrderCreated>,
) -> (StatusCode, String) {
    match shop.create(&order).await {
        Ok(()) => (StatusCode::CREATED, format!("created order {}\n", order.id)),
        Err(error) if error.class() == ErrorClass::Conflict => {
            (StatusCode::CONFLICT, format!("order {} exists\n", order.id))
        }
        Err(error) => {
            let status = StatusCode::from_u16(error.class().http_status());
            (status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), format!("{error}\n"))
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, store, listen } = Args::parse();
    let transport = broker.transport().await?;
    let store = postrider::store(&store).await?;
    let shop = Shop::new(&transport, &store).await?;
    let listener = TcpListener::bind(listen).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let service = shop.service(&transport, OutboxRelay::new(&store));
    let routes = Router::new().route("/orders", post(create_order)).with_state(shop);
    let http = axum::serve(listener, routes);
    let service = service
        .background("http", async |shutdown| Ok(http.with_graceful_shutdown(shutdown).await?));
    service.start().await?.run_until_signal().await?;
    Ok(())
}
