//! Measures queries on an index, and watchers of rows, on an empty SQLite or PostgreSQL database.

mod pages;
mod watchers;

use clap::Parser;
use postrider::{Aggregate, Index, Indexes, Recorded, ViewRow, prelude::*};
use serde::{Deserialize, Serialize};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Parser)]
struct Args {
    url: String,
    /// The largest number of rows.
    #[arg(long, default_value_t = 1_000_000)]
    rows: i64,
    /// Changes the order with each key that it reads from its input.
    #[arg(long, hide = true)]
    write: bool,
}

#[derive(Clone, Default, Serialize, Deserialize, Event)]
#[event("order.placed")]
struct Order {
    customer: String,
    /// In microseconds.
    placed: i64,
    text: String,
}

impl Aggregate for Order {
    const TYPE: &'static str = "order";
    type Event = Self;

    fn apply(&mut self, _: &Self) {}
}

const BY_CUSTOMER: Index<Order, String, i64> =
    Index::new("by_customer", |row| Some((row.customer.clone(), row.placed)));

impl ViewRow for Order {
    const NAME: &'static str = "orders";
    const INDEXES: Indexes<Self> = &[&BY_CUSTOMER];
    type Entity = Self;

    fn project(_: Option<Self>, placed: &Recorded<Self>) -> Option<Self> {
        Some(placed.event.clone())
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse();
    let post = Postrider::open(&args.url).await?;
    if args.write {
        return watchers::write(&post).await;
    }
    watchers::measure(&post, &args.url).await?;
    pages::measure(&post, &args.url, args.rows).await
}
