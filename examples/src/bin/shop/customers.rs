//! The customers: place orders, and wait for their e-mails.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use postrider::{Store, prelude::*};
use tokio::time::sleep;

use crate::services::{
    CONCURRENCY,
    messages::{GenerateReport, Order, TakeOrder, day_id},
    records,
};

/// Longer than it takes until a crashed service has continued its orders.
const CALL_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// After a minute, something is broken.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRIES: u32 = 600;

/// The results of all orders.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) completed: u64,
    /// The number of rejected orders by code.
    pub(crate) rejected: BTreeMap<String, u64>,
}

/// Places the orders of a run, and orders a report for each day that is over.
pub(crate) async fn place_orders(
    post: &Postrider,
    run_id: &str,
    orders: &[Order],
    bar: &ProgressBar,
) -> Result<Results, HandlerError> {
    let mut open_orders = BTreeMap::new();
    for order in orders {
        *open_orders.entry(order.day).or_insert(0) += 1;
    }
    let mut results = Results::default();
    let replies = orders.iter().map(async |order| (order, take_order(post, order).await));
    let mut replies = stream::iter(replies).buffer_unordered(CONCURRENCY);
    while let Some((Order { day, .. }, reply)) = replies.next().await {
        match reply {
            Ok(()) => results.completed += 1,
            Err(error) if error.class() == postrider::ErrorClass::Rejected => {
                *results.rejected.entry(error.code().to_owned()).or_default() += 1;
            }
            Err(error) => return Err(error),
        }
        let open = open_orders.entry(*day).or_default();
        *open -= 1;
        if *open == 0 {
            let report = GenerateReport { day_id: day_id(run_id, *day) };
            retry(async || Ok(post.submit(&report).await.map(drop)?)).await?;
        }
        bar.set_message(day.to_string());
        bar.inc(1);
    }
    Ok(results)
}

async fn take_order(post: &Postrider, order: &Order) -> Result<(), HandlerError> {
    let options = CallOptions::default().with_timeout(CALL_TIMEOUT);
    let request = TakeOrder(order.clone());
    retry(async || Ok(post.call_with(&request, options.clone()).await?)).await
}

/// Repeats a request after temporary errors. This is safe, because the services recognise orders and days by their ID.
async fn retry<T>(request: impl AsyncFn() -> Result<T, HandlerError>) -> Result<T, HandlerError> {
    let mut retries = 0;
    loop {
        match request().await {
            Err(error) if error.class().is_retryable() && retries < MAX_RETRIES => {
                retries += 1;
                sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Waits until the services have written `count` records, for example e-mails.
pub(crate) async fn wait_for_records(
    store: &dyn Store,
    kind: &str,
    run_id: &str,
    count: usize,
) -> Result<(), HandlerError> {
    let mut found = 0;
    // Other processes may write them, and cannot notify this one.
    for _ in 0..MAX_RETRIES {
        found = records::read(store, kind, run_id).await?.len();
        if found == count {
            return Ok(());
        }
        sleep(RETRY_DELAY).await;
    }
    Err(HandlerError::internal(format!("expected {count} records '{kind}', but found {found}")))
}
