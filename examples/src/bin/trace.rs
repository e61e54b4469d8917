//! One trace through three services: an HTTP request causes an event, a call and a task.
//!
//! Prints the spans as a tree. Other programs send them to an OpenTelemetry collector.
//!
//! `cargo run -p postrider-examples --bin trace`

use std::{error::Error, time::Duration};

use clap::Parser;
use postrider::{
    Event, EventBus, Request, RpcClient, RpcServer, Service, Subscription, Task, WorkQueue, Worker,
};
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

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    cents: u64,
}

impl Event for OrderPlaced {
    const TYPE: &'static str = "order.placed";
}

#[derive(Serialize, Deserialize)]
struct Charge {
    cents: u64,
}

impl Request for Charge {
    const METHOD: &'static str = "charge";
    type Reply = ();
}

#[derive(Serialize, Deserialize)]
struct SendReceipt {
    cents: u64,
}

impl Task for SendReceipt {
    const TYPE: &'static str = "send_receipt";
    const QUEUE: &'static str = "receipts";
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();

    let traces = Traces::default();
    tracing_subscriber::registry().with(LevelFilter::INFO).with(traces.layer()).init();

    // The services usually run in processes of their own.
    let transport = broker.transport().await?;
    let bus = EventBus::new(&transport).await?;
    let client = RpcClient::new(&transport).await?;
    let queue = WorkQueue::new(&transport).await?;
    let billing = Subscription::durable("billing", "charge").on(move |order: OrderPlaced, _| {
        let client = client.clone();
        async move {
            client.call("bank", &Charge { cents: order.cents }).await?;
            Ok(())
        }
    });
    let bank = RpcServer::new("bank").method(move |charge: Charge, _| {
        let queue = queue.clone();
        async move {
            queue.submit(&SendReceipt { cents: charge.cents }).await?;
            Ok(())
        }
    });
    let mail = Worker::new("receipts").on(|_: SendReceipt, _| async { Ok(()) });
    let services = Service::new("shop", &transport).worker(mail).rpc(bank);
    let running = services.subscription(&bus, billing).start().await?;

    // HTTP servers create this span, for example with `tower-http`.
    let request = info_span!("POST /orders", otel.kind = "server");
    bus.publish(&OrderPlaced { cents: 4_200 }).instrument(request).await?;

    while running.monitor().health().parts.iter().any(|part| part.stats.acked == 0) {
        sleep(Duration::from_millis(10)).await;
    }
    running.stop().await;
    transport.close(Duration::from_secs(5)).await?;
    traces.print();
    Ok(())
}
