use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use async_trait::async_trait;
use postrider_core::{
    Address, Confirm, Envelope, Error, ErrorKind, Publisher, PublisherOptions, Result, Verdict,
    connection::send_batch,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::coop,
    time::timeout,
};

use crate::{connection::Connection, queue::Queue, registry::Route};

const MAX_CACHED_ROUTES: usize = 1_024;

#[derive(Debug, Default)]
struct Cache {
    /// Valid for one version of the registry.
    routes: HashMap<Address, Arc<[Arc<Queue>]>>,
    version: u64,
    /// Acknowledged messages, to reuse their memory.
    spare: Vec<Arc<Envelope>>,
}

#[derive(Debug)]
pub(crate) struct InMemoryPublisher {
    connection: Arc<Connection>,
    options: PublisherOptions,
    cache: Mutex<Cache>,
    /// Limits unconfirmed messages while confirms are held.
    window: Arc<Semaphore>,
}

impl InMemoryPublisher {
    pub(crate) fn new(connection: Arc<Connection>, options: PublisherOptions) -> Result<Self> {
        let max = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
        if options.window == 0 || options.window > max {
            return Err(Error::new(
                ErrorKind::Invalid,
                "publisher",
                format!("the window must be from 1 to {max} messages"),
            ));
        }
        let window = Arc::new(Semaphore::new(options.window));
        Ok(Self { connection, options, cache: Mutex::default(), window })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the route, and an old envelope to reuse.
    fn route(&self, envelope: &Envelope) -> (Route, Option<Arc<Envelope>>) {
        let shared = self.connection.broker().shared();
        let version = shared.version();
        let mut cache = self.cache();
        let spare = cache.spare.pop();
        if cache.version != version || cache.routes.len() >= MAX_CACHED_ROUTES {
            cache.routes.clear();
            cache.version = version;
        }
        if let Some(queues) = cache.routes.get(&envelope.address) {
            return (Route::Queues(queues.clone()), spare);
        }
        let registry = shared.registry();
        let route = registry.route(&envelope.address, &envelope.message.headers);
        if let Route::Queues(queues) = &route
            && !registry.routes_by_headers(&envelope.address)
        {
            cache.routes.insert(envelope.address.clone(), queues.clone());
        }
        (route, spare)
    }

    fn is_ready(&self) -> bool {
        self.connection.accepts_publishes()
            && !self.connection.broker().shared().flow().is_holding()
    }

    /// Returns a permit of the window if confirms are held.
    async fn wait_until_ready(&self) -> Result<Option<OwnedSemaphorePermit>> {
        self.connection.ready_to_publish(self.options.timeout).await?;
        if !self.connection.broker().shared().flow().is_holding() {
            return Ok(None);
        }
        match timeout(self.options.timeout, self.window.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(Error::new(
                ErrorKind::Unavailable,
                "publish",
                "the broker confirms no messages and the publisher's window is full",
            )),
        }
    }

    async fn send_checked(&self, envelope: Envelope) -> Result<Confirm> {
        // A publisher that never has to wait must not starve other tasks.
        coop::consume_budget().await;
        if self.is_ready() {
            return Ok(self.store(envelope, None));
        }
        // Keeps the future small for the common case.
        let permit = Box::pin(self.wait_until_ready()).await?;
        Ok(self.store(envelope, permit))
    }

    fn store(&self, mut envelope: Envelope, permit: Option<OwnedSemaphorePermit>) -> Confirm {
        if let Some(strictness) = self.connection.strictness()
            && let Some(verdict) = strictness.refusal(&envelope.message.headers)
        {
            return Confirm::ready(verdict);
        }
        let shared = self.connection.broker().shared();
        let (route, spare) = self.route(&envelope);
        let verdict = match route {
            Route::Queues(queues) => {
                // Not delayed again if a consumer republishes the message.
                let delay = std::mem::take(&mut envelope.delay);
                let mut reclaimed = Vec::new();
                let reclaim = spare.is_none().then_some(&mut reclaimed);
                let verdict = shared.publish(&reuse(envelope, spare), delay, &queues, reclaim);
                if !reclaimed.is_empty() {
                    self.cache().spare = reclaimed;
                }
                verdict
            }
            Route::NoExchange => {
                let exchange = envelope.address.exchange_name();
                Verdict::Rejected(format!("there is no exchange '{exchange}'").into())
            }
            Route::Internal => Verdict::Rejected("clients cannot publish to this exchange".into()),
        };
        match permit {
            Some(permit) => self.confirm_later(verdict, permit),
            None => Confirm::ready(verdict),
        }
    }

    fn confirm_later(&self, verdict: Verdict, permit: OwnedSemaphorePermit) -> Confirm {
        let held = self.connection.broker().shared().flow().hold(self.connection.id(), verdict);
        let (sender, confirm) = Confirm::pending();
        let sender = sender.counted_in(&self.connection.unconfirmed);
        let limit = self.options.timeout;
        tokio::spawn(async move {
            let verdict = match timeout(limit, held).await {
                Ok(Ok(verdict)) => verdict,
                Ok(Err(_)) => Verdict::Unknown("the broker was dropped".into()),
                Err(_) => Verdict::Unknown("the broker did not confirm in time".into()),
            };
            sender.resolve(verdict);
            drop(permit);
        });
        confirm
    }
}

/// Reuses the memory of an old envelope if it is no longer shared.
fn reuse(envelope: Envelope, spare: Option<Arc<Envelope>>) -> Arc<Envelope> {
    if let Some(mut spare) = spare
        && let Some(unshared) = Arc::get_mut(&mut spare)
    {
        *unshared = envelope;
        return spare;
    }
    Arc::new(envelope)
}

#[async_trait]
impl Publisher for InMemoryPublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        self.connection.check_envelope(&envelope)?;
        self.send_checked(envelope).await
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        for envelope in &envelopes {
            self.connection.check_envelope(envelope)?;
        }
        send_batch(envelopes, |envelope| self.send_checked(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        let all = u32::try_from(self.options.window).unwrap_or(u32::MAX);
        match timeout(self.options.timeout, self.window.acquire_many(all)).await {
            Ok(_permits) => Ok(()),
            Err(_elapsed) => Err(Error::new(
                ErrorKind::TimedOut,
                "flush",
                "the broker did not confirm all messages in time",
            )),
        }
    }
}
