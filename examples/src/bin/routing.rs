//! Routing: splits the orders of each customer, routes them by rules, and sums them up again.
//!
//! `cargo run -p postrider-examples --bin routing`
//!
//! ```text
//! customers → splitter → purchases → router ─┬→ billing → aggregator → totals
//!                                            └→ large
//! ```
//!
//! The rule for large purchases is changed while the router runs.

use std::{collections::BTreeMap, error::Error, sync::Arc};

use clap::Parser;
use postrider::{
    Codec, Transport,
    core::{
        Address, ConsumerOptions, Envelope, Message, Publisher, PublisherExt, PublisherOptions,
        Queue, Topology,
    },
    prelude::*,
    routing::{
        Aggregator, Change, ChangeRules, Completion, Condition, Field, Flow, InMemoryTables,
        Inbound, Matching, Route, Router, Rule, Splitter,
    },
};
use postrider_examples::{BrokerArgs, input::Input, units::Cents};
use serde::{Deserialize, Serialize};

const CUSTOMERS: &str = "routing.customers";
const PURCHASES: &str = "routing.purchases";
const LARGE: &str = "routing.large";
const BILLING: &str = "routing.billing";
const TOTALS: &str = "routing.totals";
const CONTROL: &str = "routing.control";

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// Number of customers from the sample data
    #[arg(long, default_value_t = 200)]
    customers: usize,
}

#[derive(Serialize, Deserialize)]
struct Customer {
    id: u32,
    purchases: Vec<Purchase>,
}

#[derive(Serialize, Deserialize)]
struct Purchase {
    cds: u32,
    cents: u64,
}

fn read_customers(count: usize) -> Vec<Customer> {
    let input = Input::parse(include_bytes!("../../data/CDNOW_sample.txt"));
    let mut customers: BTreeMap<u32, Vec<Purchase>> = BTreeMap::new();
    for purchase in input.purchases {
        let Cents(cents) = purchase.price;
        let purchases = customers.entry(purchase.customer).or_default();
        purchases.push(Purchase { cds: purchase.cds, cents });
    }
    let customers = customers.into_iter().take(count);
    customers.map(|(id, purchases)| Customer { id, purchases }).collect()
}

fn count_purchases(customers: &[Customer]) -> usize {
    customers.iter().map(|customer| customer.purchases.len()).sum()
}

/// Sends purchases from this amount on to the queue `LARGE`.
fn large_purchases(min_dollars: i64) -> Rule {
    let is_large = Condition::at_least(Field::body("cents"), min_dollars * 100);
    Rule::new("large", is_large, [Route::queue(LARGE)])
}

async fn start(transport: &Arc<dyn Transport>) -> postrider::Result<[Flow; 3]> {
    let outputs = [LARGE, TOTALS].map(Queue::durable);
    transport.declare(&outputs.into_iter().fold(Topology::new(), Topology::queue)).await?;

    let aggregator = Aggregator::new(BILLING, Completion::Parts, Route::queue(TOTALS))
        .combine(|customer| {
            let cents =
                |part: &Arc<Inbound>| part.decode().map(|purchase: Purchase| purchase.cents);
            let total = customer.parts.iter().map(cents).sum::<Result<u64, _>>()?;
            Ok(Message::new(Codec::Json.encode(&total)?).with_content_type("application/json"))
        })
        .start(transport)
        .await?;
    let router = Router::new(PURCHASES)
        .matching(Matching::All)
        .rule(large_purchases(100))
        .rule(Rule::new("billing", Condition::Always, [Route::queue(BILLING)]))
        .controlled(CONTROL)
        .store(Arc::new(InMemoryTables::default()))
        .start(transport)
        .await?;
    let splitter = Splitter::list(CUSTOMERS, Field::body("purchases"), Route::queue(PURCHASES))
        .start(transport)
        .await?;

    // Remove messages of earlier runs.
    for queue in [CUSTOMERS, PURCHASES, LARGE, BILLING, TOTALS] {
        transport.purge(queue).await?;
    }
    Ok([splitter, router, aggregator])
}

/// Publishes customers and waits for the total of each.
async fn process(
    transport: &dyn Transport,
    publisher: &dyn Publisher,
    customers: &[Customer],
) -> Result<(), Box<dyn Error>> {
    for customer in customers {
        let message = Message::new(Codec::MessagePack.encode(customer)?)
            .with_content_type("application/msgpack")
            .with_message_id(format!("customer-{}", customer.id));
        publisher.publish(Envelope::new(Address::queue(CUSTOMERS), message)).await?;
    }
    let mut consumer = transport.consumer(TOTALS, ConsumerOptions::default()).await?;
    let mut totals = BTreeMap::new();
    while totals.len() < customers.len() {
        let delivery = consumer.recv().await.ok_or("the consumer ended")??;
        let Message { correlation_id, body, content_type, .. } = delivery.message();
        let customer = correlation_id.clone().ok_or("no correlation ID")?;
        totals.insert(customer, Cents(Codec::decode(content_type.as_deref(), body)?));
        delivery.ack();
    }
    let total: Cents = totals.values().copied().sum();
    let purchases = count_purchases(customers);
    println!("{} customers, {purchases} purchases, total {total}", totals.len());
    Ok(())
}

/// Counts and removes the large purchases after the router has handled `purchases` messages.
async fn count_large(
    transport: &dyn Transport,
    router: &Flow,
    purchases: usize,
) -> postrider::Result<u64> {
    while router.stats().run.acked < purchases as u64 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    transport.purge(LARGE).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, customers: count } = Args::parse();
    let post = broker.connect().await?;
    let transport = post.transport();
    let [splitter, router, aggregator] = start(transport).await?;
    let publisher = transport.publisher(PublisherOptions::default()).await?;
    let client = post.rpc_client().await?;

    let customers = read_customers(count);
    let (first_half, second_half) = customers.split_at(customers.len() / 2);
    process(&**transport, &*publisher, first_half).await?;
    let large = count_large(&**transport, &router, count_purchases(first_half)).await?;
    println!("{large} purchases of at least $100");

    // Change a rule while the router runs. `if_version` prevents overwriting other changes.
    let change = ChangeRules::new([Change::Replace(large_purchases(50))]).if_version(0);
    let changed = client.call(CONTROL, &change).await?;
    println!("rules changed to version {}", changed.version);
    let invalid = ChangeRules::new([Change::Remove("small".to_owned())]);
    if let Err(error) = client.call(CONTROL, &invalid).await {
        println!("{error}");
    }

    process(&**transport, &*publisher, second_half).await?;
    let large = count_large(&**transport, &router, count_purchases(&customers)).await?;
    println!("{large} purchases of at least $50");

    for flow in [splitter, router, aggregator] {
        flow.stop(Duration::from_secs(5)).await;
    }
    transport.close(Duration::from_secs(5)).await?;
    Ok(())
}
