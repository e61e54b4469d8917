//! Whether receivers can answer an offer.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, stream::BoxStream};
use postrider_core::{ConnectionState, Transport, TransportEvent};
use tokio::time::sleep;

use crate::consumer::is_about_queue;

/// No event reports that the transport was closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the reply queue of a sender.
///
/// Receivers drop an offer if its reply queue is missing. If the reply queue is on a dead node, they wait for the sender
/// until their idle timeout.
pub(super) struct ReplyQueue {
    transport: Arc<dyn Transport>,
    name: String,
    events: BoxStream<'static, TransportEvent>,
}

impl ReplyQueue {
    pub(super) fn new(transport: &Arc<dyn Transport>, name: String) -> Self {
        Self { events: transport.events(), transport: Arc::clone(transport), name }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Waits until the queue may have been lost since it was last [`available`](Self::available). Cancellation safe.
    pub(super) async fn lost(&mut self) {
        loop {
            match self.events.next().await {
                Some(TransportEvent::Lost { .. } | TransportEvent::Missed { .. }) => return,
                Some(TransportEvent::NotRestored { entity, .. })
                    if is_about_queue(&entity, &self.name) =>
                {
                    return;
                }
                Some(_) => {}
                None => pending().await,
            }
        }
    }

    /// Waits until the queue is restored, or the transport is closed. Cancellation safe.
    pub(super) async fn available(&mut self) {
        loop {
            while let Some(Some(_earlier)) = self.events.next().now_or_never() {}
            if !self.is_missing() {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn is_missing(&self) -> bool {
        let health = self.transport.health();
        match health.state {
            ConnectionState::Reconnecting => true,
            ConnectionState::Closed => false,
            _ => health.missing.iter().any(|it| is_about_queue(&it.entity, &self.name)),
        }
    }
}
