//! CPU usage without messages.

use std::time::Duration;

use postrider_core::{ConsumerOptions, Env, Exchange, Queue, Topology};
use postrider_patterns::{
    Defaults, Event, EventBus, HandlerError, Subscription, dead_letter_topology,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Bench, naming};

const CONSUMERS: usize = 20;
const SUBSCRIPTIONS: usize = 10;
const SUBSCRIPTION: &str = "unused";

#[derive(Serialize, Deserialize)]
struct Unused {}

impl Event for Unused {
    const TYPE: &'static str = "bench.unused";
}

/// Returns the share of a core used by 20 consumers and 10 subscriptions.
pub async fn idle(bench: &Bench) -> f64 {
    let transport = bench.connect().await;
    let mut consumers = Vec::new();
    for _ in 0..CONSUMERS {
        let queue = format!("bench.{}", Env::system().new_id());
        let topology = Topology::new().queue(Queue::exclusive(queue.clone()));
        transport.declare(&topology).await.expect("declared");
        consumers.push(transport.consumer(&queue, ConsumerOptions::default()).await.expect("open"));
    }
    let naming = naming();
    let transport = Defaults::new().naming(naming.clone()).on(&transport);
    let bus = EventBus::new(&transport).await.expect("open");
    let mut subscriptions = Vec::new();
    for _ in 0..SUBSCRIPTIONS {
        let subscription = Subscription::ephemeral(SUBSCRIPTION)
            .on(|_: Unused, _| async { Ok::<(), HandlerError>(()) });
        subscriptions.push(bus.subscribe(subscription).await.expect("subscribed"));
    }
    let waiting = sleep(Duration::from_secs(bench.sizes.idle_seconds));
    let (cost, ()) = bench.meter.measure(1, waiting).await;
    drop((consumers, subscriptions));
    let topology = dead_letter_topology(&naming, SUBSCRIPTION)
        .exchange(Exchange::topic(naming.event_exchange()));
    transport.remove(&topology).await.expect("removed");
    cost.share_of_core()
}
