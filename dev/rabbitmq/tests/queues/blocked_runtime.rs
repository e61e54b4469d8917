//! Handlers that block all threads of the runtime.

use std::future::ready;

use futures_util::{FutureExt, StreamExt};
use postrider::{DeadLetters, Task, WorkQueue, Worker, core::TransportEvent};
use serde::{Deserialize, Serialize};

use crate::{
    support::{SECOND, until},
    virtual_host::VirtualHost,
};

#[derive(Serialize, Deserialize)]
struct Compute;

impl Task for Compute {
    const TYPE: &'static str = "compute";
}

/// Over AMQP 1.0, the broker chooses its own timeout, which is minutes.
#[tokio::test]
async fn a_blocked_runtime_keeps_its_connection() {
    let host = VirtualHost::new("", "amqp");
    let transport = postrider::connect(&format!("{}?heartbeat=2", host.url())).await.unwrap();
    let worker = Worker::new("compute").on(|_: Compute, context: postrider::Context| async move {
        if context.attempt() == 1 {
            // The broker gives up after two to three heartbeats.
            std::thread::sleep(8 * SECOND);
        }
        Ok(())
    });
    let events = transport.events();
    let running = worker.start(&transport).await.unwrap();
    WorkQueue::new(&transport).await.unwrap().submit(&Compute).await.unwrap();
    until(async || running.stats().acked >= 1).await;
    assert_eq!(DeadLetters::of(&transport, "compute").count().await.unwrap(), 0);
    let is_lost = |event: &TransportEvent| ready(matches!(event, TransportEvent::Lost { .. }));
    assert!(events.filter(is_lost).next().now_or_never().is_none());
}
