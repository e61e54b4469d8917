use std::{future::pending, mem, time::Duration};

use postrider_core::{Error, ErrorKind, Escaped, Result};
use tokio::{
    sync::watch,
    task::{JoinError, JoinSet},
    time::{Instant, sleep_until},
};

use super::{
    UnpublishedMessage,
    batch::{Failure, Report, publish_in_order, retry_limit},
    buffer::Buffer,
    relay::RelayTask,
};
use crate::{
    consumer::Count,
    io::Backoff,
    store::{Changes, OutboxMessage},
};

/// The number of messages that are read at once, depending on their size.
const MIN_PAGE: usize = 10;
const MAX_PAGE: usize = 200;
const MAX_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// The pause between scans of the whole outbox while some messages cannot be published. Other scans find messages that other
/// processes have committed, or that have a lower ID than others that were committed earlier.
const SCAN_PAUSE: Duration = Duration::from_millis(500);

/// The argument of [`Store::poll_interval`](crate::store::Store::poll_interval) for messages.
const OUTBOX: &str = "outbox";

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Publishes messages as long as the relay has the lease.
pub(super) struct Session<'a> {
    relay: &'a RelayTask,
    work: watch::Receiver<()>,
    buffer: Buffer,
    publishing: JoinSet<Report>,
    /// The IDs of published messages, which must be deleted.
    published: Vec<u64>,
    /// The ID of the last message that was read.
    after: u64,
    has_more: bool,
    /// The number of messages to read next.
    page: usize,
    scan_start: Instant,
    /// `None` during a scan.
    next_scan: Option<Instant>,
    store_backoff: Backoff,
}

impl<'a> Session<'a> {
    pub(super) fn new(relay: &'a RelayTask) -> Self {
        Self {
            relay,
            work: relay.store.subscribe(),
            buffer: Buffer::default(),
            publishing: JoinSet::new(),
            published: Vec::new(),
            after: 0,
            has_more: true,
            page: MIN_PAGE,
            scan_start: relay.env.now(),
            next_scan: None,
            store_backoff: STORE_BACKOFF,
        }
    }

    /// Returns after a stop, when no message is being published. Fails if the transport was closed.
    pub(super) async fn run(mut self) -> Result<()> {
        let stop = &self.relay.control.stop;
        loop {
            while let Some(report) = self.publishing.try_join_next() {
                self.finish(report).await?;
            }
            let is_stopping = stop.is_cancelled();
            if !self.published.is_empty() {
                self.delete_published().await;
            } else if is_stopping && self.publishing.is_empty() {
                return Ok(());
            } else if !is_stopping && self.has_more && self.buffer.has_room() {
                self.read().await;
            } else {
                tokio::select! {
                    Some(report) = self.publishing.join_next() => self.finish(report).await?,
                    () = stop.cancelled(), if !is_stopping => {}
                    Ok(()) = self.work.changed(), if !is_stopping => self.has_more = true,
                    () = wait_until(self.next_scan), if !is_stopping => self.start_scan(),
                }
            }
        }
    }

    fn start_scan(&mut self) {
        self.buffer.start_scan();
        (self.after, self.has_more, self.next_scan) = (0, true, None);
        self.scan_start = self.relay.env.now();
    }

    async fn read(&mut self) {
        let page = self.relay.store.messages(self.after, self.page).await;
        let Some(page) = self.check(page).await else { return };
        let now = self.relay.env.now();
        self.has_more = page.len() == self.page && !self.buffer.skips_too_many();
        let bytes: usize = page.iter().map(|message| message.data.len()).sum();
        let next_page = if bytes < MAX_PAGE_BYTES { 2 * self.page } else { self.page / 2 };
        self.page = next_page.clamp(1, MAX_PAGE);
        self.after = page.last().map_or(self.after, |message| message.id);
        for (key, messages) in self.buffer.add(page, now) {
            self.publish(key, messages);
        }
        if !self.has_more && self.next_scan.is_none() {
            self.schedule_scan();
        }
    }

