//! Batches and scatter-gather: many calls at once, and one call to every server.
//!
//! `cargo run -p postrider-examples --bin batch_calls`

use std::{borrow::Cow, error::Error, fmt};

use clap::Parser;
use postrider::{
    error::DomainError,
    prelude::*,
    rpc::{BatchOptions, Gather},
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

/// It is idempotent, so the client may retry the call.
#[derive(Serialize, Deserialize, Request)]
#[request("square_root", service = "math", reply = f64, idempotent)]
struct SquareRoot {
    number: i64,
}

/// A domain error, which the client receives as this type.
#[derive(Debug, Serialize, Deserialize)]
struct NegativeNumber {
    number: i64,
}

impl fmt::Display for NegativeNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is negative", self.number)
    }
}

impl Error for NegativeNumber {}

impl DomainError for NegativeNumber {
    fn code(&self) -> Cow<'static, str> {
        "NEGATIVE_NUMBER".into()
    }
}

async fn square_root(SquareRoot { number }: SquareRoot) -> Result<f64, HandlerError> {
    if number < 0 {
        return Err(HandlerError::domain(NegativeNumber { number }));
    }
    Ok((number as f64).sqrt())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let post = broker.connect().await?;
    let mut servers = Vec::new();
    for _ in 0..3 {
        // A square root that is computed twice does no harm, so the servers need no store.
        let math = post.service("math").server("math", postrider::RpcServer::idempotent_in_memory);
        servers.push(math.method(square_root).start().await?);
    }
    let client = post.rpc_client().await?;

    // A hundred calls, ten in flight at a time, shared by the servers. Each has its own result.
    let options = CallOptions::default().with_timeout(Duration::from_secs(20));
    let options = BatchOptions::default().with_max_in_flight(10).with_call(options);
    let requests = (-3..97).map(|number| SquareRoot { number });
    let results = client.call_batch("math", requests, options).await;
    let roots: Vec<f64> = results.iter().flatten().copied().collect();
    println!("{} of {} calls succeeded", roots.len(), results.len());
    println!("sum: {:.3}", roots.iter().sum::<f64>());
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        match error.domain::<NegativeNumber>() {
            Some(error) => println!("error: {error}"),
            None => println!("unexpected: {error}"),
        }
    }

    // Call every server, and wait until two of them return the same answer.
    let quorum = client.gather("math", &SquareRoot { number: 49 }, Gather::quorum(2)).await?;
    let answers: Vec<_> = quorum.answers.iter().map(|answer| answer.data).collect();
    println!("quorum: {answers:?}");
    let all = client.gather("math", &SquareRoot { number: 81 }, Gather::all()).await?;
    println!("all: {} answers, {} missing", all.answers.len(), all.missing);

    for server in servers {
        server.stop().await;
    }
    post.transport().close(Duration::from_secs(5)).await?;
    Ok(())
}
