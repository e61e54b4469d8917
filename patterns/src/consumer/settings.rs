use std::{sync::Arc, time::Duration};

use postrider_core::{
    Capabilities, ConsumerOptions, Error, ErrorKind, QueueKind, Result, Topology,
};
use tokio::sync::Semaphore;

use super::{
    RetryPolicy,
    copies::Capacity,
    disposition::{Requeue, drops_head},
};
use crate::{io::Declared, message::Route, store::Store};

/// Enough for a full claim while the handlers work on the last one.
const MAX_GROWN_PREFETCH: u16 = 3_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) concurrency: usize,
    /// Batch handlers raise only the default.
    pub(crate) is_concurrency_set: bool,
    pub(crate) has_batches: bool,
    pub(crate) prefetch: Option<u16>,
    pub(crate) handler_timeout: Option<Duration>,
    pub(crate) consumer_timeout: Option<Duration>,
    /// Whether the prefetch may grow with fast handlers, and is lowered if waiting messages exceed the consumer timeout.
    pub(crate) adapts_prefetch: bool,
    /// The maximum number of failures of a message that has not crashed its worker.
    pub(crate) max_failures: Option<u32>,
    pub(crate) requeue: Requeue,
    /// How long a message of an unknown type waits for another instance.
    pub(crate) handler_wait: Duration,
    /// Whether that time also applies while another instance has the handler.
    pub(crate) is_handler_wait_set: bool,
    /// Set for a queue that drops its oldest message when it is full.
    pub(crate) queue_capacity: Option<Capacity>,
    /// True unless the queue is known to have none.
    pub(crate) has_delivery_limit: bool,
    /// Whether the broker moves a rejected message to the dead-letter queue.
    pub(crate) has_dead_letter_route: bool,
    /// The delivery limit of a queue that drops its dead letters.
    pub(crate) dropping_limit: Option<u32>,
    /// Whether an adopted queue delivers to only one of its consumers.
    pub(crate) has_standby: bool,
    /// Whether the broker deletes an adopted queue that has no consumer.
    pub(crate) is_temporary: bool,
    /// Whether tasks expire by their dates. A dead letter then needs one that its redrive renews.
    pub(crate) dates_dead_letters: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            concurrency: 16,
            is_concurrency_set: false,
            has_batches: false,
            prefetch: None,
            handler_timeout: None,
            consumer_timeout: None,
            adapts_prefetch: false,
            max_failures: None,
            requeue: Requeue::Counted,
            handler_wait: Duration::from_secs(10 * 60),
            is_handler_wait_set: false,
            queue_capacity: None,
            has_delivery_limit: true,
            has_dead_letter_route: false,
            dropping_limit: None,
            has_standby: false,
            is_temporary: false,
            dates_dead_letters: false,
        }
    }
}

impl Settings {
    /// Makes up for what an adopted or provisioned queue does not do itself.
    pub(crate) fn on_queue(
        mut self,
        (declared, queue): (&Declared, &str),
        retry: &RetryPolicy,
        capabilities: &Capabilities,
    ) -> Self {
        self.has_dead_letter_route = declared.has_dead_letter_route(queue);
        let Some(existing) = declared.foreign_queue(queue) else { return self };
        self.requeue = Requeue::on(existing.found(), retry.max_retries(), capabilities);
        if let Some(found) = existing.found() {
            let capacity = Capacity { messages: found.max_length, bytes: found.max_length_bytes };
            self.queue_capacity = drops_head(found).then_some(capacity);
            self.has_delivery_limit = found.kind == QueueKind::Quorum;
            self.has_standby = found.single_active_consumer;
            self.is_temporary = found.auto_delete || found.expires.is_some();
            let limit = found.delivery_limit.filter(|limit| *limit > 0);
            self.dropping_limit = limit.filter(|_| found.dead_letter.is_none());
        }
        self
    }

