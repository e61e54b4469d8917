//! Saga: takes an order in four services, or undoes all of it.
//!
//! `cargo run -p postrider-examples --bin saga`

use std::error::Error;

use clap::Parser;
use postrider::prelude::*;
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize, Request)]
#[request("create", service = "orders")]
struct Create(u64);

#[derive(Serialize, Deserialize, Request)]
#[request("cancel", service = "orders")]
struct Cancel(u64);

#[derive(Serialize, Deserialize, Request)]
#[request("reserve", service = "inventory")]
struct Reserve(u64);

#[derive(Serialize, Deserialize, Request)]
#[request("release", service = "inventory")]
struct Release(u64);

#[derive(Serialize, Deserialize, Request)]
#[request("charge", service = "payments")]
struct Charge(u64);

#[derive(Serialize, Deserialize, Request)]
#[request("refund", service = "payments")]
struct Refund(u64);

#[derive(Serialize, Deserialize, Request)]
#[request("ship", service = "shipping")]
struct Ship(u64);

#[derive(Serialize, Deserialize, Saga)]
#[saga("take_order", output = String)]
struct TakeOrder(u64);

/// Takes an order: all of it or none.
async fn take_order(saga: Saga, TakeOrder(order): TakeOrder) -> Result<String, HandlerError> {
    saga.request(&Create(order)).undo(&Cancel(order)).await?;
    tokio::try_join!(
        saga.request(&Reserve(order)).undo(&Release(order)),
        saga.request(&Charge(order)).undo(&Refund(order)),
    )?;
    let saga = saga.pivot(); // From here on, calls are retried until they succeed.
    saga.request(&Ship(order)).await;
    Ok(format!("order {order} was shipped"))
}

/// Simulates the work of a service.
async fn work(step: &str, order: u64) -> Result<(), HandlerError> {
    println!("{step} {order}");
    if (step, order) == ("payments: charge", 8) {
        return Err(HandlerError::rejected("NO_MONEY", "the card was declined"));
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    // With `sqlite:shop.db`, unfinished orders would continue after a restart.
    let post = broker.connect_with_store("memory:").await?;
    // The four services usually run in processes of their own. They recognise repeated requests by the store.
    let service = post
        .service("shop")
        .method(|Create(order)| work("orders: create", order))
        .method(|Cancel(order)| work("orders: cancel", order))
        .method(|Reserve(order)| work("inventory: reserve", order))
        .method(|Release(order)| work("inventory: release", order))
        .method(|Charge(order)| work("payments: charge", order))
        .method(|Refund(order)| work("payments: refund", order))
        .method(|Ship(order)| work("shipping: ship", order))
        .saga_fn(take_order)
        .start()
        .await?;
    for order in [7, 8] {
        // The ID identifies the order: if this is repeated, the saga runs only once.
        match post.saga(format!("order-{order}")).run(&TakeOrder(order)).await {
            Ok(shipped) => println!("{shipped}"),
            Err(error) => println!("order {order} failed: {error}"),
        }
    }
    service.stop().await;
    Ok(())
}
