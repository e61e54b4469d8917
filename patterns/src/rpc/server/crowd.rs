//! Lets the commands for other entities pass those that wait for a busy one.
//!
//! Waiting commands use up the prefetch. A large one would always take work from other instances, so a second consumer has it,
//! and is open only while many commands wait.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::stream;
use postrider_core::{Consumer, ConsumerOptions, Delivery, Escaped, Transport};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use crate::consumer::Settings;

/// As many as a queue holds by default.
const PREFETCH: u16 = 10_000;

/// How often an open consumer checks whether it is still needed. Also the pause after its failure.
const INTERVAL: Duration = Duration::from_secs(1);

/// The commands from one queue that run, or wait for their entity.
#[derive(Debug)]
pub(super) struct Crowd {
    size: AtomicUsize,
    /// It is above the concurrency, so only waiting commands can reach it.
    large: usize,
    has_grown: Notify,
}

/// Counts a command until it is dropped.
pub(super) struct Member<'a>(&'a Crowd);

impl Drop for Member<'_> {
    fn drop(&mut self) {
        self.0.size.fetch_sub(1, Relaxed);
    }
}

impl Crowd {
    pub(super) fn new(settings: Settings) -> Self {
        let large = settings.concurrency.midpoint(settings.prefetch().into());
        Self { size: AtomicUsize::new(0), large, has_grown: Notify::new() }
    }

    pub(super) fn join(&self) -> Member<'_> {
        if self.size.fetch_add(1, Relaxed) + 1 == self.large {
            self.has_grown.notify_one();
        }
        Member(self)
    }

    fn is_large(&self) -> bool {
        self.size.load(Relaxed) >= self.large
    }

    /// Returns the further commands from `queue`. It neither fails nor ends, because the first consumer reports a lost queue.
    pub(super) fn consumer(
        self: &Arc<Self>,
        transport: &Arc<dyn Transport>,
        queue: &str,
    ) -> Consumer {
        let (crowd, transport) = (Arc::clone(self), Arc::clone(transport));
        let extra = Extra { crowd, transport, queue: queue.to_owned(), open: None };
        Consumer::new(stream::unfold(extra, |mut extra| async move {
            Some((Ok(extra.next().await), extra))
        }))
    }
}

struct Extra {
    crowd: Arc<Crowd>,
    transport: Arc<dyn Transport>,
    queue: String,
    /// With the time of its next check.
    open: Option<(Consumer, Instant)>,
}

impl Extra {
    async fn next(&mut self) -> Delivery {
        loop {
            let Some((consumer, check_at)) = &mut self.open else {
                self.open().await;
                continue;
            };
            if self.transport.env().now() >= *check_at {
                *check_at = self.transport.env().deadline(INTERVAL);
                self.open.take_if(|_| !self.crowd.is_large());
                continue;
            }
            match timeout_at(*check_at, consumer.recv()).await {
                Ok(Some(Ok(delivery))) => return delivery,
                Ok(_failed) => {
                    self.open = None;
                    sleep(INTERVAL).await;
                }
                Err(_elapsed) => {}
            }
        }
    }

    async fn open(&mut self) {
        while !self.crowd.is_large() {
            self.crowd.has_grown.notified().await;
        }
        let options = ConsumerOptions::default().with_prefetch(PREFETCH);
        match self.transport.consumer(&self.queue, options).await {
            Ok(consumer) => self.open = Some((consumer, self.transport.env().deadline(INTERVAL))),
            Err(error) => {
                tracing::debug!(queue = self.queue, error = %Escaped(&error), "no second consumer");
                sleep(INTERVAL).await;
            }
        }
    }
}
