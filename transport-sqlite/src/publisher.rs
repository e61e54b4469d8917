use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{
    Confirm, Envelope, Error, ErrorKind, Publisher, PublisherOptions, Result,
    connection::send_batch, recording::Recording,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::coop,
    time::timeout,
};

use crate::{
    mailbox::Publish,
    recording::{Record, Refusal},
    transport::{Client, closed},
};

#[derive(Debug)]
pub(crate) struct SqlitePublisher {
    client: Arc<Client>,
    options: PublisherOptions,
    window: Arc<Semaphore>,
    recording: Option<(Arc<dyn Recording>, Refusal)>,
}

impl SqlitePublisher {
    pub(crate) fn new(
        client: Arc<Client>,
        options: PublisherOptions,
        recording: Option<Arc<dyn Recording>>,
    ) -> Result<Self> {
        let max = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
        if !(1..=max).contains(&options.window) {
            let why = format!("the window must be from 1 to {max} messages");
            return Err(Error::new(ErrorKind::Invalid, "publisher", why));
        }
        let recording = recording.map(|it| (it, Refusal::default()));
        Ok(Self { client, window: Arc::new(Semaphore::new(options.window)), options, recording })
    }

    async fn send_checked(&self, envelope: Envelope) -> Result<Confirm> {
        // A publisher that never has to wait must not starve other tasks.
        coop::consume_budget().await;
        let (mailbox, env) = (self.client.mailbox(), &self.client.options.env);
        let is_blocked = mailbox.status.borrow().blocker.is_some();
        let place = match Arc::clone(&self.window).try_acquire_owned().ok().filter(|_| !is_blocked)
        {
            Some(place) => place,
            // Keeps the future small for the common case.
            None => Box::pin(self.wait_for_room()).await?,
        };
        let record = match &self.recording {
            Some((recording, refusal)) => Some(Box::new(Record {
                item: recording.record(&envelope)?,
                refusal: refusal.clone(),
            })),
            None => None,
        };
        let (sender, confirm) = Confirm::pending();
        let is_posted = mailbox.post(|work| {
            work.publishes.push_back(Publish {
                envelope,
                record,
                confirm: sender.counted_in(&self.client.unconfirmed),
                needs_disk: self.options.confirms,
                deadline: env.deadline(self.options.timeout).into_std(),
                _place: place,
            });
        });
        if is_posted { Ok(confirm) } else { Err(closed("publish")) }
    }

    async fn wait_for_room(&self) -> Result<OwnedSemaphorePermit> {
        let room = async {
            let place = Arc::clone(&self.window).acquire_owned().await.ok();
            let mut status = self.client.mailbox().status.subscribe();
            let _is_free =
                status.wait_for(|it| it.blocker.is_none() || it.has_stopped).await.is_ok();
            place
        };
        timeout(self.options.timeout, room)
            .await
            .ok()
            .flatten()
            .ok_or_else(|| self.client.unavailable("publish"))
    }
}

#[async_trait]
impl Publisher for SqlitePublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        envelope.check("publish", &self.client.capabilities)?;
        self.send_checked(envelope).await
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        envelopes.iter().try_for_each(|it| it.check("publish", &self.client.capabilities))?;
        send_batch(envelopes, |envelope| self.send_checked(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        let all =
            timeout(self.options.timeout, self.window.acquire_many(self.options.window as u32))
                .await;
        all.map(drop).map_err(|_| {
            Error::new(ErrorKind::TimedOut, "flush", "not all messages were stored in time")
        })
    }
}
