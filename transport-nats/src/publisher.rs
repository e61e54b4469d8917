use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use postrider_core::{
    Capabilities, Confirm, Envelope, Error, ErrorKind, Publisher, PublisherOptions, Result,
    connection::send_batch,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::coop,
    time::{Instant, timeout, timeout_at},
};

use crate::{outbox::Letter, router::Sequence, supervisor::Handle, wire::Parcel};

/// The unit in which large bodies are counted.
const PAGE_BYTES: usize = 4 << 10;

/// 16 MiB for all publishers of a transport, because the renewal of its lease waits behind them.
pub(crate) const MAX_UNCONFIRMED_PAGES: usize = 4 << 10;

#[derive(Debug)]
pub(crate) struct NatsPublisher {
    handle: Arc<Handle>,
    capabilities: Capabilities,
    timeout: Duration,
    window: (Arc<Semaphore>, u32),
    pages: Arc<Semaphore>,
    sequence: Sequence,
}

async fn acquire(
    limit: &Arc<Semaphore>,
    permits: usize,
    deadline: Instant,
) -> Result<Option<OwnedSemaphorePermit>> {
    if permits == 0 {
        return Ok(None);
    }
    if let Ok(permit) = limit.clone().try_acquire_many_owned(permits as u32) {
        return Ok(Some(permit));
    }
    // Boxed, so that the future is small in the common case.
    let permit =
        Box::pin(timeout_at(deadline, limit.clone().acquire_many_owned(permits as u32))).await;
    let why = "NATS confirms no messages, and the publisher's window is full";
    permit.map(Result::ok).map_err(|_| Error::new(ErrorKind::Unavailable, "publish", why))
}

impl NatsPublisher {
    pub(crate) fn new(
        handle: Arc<Handle>,
        capabilities: Capabilities,
        pages: Arc<Semaphore>,
        options: &PublisherOptions,
    ) -> Result<Self> {
        let size = u32::try_from(options.window)
            .ok()
            .filter(|_| (1..=Semaphore::MAX_PERMITS).contains(&options.window));
        let size = size.ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "publisher", "the window is 0 or too large")
        })?;
        let window = (Arc::new(Semaphore::new(options.window)), size);
        Ok(Self {
            handle,
            capabilities,
            timeout: options.timeout,
            window,
            pages,
            sequence: Sequence::default(),
        })
    }

    async fn send_checked(&self, envelope: Envelope) -> Result<Confirm> {
        // A publisher that never has to wait must not starve other tasks.
        coop::consume_budget().await;
        let client = &self.handle.0;
        let deadline = client.options.env.deadline(self.timeout);
        let pages = (envelope.message.body.len() / PAGE_BYTES).min(MAX_UNCONFIRMED_PAGES);
        let permits = [
            acquire(&self.window.0, 1, deadline).await?,
            acquire(&self.pages, pages, deadline).await?,
        ];
        let session = match client.current_session() {
            Some(session) => session,
            None => Box::pin(client.session("publish", deadline)).await?,
        };
        let (mut letter, confirm) = Letter::new(Parcel::new(envelope), deadline);
        letter.permits = permits;
        letter.count_in(&client.unconfirmed);
        session.router.post(letter, Some(&self.sequence));
        Ok(confirm)
    }
}

#[async_trait]
impl Publisher for NatsPublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        envelope.check("publish", &self.capabilities)?;
        self.send_checked(envelope).await
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        envelopes.iter().try_for_each(|it| it.check("publish", &self.capabilities))?;
        send_batch(envelopes, |envelope| self.send_checked(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        let all = timeout(self.timeout, self.window.0.acquire_many(self.window.1)).await;
        all.map(drop).map_err(|_| {
            Error::new(ErrorKind::TimedOut, "flush", "NATS has not confirmed all messages in time")
        })
    }
}
