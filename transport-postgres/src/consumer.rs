//! A consumer of the application, which outlives its subscriptions.

use std::sync::{Arc, Mutex};

use futures_util::{Stream, StreamExt, stream};
use postrider_core::{ConsumerHealth, ConsumerOptions, Delivery, Error, Result, sync::lock};
use tokio::{sync::Notify, task::coop};

use crate::subscription::Subscription;

#[derive(Debug)]
enum Phase {
    Subscribed(Arc<Subscription>),
    /// The stream ends, after this error if there is one.
    Ended(Option<Error>),
}

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) queue: Arc<str>,
    pub(crate) options: ConsumerOptions,
    phase: Mutex<Phase>,
    changed: Notify,
}

impl Consumer {
    pub(crate) fn new(subscription: Arc<Subscription>, options: ConsumerOptions) -> Arc<Self> {
        let queue = subscription.queue.clone();
        let phase = Mutex::new(Phase::Subscribed(subscription));
        Arc::new(Self { queue, options, phase, changed: Notify::new() })
    }

    /// Returns `None` after the end.
    pub(crate) fn subscription(&self) -> Option<Arc<Subscription>> {
        match &*lock(&self.phase) {
            Phase::Subscribed(subscription) => Some(subscription.clone()),
            Phase::Ended(_) => None,
        }
    }

    pub(crate) fn continue_with(&self, next: Arc<Subscription>) {
        match &mut *lock(&self.phase) {
            Phase::Subscribed(subscription) => *subscription = next,
            Phase::Ended(_) => next.cancel(),
        }
        self.changed.notify_waiters();
    }

    /// Returns `false` if it has ended before.
    pub(crate) fn end(&self, error: Option<Error>) -> bool {
        let mut phase = lock(&self.phase);
        let Phase::Subscribed(subscription) = &*phase else { return false };
        subscription.cancel();
        *phase = Phase::Ended(error);
        self.changed.notify_waiters();
        true
    }

    pub(crate) fn health(&self) -> Option<ConsumerHealth> {
        let (buffered, unsettled) = self.subscription()?.counts();
        Some(ConsumerHealth::new(self.queue.to_string(), buffered as u64, unsettled as u64))
    }

    async fn next(&self) -> Option<Result<Delivery>> {
        // A queue that is never empty must not starve other tasks.
        coop::consume_budget().await;
        loop {
            let changed = self.changed.notified();
            let subscription = match &mut *lock(&self.phase) {
                Phase::Subscribed(subscription) => subscription.clone(),
                Phase::Ended(error) => return error.take().map(Err),
            };
            if let Some(delivery) = subscription.next().await {
                return Some(Ok(delivery));
            }
            changed.await;
        }
    }
}

/// Ends a consumer when it is dropped.
#[derive(Debug)]
pub(crate) struct Reader(pub(crate) Arc<Consumer>);

impl Reader {
    /// The stream also keeps `owner`.
    pub(crate) fn into_stream<T: Send>(
        self,
        owner: T,
    ) -> impl Stream<Item = Result<Delivery>> + Send {
        let next = |(reader, owner): (Self, T)| async move {
            let delivery = reader.0.next().await?;
            Some((delivery, (reader, owner)))
        };
        stream::unfold((self, owner), next).fuse()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.end(None);
    }
}
