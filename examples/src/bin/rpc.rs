//! RPC: calls a service and handles its errors.
//!
//! `cargo run -p postrider-examples --bin rpc`

use std::error::Error;

use clap::Parser;
use postrider::{RpcError, prelude::*};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

/// Converts an amount in US cents to another currency.
#[derive(Serialize, Deserialize, Request)]
#[request("convert", service = "bank", reply = u64)]
struct Convert {
    cents: u64,
    currency: String,
}

async fn convert(request: Convert) -> Result<u64, HandlerError> {
    match request.currency.as_str() {
        "JPY" => Ok(request.cents * 3 / 2),
        other => Err(HandlerError::rejected("UNKNOWN_CURRENCY", format!("no rate for {other}"))),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let post = broker.connect().await?;
    // The service usually runs in another process.
    let service = post.service("bank").method(convert).start().await?;

    let request = Convert { cents: 1_000, currency: "JPY".into() };
    let yen = post.call(&request).await?;
    println!("$10.00 is {yen} JPY");

    // The handler rejected the request. The code is for programs, the message for people.
    let request = Convert { cents: 1_000, currency: "XYZ".into() };
    match post.call(&request).await {
        Err(RpcError::Rejected { code, message, .. }) => println!("{code}: {message}"),
        other => println!("unexpected: {other:?}"),
    }

    // A call to a missing service fails at once, not after the timeout.
    match post.rpc_client().await?.call("exchange", &request).await {
        Err(error @ RpcError::Unavailable { .. }) => println!("{error}"),
        other => println!("unexpected: {other:?}"),
    }

    service.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