    fn schedule_scan(&mut self) {
        let Self { relay: RelayTask { env, store, .. }, .. } = self;
        let pause = if self.buffer.needs_scan() { SCAN_PAUSE } else { store.poll_interval(OUTBOX) };
        // Scans of a large outbox take no more than half of the time.
        self.next_scan = Some(env.deadline(pause.max(env.now() - self.scan_start)));
    }

    fn publish(&mut self, key: String, messages: Vec<OutboxMessage>) {
        self.publishing.spawn(publish_in_order(self.relay.publisher.clone(), key, messages));
    }

    async fn finish(&mut self, report: Result<Report, JoinError>) -> Result<()> {
        let Report { key, published, failure } = report.map_err(|error| {
            Error::new(ErrorKind::Internal, "publish", "the publisher panicked").with_source(error)
        })?;
        published.iter().for_each(|_| self.count(Count::Acked));
        self.published.extend(published);
        if let Some(failure) = failure {
            return self.fail(&key, failure).await;
        }
        if !self.relay.control.stop.is_cancelled()
            && let Some(messages) = self.buffer.next(&key)
        {
            self.publish(key, messages);
        }
        Ok(())
    }

    async fn fail(&mut self, key: &str, Failure { error, unpublished }: Failure) -> Result<()> {
        if error.kind() == ErrorKind::Closed {
            return Err(error);
        }
        let now = self.relay.env.now();
        let limit = retry_limit(error.kind());
        let (is_first, limited_for) = self.buffer.fail(key, &unpublished, limit.is_some(), now);
        self.next_scan = self.next_scan.map(|scan| scan.min(now + SCAN_PAUSE));
        if limit.is_some_and(|limit| limited_for >= limit) {
            self.set_aside(key, unpublished[0], &error).await;
            return Ok(());
        }
        self.count(Count::Retried);
        // While the broker is unavailable, many keys fail.
        if is_first && self.buffer.failing_keys() == 1 {
            tracing::warn!(error = %Escaped(&error), key, "message of the outbox not published; retrying");
        } else {
            tracing::debug!(error = %Escaped(&error), key, "message of the outbox not published; retrying");
        }
        Ok(())
    }

    /// Moves a message from the outbox to an item. After an error of the store, the message is published again.
    async fn set_aside(&mut self, key: &str, id: u64, error: &Error) {
        let store = &self.relay.store;
        let moved = async {
            let messages = store.messages(id - 1, 1).await?;
            for message in messages.into_iter().filter(|message| message.id == id) {
                let mut changes = UnpublishedMessage::new(message, error).stored()?;
                changes.published.push(id);
                store.commit(changes).await?;
            }
            Ok(())
        };
        let moved = moved.await;
        if self.check(moved).await.is_some() {
            tracing::error!(
                error = %Escaped(&error), key, id,
                "cannot publish a message of the outbox; see `postrider messages list`"
            );
            self.count(Count::DeadLettered);
            self.buffer.end_pause(key);
        }
    }

    async fn delete_published(&mut self) {
        let mut changes = Changes::new();
        changes.published.clone_from(&self.published);
        let deleted = self.relay.store.commit(changes).await;
        if self.check(deleted).await.is_some() {
            self.buffer.forget(&mem::take(&mut self.published));
        }
    }

    /// Waits after an error of the store.
    async fn check<T>(&mut self, result: Result<T>) -> Option<T> {
        match result {
            Ok(value) => {
                self.store_backoff = STORE_BACKOFF;
                Some(value)
            }
            Err(error) => {
                tracing::warn!(error = %Escaped(&error), "outbox not available; retrying");
                self.store_backoff.wait().await;
                None
            }
        }
    }

    fn count(&self, outcome: Count) {
        self.relay.counters.add(Count::Received);
        self.relay.counters.add(outcome);
    }
}

async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
