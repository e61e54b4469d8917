//! RPC: calls a service and handles its errors.
//!
//! `cargo run -p postrider-examples --bin rpc`

use std::{error::Error, time::Duration};

use clap::Parser;
use postrider::{Context, HandlerError, Request, RpcClient, RpcError, RpcServer};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

/// Converts an amount in US cents to another currency.
#[derive(Serialize, Deserialize)]
struct Convert {
    cents: u64,
    currency: String,
}

impl Request for Convert {
    const METHOD: &'static str = "convert";
    type Reply = u64;
}

async fn convert(request: Convert, _context: Context) -> Result<u64, HandlerError> {
    match request.currency.as_str() {
        "JPY" => Ok(request.cents * 3 / 2),
        other => Err(HandlerError::rejected("UNKNOWN_CURRENCY", format!("no rate for {other}"))),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();

    // The server usually runs in another process.
    let server_transport = broker.transport().await?;
    let server = RpcServer::new("bank").method(convert).start(&server_transport).await?;

    let client_transport = broker.transport().await?;
    let client = RpcClient::new(&client_transport).await?;

    let request = Convert { cents: 1_000, currency: "JPY".into() };
    let yen = client.call("bank", &request).await?;
    println!("$10.00 is {yen} JPY");

    // The handler rejected the request. The code is for programs, the message for people.
    let request = Convert { cents: 1_000, currency: "XYZ".into() };
    match client.call("bank", &request).await {
        Err(RpcError::Rejected { code, message, .. }) => println!("{code}: {message}"),
        other => println!("unexpected: {other:?}"),
    }

    // A call to a missing service fails at once, not after the timeout.
    match client.call("exchange", &request).await {
        Err(error @ RpcError::Unavailable { .. }) => println!("{error}"),
        other => println!("unexpected: {other:?}"),
    }

    server.stop(Duration::from_secs(5)).await;
    client_transport.close(Duration::from_secs(5)).await?;
    server_transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
