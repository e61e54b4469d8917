//! Work that has piled up. Its time should grow in proportion to its size, and its memory not at all.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream};
use postrider::{
    Changes, EventBus, OutboxRelay, Saga, Sagas, Store, Subscription, saga::RunningSagas,
};
use postrider_core::Env;
use serde::Serialize;
use tokio::time::sleep;

use super::{
    closed_loop::{Operation, percentile_ms},
    throughput::{Noted, Orders, order},
};

/// The number of messages in each commit that fills the outbox.
const BATCH: usize = 1_000;

/// The number of sagas that are started at once.
const STARTS: usize = 64;

/// The number of sagas of which the median time is taken.
const SAMPLES: u64 = 100;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The time for a backlog.
#[derive(Debug, Serialize)]
pub struct Drained {
    count: u64,
    seconds: f64,
}

/// Fills the outbox with `count` events, which share `keys` keys. Measures from the start of a relay until a subscriber
/// has handled them and the outbox is empty.
pub async fn outbox(store: &Arc<dyn Store>, count: u64, keys: u64) -> Drained {
    let transport = super::broker();
    let bus = EventBus::new(&transport).await.expect("a bus");
    let seen = Seen::new(count);
    let subscription = Subscription::durable("benchmark", "notes").on({
        let seen = Arc::clone(&seen);
        move |event: Noted, _| {
            seen.add(event.number);
            async { Ok(()) }
        }
    });
    let _subscriber = bus.subscribe(subscription).await.expect("subscribed");
    let event = |number| {
        let mut changes = bus.outbox(&Noted::new(number)).expect("encoded");
        changes.messages[0].key = format!("customer-{}", number % keys);
        changes
    };
    for first in (0..count).step_by(BATCH) {
        let batch = (first..count).take(BATCH).map(event).fold(Changes::new(), Changes::and);
        store.commit(batch).await.expect("committed");
    }

    let env = Env::system();
    let began = env.now();
    let _relay = OutboxRelay::new(store).start(&transport).await.expect("started");
    seen.wait_for_all().await;
    wait_for_empty_outbox(store).await;
    Drained { count, seconds: (env.now() - began).as_secs_f64() }
}

/// The time for starting sagas that sleep, and their effect on others.
#[derive(Debug, Serialize)]
pub struct Sleepers {
    count: u64,
    seconds: f64,
    /// The median time of a saga of four steps before there are sleepers.
    saga_before_ms: f64,
    /// The same, directly after the last one has reached its sleep.
    saga_beside_ms: f64,
}

/// Starts `count` sagas that sleep for a day. Measures until all have reached their sleep.
pub async fn sleepers(store: &Arc<dyn Store>, count: u64) -> Sleepers {
    let transport = super::broker();
    let seen = Seen::new(count);
    let sleeper = {
        let seen = Arc::clone(&seen);
        move |saga: Saga, number: u64| {
            seen.add(number);
            async move {
                saga.sleep(DAY).await;
                Ok(())
            }
        }
    };
    let sagas = Sagas::new(&transport, store).on("order", order).on("sleep", sleeper);
    let sagas = sagas.start().await.expect("started");
    let saga_before_ms = median_ms(&sagas, 0).await;

    let env = Env::system();
    let began = env.now();
    let start = async |number: u64| {
        sagas.start_saga("sleep", &format!("sleeper-{number}"), &number).await.expect("started");
    };
    stream::iter(0..count).for_each_concurrent(STARTS, start).await;
    seen.wait_for_all().await;
    let seconds = (env.now() - began).as_secs_f64();
    Sleepers { count, seconds, saga_before_ms, saga_beside_ms: median_ms(&sagas, 1).await }
}

async fn median_ms(sagas: &RunningSagas, caller: usize) -> f64 {
    let (env, mut orders) = (Env::system(), Orders { sagas: sagas.clone(), caller });
    let mut times = Vec::new();
    for number in 0..SAMPLES {
        let began = env.now();
        orders.run(number).await;
        times.push(env.now() - began);
    }
    percentile_ms(&mut times, 50)
}

async fn wait_for_empty_outbox(store: &Arc<dyn Store>) {
    while !store.messages(0, 1).await.expect("read").is_empty() {
        sleep(POLL_INTERVAL).await;
    }
}

/// The numbers that have occurred. Events can be delivered again, and saga functions run again.
struct Seen {
    numbers: Vec<AtomicBool>,
    missing: AtomicU64,
}

impl Seen {
    fn new(count: u64) -> Arc<Self> {
        let numbers = (0..count).map(|_| AtomicBool::new(false)).collect();
        Arc::new(Self { numbers, missing: count.into() })
    }

    fn add(&self, number: u64) {
        if !self.numbers[number as usize].swap(true, Relaxed) {
            self.missing.fetch_sub(1, Relaxed);
        }
    }

    async fn wait_for_all(&self) {
        while self.missing.load(Relaxed) > 0 {
            sleep(POLL_INTERVAL).await;
        }
    }
}
