//! Clocks, brokers and waits.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider::{
    Transport,
    core::{ConsumerOptions, Env, Message},
    inmemory::InMemory,
};
use tokio::time::{sleep, timeout};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Returns a clock that starts on 2026-01-01. What it has stamped is old, whenever it is read.
pub(crate) fn past() -> Env {
    Env::simulated(1)
}

#[track_caller]
pub(crate) fn assert_past(time: DateTime<Utc>) {
    assert!(time.to_rfc3339().starts_with("2026-01-01T00:"), "{time}");
}

/// Connects to a new broker.
pub(crate) fn connect(env: Env) -> Arc<dyn Transport> {
    Arc::new(InMemory::connect_with("memory://", env).unwrap())
}

pub(crate) async fn receive(transport: &Arc<dyn Transport>, queue: &str) -> Message {
    let mut consumer = transport.consumer(queue, ConsumerOptions::default()).await.unwrap();
    let delivery = timeout(TIMEOUT, consumer.recv()).await.expect(queue).unwrap().unwrap();
    let message = delivery.message().clone();
    delivery.ack();
    message
}

pub(crate) async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let poll = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(timeout(TIMEOUT, poll).await.is_ok(), "timed out waiting until {what}");
}
