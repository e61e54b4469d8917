//! Batches and scatter-gather: many calls at once, and one call to every server.
//!
//! `cargo run -p postrider-examples --bin batch_calls`

use std::{borrow::Cow, error::Error, fmt, time::Duration};

use clap::Parser;
use postrider::{
    CallOptions, Context, HandlerError, Request, RpcClient, RpcServer,
    error::DomainError,
    rpc::{BatchOptions, Gather},
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize)]
struct SquareRoot {
    number: i64,
}

impl Request for SquareRoot {
    const METHOD: &'static str = "square_root";
    /// The client may retry the call.
    const IDEMPOTENT: bool = true;
    type Reply = f64;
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

async fn square_root(request: SquareRoot, _context: Context) -> Result<f64, HandlerError> {
    let SquareRoot { number } = request;
    if number < 0 {
        return Err(HandlerError::domain(NegativeNumber { number }));
    }
    Ok((number as f64).sqrt())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let mut servers = Vec::new();
    for _ in 0..3 {
        let transport = broker.transport().await?;
        let server = RpcServer::new("math").method(square_root).start(&transport).await?;
        servers.push((server, transport));
    }

    let transport = broker.transport().await?;
    let client = RpcClient::new(&transport).await?;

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

    for (server, transport) in servers {
        server.stop(Duration::from_secs(5)).await;
        transport.close(Duration::from_secs(5)).await?;
    }
    transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
