//! Passes a message through the middleware of publishers on its way into the store, because a relay publishes it without any.

use std::{
    mem,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use postrider_core::{
    Confirm, Envelope, Publisher, PublisherExt, Result, Transport, Verdict, connection::send_batch,
    sync::lock,
};

use super::{Defaults, PublisherMiddleware, around_publisher};

/// Returns what the middleware would publish. It may drop or repeat the message.
pub(crate) async fn before_commit(
    transport: &dyn Transport,
    own: &[Arc<dyn PublisherMiddleware>],
    envelope: Envelope,
) -> Result<Vec<Envelope>> {
    let has_defaults =
        Defaults::find(transport).is_some_and(|it| !it.publisher_middleware.is_empty());
    if own.is_empty() && !has_defaults {
        return Ok(vec![envelope]);
    }
    let collector = Arc::new(Collector::default());
    let publisher = around_publisher(transport, own, collector.clone());
    publisher.publish(envelope).await?;
    let envelopes = mem::take(&mut *lock(&collector.0));
    Ok(envelopes)
}

#[derive(Debug, Default)]
struct Collector(Mutex<Vec<Envelope>>);

#[async_trait]
impl Publisher for Collector {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        lock(&self.0).push(envelope);
        Ok(Confirm::ready(Verdict::Accepted))
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        send_batch(envelopes, |envelope| self.send(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        Ok(())
    }
}
