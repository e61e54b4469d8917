//! Asynchronous RPC: concurrent calls, cancellation, and a streamed reply.
//!
//! `cargo run -p postrider-examples --bin async_calls`

use std::{collections::BTreeMap, error::Error, time::Duration};

use clap::Parser;
use futures_util::{StreamExt, stream};
use postrider::{
    CallOptions, Context, HandlerError, Request, RpcClient, RpcServer, rpc::StreamOptions,
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize)]
struct RenderReport {
    name: String,
}

impl Request for RenderReport {
    const METHOD: &'static str = "render_report";
    type Reply = String;
}

/// Returns one reply for each row.
#[derive(Serialize, Deserialize)]
struct ExportRows {
    count: u32,
}

impl Request for ExportRows {
    const METHOD: &'static str = "export_rows";
    type Reply = String;
}

async fn render_report(request: RenderReport, context: Context) -> Result<String, HandlerError> {
    if request.name == "yearly" {
        // Simulates slow work that stops when the call is cancelled.
        context.cancellation().cancelled().await;
        println!("server: yearly report cancelled");
        return Err(HandlerError::transient("cancelled"));
    }
    Ok(format!("{}.pdf", request.name))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let server_transport = broker.transport().await?;
    let server = RpcServer::new("reports")
        .method(render_report)
        .stream_method(|request: ExportRows, _context| async move {
            Ok(stream::iter(1..=request.count).map(|row| Ok(format!("row {row}"))))
        })
        .start(&server_transport)
        .await?;

    let client_transport = broker.transport().await?;
    let client = RpcClient::new(&client_transport).await?;
    let render = |name: &str| client.call_async("reports", &RenderReport { name: name.into() });

    // All three calls are in flight before the first is awaited.
    let (daily, weekly, mut yearly) = (render("daily"), render("weekly"), render("yearly"));
    println!("weekly: {}", weekly.await?);
    println!("daily: {}", daily.await?);

    // A timeout does not cancel the call: it can be awaited again. `cancel`, or dropping the handle,
    // cancels the handler on the server.
    if timeout(Duration::from_millis(500), &mut yearly).await.is_err() {
        println!("yearly: finished = {}", yearly.is_finished());
        yearly.cancel();
        if let Err(error) = yearly.await {
            println!("yearly: {error}");
        }
    }

    // A streamed reply, with at most two items in flight.
    let options = StreamOptions::default().with_window(2);
    let mut rows = client.call_stream("reports", &ExportRows { count: 3 }, options).await?;
    while let Some(row) = rows.next().await {
        println!("export: {}", row?);
    }

    // Call a method by name if the client has no type for it.
    let options = CallOptions::default().with_timeout(Duration::from_secs(5));
    let params = BTreeMap::from([("name", "monthly")]);
    let monthly =
        client.call_async_named::<_, String>("reports", "render_report", &params, options);
    println!("monthly: {}", monthly.await?);

    server.stop(Duration::from_secs(5)).await;
    client_transport.close(Duration::from_secs(5)).await?;
    server_transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
