//! Subscriptions that are ordered by key.

pub(crate) mod batches;
pub(crate) mod draining;
pub(crate) mod failures;
pub(crate) mod instances;
pub(crate) mod order;
pub(crate) mod readers;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::Transport;
use postrider_patterns::{
    Context, DeadLetterFilter, DeadLetters, Event, EventBus, HandlerError, Jitter, RetryPolicy,
    Running, Subscription,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::support::{Connection, Patterns, TIMEOUT, World, eventually, in_time};

const PARTITIONS: u32 = 4;

/// The key is the account.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Booked {
    account: String,
    number: u32,
}

impl Event for Booked {
    const TYPE: &'static str = "account.booked";

    fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Borrowed(&self.account))
    }
}

fn booked(account: &str, number: u32) -> Booked {
    Booked { account: account.to_owned(), number }
}

/// Bookings of several accounts, numbered from 0 in each.
fn bookings(accounts: u32, numbers: u32) -> Vec<Booked> {
    let of = |number| (0..accounts).map(move |of| booked(&format!("account-{of}"), number));
    (0..numbers).flat_map(of).collect()
}

/// The handled bookings, in order.
#[derive(Debug, Clone, Default)]
struct Handled(Arc<Mutex<Vec<Booked>>>);

impl Handled {
    fn push(&self, event: Booked) {
        self.0.lock().unwrap().push(event);
    }

    /// The numbers of an account, with duplicates.
    fn of(&self, account: &str) -> Vec<u32> {
        let handled = self.0.lock().unwrap();
        handled.iter().filter(|event| event.account == account).map(|event| event.number).collect()
    }

    /// The numbers of each account, without duplicates.
    fn distinct(&self) -> BTreeMap<String, Vec<u32>> {
        let mut distinct: BTreeMap<String, Vec<u32>> = BTreeMap::new();
        for Booked { account, number } in self.0.lock().unwrap().iter() {
            let numbers = distinct.entry(account.clone()).or_default();
            if !numbers.contains(number) {
                numbers.push(*number);
            }
        }
        distinct
    }

    #[track_caller]
    fn wait_for(&self, count: usize) -> impl Future<Output = usize> {
        let count_distinct = || self.distinct().values().map(Vec::len).sum();
        eventually(count_distinct, move |distinct| *distinct == count)
    }

    #[track_caller]
    fn wait_for_account(&self, account: &str, numbers: &[u32]) -> impl Future<Output = Vec<u32>> {
        eventually(move || self.of(account), move |handled| handled == numbers)
    }

    fn assert_in_order(&self) {
        for (account, numbers) in self.distinct() {
            assert!(numbers.is_sorted(), "{account} was handled as {numbers:?}");
        }
    }
}

/// The ordered subscription of all tests, with four attempts.
fn ledger<F, Fut>(handler: F) -> Subscription
where
    F: Fn(Booked, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let subscription = Subscription::durable("ledger", "accounts").unordered().on(handler);
    subscription.ordered_by_key(PARTITIONS).concurrency(8).retry(four_attempts())
}

fn recording(handled: &Handled) -> Subscription {
    let handled = handled.clone();
    ledger(move |event, _| {
        let handled = handled.clone();
        async move {
            sleep(Duration::from_millis(u64::from(event.number % 3))).await;
            handled.push(event);
            Ok(())
        }
    })
}

/// Fails while `is_failing` returns true.
fn failing_if(
    handled: &Handled,
    is_failing: impl Fn(&Booked) -> bool + Send + Sync + 'static,
) -> Subscription {
    let handled = handled.clone();
    ledger(move |event, _| {
        let result = if is_failing(&event) {
            Err(HandlerError::transient("not now"))
        } else {
            handled.push(event);
            Ok(())
        };
        async { result }
    })
}

fn four_attempts() -> RetryPolicy {
    let delay = Duration::from_millis(50);
    RetryPolicy::default()
        .with_immediate(1)
        .with_delayed(2)
        .with_delay(delay, 1.0, delay)
        .with_jitter(Jitter::None)
}

async fn connect(world: &World) -> (Connection, EventBus) {
    let connection = world.connect().await;
    let bus = world.bus(&connection.transport).await;
    (connection, bus)
}

/// Subscribes, and retries while the broker is busy.
async fn subscribe(bus: &EventBus, subscription: impl Fn() -> Subscription) -> Running {
    in_time(async {
        loop {
            match bus.subscribe(subscription()).await {
                Err(error) if error.is_retryable() => sleep(Duration::from_millis(100)).await,
                result => return result.unwrap(),
            }
        }
    })
    .await
}

async fn stop(running: Running) {
    let report = timeout(2 * TIMEOUT, running.stop(TIMEOUT)).await.unwrap();
    assert_eq!(report.still_running, 0);
}

async fn drain(bus: &EventBus, account: &str) {
    bus.drain_key("ledger", "accounts", account).await.unwrap();
}

/// The dead letters of each partition.
fn dead_letters(world: &World, transport: &Arc<dyn Transport>) -> Vec<DeadLetters> {
    let naming = world.naming();
    let queue = naming.durable_subscription_queue("ledger", "accounts");
    let of = |number| world.dead_letters(transport, &naming.partition_queue(&queue, number));
    (0..PARTITIONS).map(of).collect()
}

/// The dead-lettered numbers of an account, in the order of the queue.
async fn dead_lettered(world: &World, transport: &Arc<dyn Transport>, account: &str) -> Vec<u64> {
    let mut numbers = Vec::new();
    for dead_letters in dead_letters(world, transport) {
        for dead in dead_letters.list(&DeadLetterFilter::all().key(account)).await.unwrap() {
            let body: serde_json::Value = rmp_serde::from_slice(&dead.message().body).unwrap();
            numbers.push(body["data"]["number"].as_u64().unwrap());
        }
    }
    numbers
}

async fn error_codes(world: &World, transport: &Arc<dyn Transport>) -> Vec<String> {
    let mut codes = Vec::new();
    for dead_letters in dead_letters(world, transport) {
        for dead in dead_letters.list(&DeadLetterFilter::all()).await.unwrap() {
            codes.push(dead.code().unwrap().to_owned());
        }
    }
    codes
}
