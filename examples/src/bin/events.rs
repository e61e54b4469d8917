//! Events: one service handles four types of events, and another one records all events.
//!
//! `cargo run -p postrider-examples --bin events`

use std::{error::Error, time::Duration};

use clap::Parser;
use postrider::{Event, EventBus, Subscription, pubsub::RawEvent};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize)]
struct UserRegistered {
    email: String,
}

impl Event for UserRegistered {
    const TYPE: &'static str = "user.registered";
}

#[derive(Serialize, Deserialize)]
struct OrderCreated {
    order: u64,
    items: Vec<String>,
}

impl Event for OrderCreated {
    const TYPE: &'static str = "order.created";
}

#[derive(Serialize, Deserialize)]
struct OrderPaid {
    order: u64,
}

impl Event for OrderPaid {
    const TYPE: &'static str = "order.paid";
}

#[derive(Serialize, Deserialize)]
struct OrderShipped {
    tracking_number: String,
}

impl Event for OrderShipped {
    const TYPE: &'static str = "order.shipped";
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let transport = broker.transport().await?;
    let bus = EventBus::new(&transport).await?;

    // A durable subscription keeps its events while no instance runs. Instances share the events.
    let notifications = Subscription::durable("shop", "notifications")
        .on(|event: UserRegistered, _| async move {
            println!("send a welcome e-mail to {}", event.email);
            Ok(())
        })
        .on(|event: OrderCreated, _| async move {
            println!("reserve {} for order {}", event.items.join(" and "), event.order);
            Ok(())
        })
        .on(|event: OrderPaid, _| async move {
            println!("ship order {}", event.order);
            Ok(())
        })
        .on(|event: OrderShipped, _| async move {
            println!("send the tracking number {}", event.tracking_number);
            Ok(())
        });
    let notifications = bus.subscribe(notifications).await?;

    // An ephemeral subscription receives events only while it runs. This one receives all events of orders without
    // knowing their types.
    let audit =
        Subscription::ephemeral("audit").on_pattern("order.#", |event: RawEvent, _| async move {
            println!("audit: {}", event.event_type());
            Ok(())
        });
    let audit = bus.subscribe(audit).await?;

    let id = bus.publish(&UserRegistered { email: "ada@example.com".into() }).await?;
    println!("published event {id}");
    bus.publish(&OrderCreated { order: 7, items: vec!["a book".into(), "a pen".into()] }).await?;
    bus.publish(&OrderPaid { order: 7 }).await?;
    bus.publish(&OrderShipped { tracking_number: "T-7".into() }).await?;

    // Other programs run until a signal. This one ends when all events are handled.
    while notifications.stats().acked < 4 || audit.stats().acked < 3 {
        sleep(Duration::from_millis(10)).await;
    }
    notifications.stop(Duration::from_secs(5)).await;
    audit.stop(Duration::from_secs(5)).await;
    transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
