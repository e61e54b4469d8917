//! Outbox: an HTTP endpoint that stores an order and publishes its event, or does neither.
//!
//! `cargo run -p postrider-examples --bin outbox -- --store sqlite:shop.db`
//!
//! `curl localhost:8080/orders --json '{"id": "7", "cents": 1177}'`

use std::{error::Error, net::SocketAddr};

use axum::{Json, Router, http::StatusCode, routing};
use clap::Parser;
use postrider::{
    ErrorClass, Subscription,
    middleware::Deduplicate,
    prelude::*,
    store::{Expected, ItemChange},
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

#[derive(Serialize, Deserialize, Event)]
#[event("order.created", key = id)]
pub(crate) struct OrderCreated {
    pub(crate) id: String,
    pub(crate) cents: u64,
}

/// Stores an order and publishes its event, or does neither.
pub(crate) async fn create(post: &Postrider, order: &OrderCreated) -> Result<(), HandlerError> {
    let row = ItemChange::put("order", &*order.id, order.cents.to_string());
    let changes = post.publish_on_commit(order).await?.item(row.expect(Expected::Absent));
    Ok(post.commit(changes).await?)
}

/// Writes the invoice of an order. If the event is delivered again, it has no second effect.
async fn write_invoice(post: Postrider, order: OrderCreated) -> Result<(), HandlerError> {
    let invoice = ItemChange::put("invoice", &*order.id, order.cents.to_string());
    post.commit_reply(Changes::new().item(invoice), ()).await?;
    // A crash would skip this line for good. Work that must happen belongs into the commit, as a task.
    println!("invoice for order {}: {} cents", order.id, order.cents);
    Ok(())
}

/// The service publishes the events of committed orders, and writes their invoices.
pub(crate) fn service(post: &Postrider) -> postrider::Result<ServiceBuilder> {
    // The queue belongs to billing, which could move to a service of its own.
    let invoices = Subscription::durable("billing", "invoices")
        .unordered()
        .with(Deduplicate::by_message_id().durable(post.store()?));
    let shop = post.service("shop").subscription("invoices", |_| invoices);
    Ok(shop.event_in("invoices", write_invoice))
}

async fn create_order(post: Postrider, Json(order): Json<OrderCreated>) -> (StatusCode, String) {
    match create(&post, &order).await {
        Ok(()) => (StatusCode::CREATED, format!("created order {}\n", order.id)),
        Err(error) if error.class() == ErrorClass::Conflict => {
            (StatusCode::CONFLICT, format!("order {} exists\n", order.id))
        }
        Err(error) => {
            tracing::error!(%error, "order not created");
            let status = StatusCode::from_u16(error.http_status());
            (
                status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
                format!("{}\n", error.http_message()),
            )
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, store, listen } = Args::parse();
    let post = broker.connect_with_store(&store).await?;
    let listener = TcpListener::bind(listen).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let routes = Router::new().route("/orders", routing::post(create_order));
    service(&post)?.http(listener, routes.with_state(post)).run_until_signal().await?;
    Ok(())
}
