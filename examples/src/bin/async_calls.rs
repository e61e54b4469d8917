//! Asynchronous RPC: concurrent calls, cancellation, and a streamed reply.
//!
//! `cargo run -p postrider-examples --bin async_calls`

use std::{collections::BTreeMap, error::Error};

use clap::Parser;
use futures_util::{Stream, StreamExt, stream};
use postrider::{prelude::*, rpc::StreamOptions};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize, Request)]
#[request("render_report", service = "reports", reply = String)]
struct RenderReport {
    name: String,
}

/// Returns one reply for each row.
#[derive(Serialize, Deserialize, Request)]
#[request("export_rows", service = "reports", reply = String)]
struct ExportRows {
    count: u32,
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

async fn export_rows(
    request: ExportRows,
    _: Context,
) -> Result<impl Stream<Item = Result<String, HandlerError>>, HandlerError> {
    Ok(stream::iter(1..=request.count).map(|row| Ok(format!("row {row}"))))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let post = broker.connect().await?;
    let service = post.service("reports").method(render_report);
    let service = service.server("reports", |it| it.stream_method(export_rows)).start().await?;

    let client = post.rpc_client().await?;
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

    service.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