    /// By default, each handler has one message to work on and two on their way.
    pub(crate) fn prefetch(self) -> u16 {
        const MAX_DEFAULT: u16 = 1_000;
        self.prefetch.unwrap_or_else(|| {
            let wanted = u16::try_from(self.concurrency.saturating_mul(3)).unwrap_or(MAX_DEFAULT);
            let min = u16::try_from(self.concurrency).unwrap_or(u16::MAX);
            wanted.min(MAX_DEFAULT).max(min)
        })
    }

    pub(crate) fn capacity(self) -> u64 {
        self.concurrency.min(self.prefetch().into()) as u64
    }

    pub(crate) fn options(self) -> ConsumerOptions {
        let mut options = ConsumerOptions::default().with_prefetch(self.prefetch());
        options.timeout = self.consumer_timeout;
        // A single handler sees the order, which a returned surplus can change.
        options.max_prefetch =
            (self.adapts_prefetch && self.concurrency > 1).then_some(MAX_GROWN_PREFETCH);
        options
    }

    pub(crate) fn check(self) -> Result<()> {
        let why = if self.concurrency == 0 {
            "the concurrency is 0; set at least 1"
        } else if self.concurrency > Semaphore::MAX_PERMITS {
            "concurrency exceeds the maximum of 2^61; choose a smaller value"
        } else if self.handler_timeout.is_some_and(|timeout| timeout.is_zero()) {
            "the handler timeout is zero; set a longer one, or none"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "start", why))
    }
}

/// What a part of a service declares and consumes.
#[derive(Debug)]
pub(crate) struct ConsumerPlan {
    pub(crate) topology: Topology,
    pub(crate) queues: Vec<String>,
    pub(crate) settings: Settings,
    pub(crate) prefetch: u16,
    pub(crate) retry: Option<RetryPolicy>,
    /// How long messages are held in addition to their handlers, for example between retries.
    pub(crate) held: Duration,
    pub(crate) handles: Vec<Route>,
    /// The stores without which the part cannot work.
    pub(crate) stores: Vec<Arc<dyn Store>>,
}

impl ConsumerPlan {
    /// Stands for generated IDs in queue names.
    pub(crate) const ID: &str = "{id}";

    pub(crate) fn new(topology: Topology, queues: Vec<String>, settings: Settings) -> Self {
        let prefetch = settings.prefetch();
        let (handles, stores) = (Vec::new(), Vec::new());
        Self {
            topology,
            queues,
            settings,
            prefetch,
            retry: None,
            held: Duration::ZERO,
            handles,
            stores,
        }
    }

    /// The plan of a part that declares and consumes nothing.
    pub(crate) fn empty() -> Self {
        Self::new(Topology::new(), Vec::new(), Settings::default())
    }

    pub(crate) fn with_retry(mut self, policy: &RetryPolicy) -> Self {
        self.retry = Some(policy.clone());
        self
    }

    pub(crate) fn handling(mut self, routes: impl IntoIterator<Item = Route>) -> Self {
        self.handles.extend(routes);
        self.handles.sort_unstable();
        self.handles.dedup();
        self
    }

    pub(crate) fn using(mut self, stores: impl IntoIterator<Item = Arc<dyn Store>>) -> Self {
        self.stores.extend(stores);
        self
    }

    pub(crate) fn held(mut self, time: Duration) -> Self {
        self.held = time;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_prefetch_depends_on_concurrency() {
        let prefetch = |concurrency, prefetch| {
            Settings { concurrency, prefetch, ..Settings::default() }.prefetch()
        };
        assert_eq!(prefetch(1, None), 3);
        assert_eq!(prefetch(16, None), 48);
        assert_eq!(prefetch(600, None), 1_000);
        assert_eq!(prefetch(5_000, None), 5_000);
        assert_eq!(prefetch(1_000_000, None), u16::MAX);
        assert_eq!(prefetch(16, Some(1)), 1);
    }
}
