//! Events: one service handles four types of events, and another one records all events.
//!
//! `cargo run -p postrider-examples --bin events`

use std::error::Error;

use clap::Parser;
use postrider::{prelude::*, pubsub::RawEvent};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize, Event)]
#[event("user.registered")]
struct UserRegistered {
    email: String,
}

#[derive(Serialize, Deserialize, Event)]
#[event("order.created")]
struct OrderCreated {
    order: u64,
    items: Vec<String>,
}

#[derive(Serialize, Deserialize, Event)]
#[event("order.paid")]
struct OrderPaid {
    order: u64,
}

#[derive(Serialize, Deserialize, Event)]
#[event("order.shipped")]
struct OrderShipped {
    tracking_number: String,
}

async fn welcome(event: UserRegistered) -> Result<(), HandlerError> {
    println!("send a welcome e-mail to {}", event.email);
    Ok(())
}

async fn reserve(event: OrderCreated) -> Result<(), HandlerError> {
    println!("reserve {} for order {}", event.items.join(" and "), event.order);
    Ok(())
}

async fn ship(event: OrderPaid) -> Result<(), HandlerError> {
    println!("ship order {}", event.order);
    Ok(())
}

async fn track(event: OrderShipped) -> Result<(), HandlerError> {
    println!("send the tracking number {}", event.tracking_number);
    Ok(())
}

async fn audit(event: RawEvent, _: Context) -> Result<(), HandlerError> {
    println!("audit: {}", event.event_type());
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let post = broker.connect().await?;
    let service = post
        .service("shop")
        // A durable subscription keeps its events while no instance runs. Instances share the events.
        .event_in("notifications", welcome)
        .event_in("notifications", reserve)
        .event_in("notifications", ship)
        .event_in("notifications", track)
        // An ephemeral one receives events only while it runs. A pattern needs no types of events.
        .ephemeral("audit")
        .subscription("audit", |it| it.on_pattern("order.#", audit))
        .start()
        .await?;

    let id = post.publish(&UserRegistered { email: "ada@example.com".into() }).await?;
    println!("published event {id}");
    post.publish(&OrderCreated { order: 7, items: vec!["a book".into(), "a pen".into()] }).await?;
    post.publish(&OrderPaid { order: 7 }).await?;
    post.publish(&OrderShipped { tracking_number: "T-7".into() }).await?;

    // Other programs run until a signal. This one ends when all events are handled.
    while service.monitor().health().parts.iter().map(|part| part.stats.acked).sum::<u64>() < 7 {
        sleep(Duration::from_millis(10)).await;
    }
    service.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
