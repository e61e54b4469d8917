//! One trace through three services: an HTTP request causes an event, a call and a task.
//!
//! Prints the spans as a tree. Other programs send them to an OpenTelemetry collector.
//!
//! `cargo run -p postrider-examples --bin trace`

use std::error::Error;

use clap::Parser;
use postrider::prelude::*;
use postrider_examples::{BrokerArgs, Traces};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::{Instrument, info_span};
use tracing_subscriber::{filter::LevelFilter, layer::SubscriberExt, util::SubscriberInitExt};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize, Event)]
#[event("order.placed")]
struct OrderPlaced {
    cents: u64,
}

#[derive(Serialize, Deserialize, Request)]
#[request("charge", service = "bank")]
struct Charge {
    cents: u64,
}

#[derive(Serialize, Deserialize, Task)]
#[task("send_receipt", queue = "receipts")]
struct SendReceipt {
    cents: u64,
}

async fn bill(post: Postrider, order: OrderPlaced) -> Result<(), HandlerError> {
    Ok(post.call(&Charge { cents: order.cents }).await?)
}

async fn charge(post: Postrider, charge: Charge) -> Result<(), HandlerError> {
    post.submit(&SendReceipt { cents: charge.cents }).await?;
    Ok(())
}

async fn send_receipt(_: SendReceipt) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();

    let traces = Traces::default();
    tracing_subscriber::registry().with(LevelFilter::INFO).with(traces.layer()).init();

    // The services usually run in processes of their own.
    let post = broker.connect().await?;
    let billing = post.service("billing").event_in("charge", bill);
    let running = billing.method(charge).task(send_receipt).start().await?;

    // HTTP servers create this span, for example with `tower-http`.
    let request = info_span!("POST /orders", otel.kind = "server");
    post.publish(&OrderPlaced { cents: 4_200 }).instrument(request).await?;

    while running.monitor().health().parts.iter().any(|part| part.stats.acked == 0) {
        sleep(Duration::from_millis(10)).await;
    }
    running.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    traces.print();
    Ok(())
}
