use std::{future::pending, mem, sync::Arc, time::Duration};

use postrider_core::{Env, Error, ErrorKind, Escaped, Result};
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    UnpublishedMessage,
    batch::{Failure, Outlet, Report, publish_in_order, retry_limit},
    buffer::{Batch, Buffer, KeyRead},
};
use crate::{
    background::{Backoff, SEARCH_PAUSE_FACTOR},
    consumer::{Count, Counters},
    store::{
        Changes, GuardedStore, OutboxQuery, PAGE_BYTES, QueuedMessage, Reporter, Store, Tenant,
        Topics, WakeUps, kinds::OUTBOX,
    },
};

/// The number of messages that are read at once, depending on their size.
const MIN_PAGE: usize = 10;
const MAX_PAGE: usize = 200;

/// The time from a notification to the next rescan, also if the store needs no polling. Reassigned messages have old IDs.
const MAX_RESCAN_DELAY: Duration = Duration::from_secs(5);

/// The pause after a scan that has found a few messages, relative to its time, and at most. Without it, each message of a
/// steady flow would cost a read and two commits, which delay those of its sender.
const GATHER_FACTOR: u32 = 30;
const MAX_GATHER_TIME: Duration = Duration::from_millis(10);

/// After this time without an answer of the store, it may have failed over without causing an error.
const MAX_SILENCE: Duration = Duration::from_secs(1);

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The two ends of a relay.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) store: Arc<dyn Store>,
    pub(super) outlet: Arc<Outlet>,
    pub(super) env: Env,
    pub(super) counters: Arc<Counters>,
}

/// When a session ends.
#[derive(Debug, Clone, Copy)]
pub(super) enum Until<'a> {
    Stop(&'a CancellationToken),
    /// When nothing more can be published without waiting.
    Idle,
}

/// Publishes the messages of some tenants, as long as the relay has their leases.
pub(super) struct Session<'a> {
    link: &'a Link,
    tenants: Vec<Tenant>,
    work: WakeUps,
    buffer: Buffer,
    publishing: JoinSet<Report>,
    /// The IDs of published messages, which must be deleted.
    published: Vec<u64>,
    /// IDs up to this one were read before an error or a silence of the store. After a failover, they may belong to other messages.
    doubtful: u64,
    last_answer: Instant,
    /// The highest ID that the scan has passed.
    last_id: u64,
    has_more: bool,
    next_scan: Option<Instant>,
    rescan: Rescan,
    /// The number of messages to read next.
    page: usize,
    next_poll: Instant,
    /// Counts reads, so that their kinds take turns.
    turn: usize,
    store_backoff: Backoff,
    /// For reads and for commits, because the success of one must not hide the failure of the other.
    reads: Reporter,
    commits: Reporter,
}

/// Looks again at the IDs that the scan has passed, for messages whose transactions took longer.
struct Rescan {
    /// `None` between rescans.
    after: Option<u64>,
    took: Duration,
    not_before: Instant,
}

enum Read {
    Scan,
    Rescan(u64),
    Key(KeyRead),
}

impl<'a> Session<'a> {
    pub(super) fn new(link: &'a Link, tenants: Vec<Tenant>) -> Self {
        let now = link.env.now();
        let subject = tenants.first().map_or("", Tenant::as_str);
        let [reads, commits] =
            ["outbox not read", "published messages not deleted from the outbox"]
                .map(|failure| Reporter::new(&link.store, failure).about(subject));
        Self {
            reads,
            commits,
            link,
            tenants,
            work: link.store.subscribe(Topics::work(OUTBOX)),
            buffer: Buffer::default(),
            publishing: JoinSet::new(),
            published: Vec::new(),
            doubtful: 0,
            last_answer: now,
            last_id: 0,
            has_more: true,
            next_scan: None,
            rescan: Rescan { after: None, took: Duration::ZERO, not_before: now },
            page: MIN_PAGE,
            next_poll: now,
            turn: 0,
            store_backoff: STORE_BACKOFF,
        }
    }

    /// Returns when no message is being published any more. Fails if the transport was closed.
    pub(super) async fn run(mut self, until: Until<'_>) -> Result<()> {
        let never = CancellationToken::new();
        let stop = if let Until::Stop(stop) = until { stop } else { &never };
        loop {
            while let Some(report) = self.publishing.try_join_next() {
                self.finish(report, stop).await?;
            }
            if !self.published.is_empty() {
                self.delete_published().await;
            }
            let is_stopping = stop.is_cancelled();
            self.next_scan.take_if(|at| matches!(until, Until::Idle) || *at <= self.link.env.now());
            if !is_stopping && let Some(read) = self.next_read() {
                self.read(read).await;
            } else if self.published.is_empty() {
                if self.publishing.is_empty() && (is_stopping || matches!(until, Until::Idle)) {
                    return Ok(());
                }
                let next_read = self
                    .buffer
                    .next_read_at()
                    .into_iter()
                    .chain(self.next_scan)
                    .fold(self.next_poll, Instant::min);
                let wake = (self.buffer.has_room() && !is_stopping).then_some(next_read);
                let is_idle = self.publishing.is_empty() && self.buffer.next_read_at().is_none();
                let may_have_work = async {
                    wait_until(wake).await;
                    if is_idle && next_read == self.next_poll {
                        self.reads.board().wait_for(OUTBOX, Duration::ZERO, |it| it.exists).await;
                    }
                };
                tokio::select! {
                    biased;
                    Some(report) = self.publishing.join_next() => self.finish(report, stop).await?,
                    () = stop.cancelled(), if !is_stopping => {}
                    _woken = self.work.next(), if !is_stopping => self.notified(),
                    () = may_have_work => {}
                }
            }
        }
    }

    fn notified(&mut self) {
        self.has_more = true;
        self.next_poll = self.next_poll.min(self.link.env.deadline(MAX_RESCAN_DELAY));
    }

    fn next_read(&mut self) -> Option<Read> {
        if !self.buffer.has_room() {
            return None;
        }
        let now = self.link.env.now();
        if !self.work.take().is_empty() {
            self.notified();
        }
        if now >= self.next_poll {
            self.next_poll = self.link.env.deadline(self.link.store.poll_interval(OUTBOX));
            self.has_more = true;
            if now < self.rescan.not_before {
                self.next_poll = self.next_poll.min(self.rescan.not_before);
            } else if self.last_id > 0 {
                self.rescan.after.get_or_insert(0);
            }
        }
        let can_scan = self.buffer.has_room_for_keys();
        (0..3).find_map(|_| {
            self.turn = (self.turn + 1) % 3;
            match self.turn {
                0 => self.buffer.due_read(self.page, now).map(Read::Key),
                1 => (can_scan && self.has_more && self.next_scan.is_none()).then_some(Read::Scan),
                _ => self.rescan.after.filter(|_| can_scan).map(Read::Rescan),
            }
        })
    }

    async fn read(&mut self, read: Read) {
        let query = OutboxQuery::new(self.tenants.clone(), self.page);
        let mut query = match &read {
            Read::Scan => query.except(self.buffer.excluded_keys()).with_after(self.last_id),
            Read::Rescan(after) => query.except(self.buffer.excluded_keys()).with_after(*after),
            Read::Key(read) => query.with_key(&read.key).with_after(read.after),
        };
        if let Read::Key(read) = &read {
            query.max = read.max;
        }
        query.max_bytes = PAGE_BYTES;
        let start = self.link.env.now();
        let page = GuardedStore::messages_to_publish(&*self.link.store, &query).await;
        let Some(mut page) = self.check(self.reads.clone(), page).await else { return };
        let now = self.link.env.now();
        let last_id = page.last().map_or(query.after, |queued| queued.message.id);
        let is_full = query.is_full(&page);
        self.adapt_page(&page);
        let batches = match read {
            Read::Scan => {
                (self.last_id, self.has_more) = (last_id, is_full);
                let pause = ((now - start) * GATHER_FACTOR).min(MAX_GATHER_TIME);
                self.next_scan = (!is_full && !page.is_empty()).then(|| now + pause);
                if page.is_empty() && !query.except_keys.is_empty() {
                    // The store has passed the whole backlog of the excluded keys, and will do so at each poll.
                    self.next_poll = self.next_poll.max(now + (now - start) * SEARCH_PAUSE_FACTOR);
                }
                self.buffer.add(page, now)
            }
            Read::Rescan(_) => {
                let Rescan { after, took, not_before } = &mut self.rescan;
                *after = (is_full && last_id < self.last_id).then_some(last_id);
                *took += now - start;
                if after.is_none() {
                    *not_before = now + mem::take(took) * SEARCH_PAUSE_FACTOR;
                }
                page.retain(|queued| queued.message.id <= self.last_id);
                self.buffer.add(page, now)
            }
            Read::Key(mut read) => {
                // The buffer takes a shorter page for the last one.
                if is_full {
                    read.max = page.len();
                }
                self.buffer.add_of_key(read, page, now).into_iter().collect()
            }
        };
        batches.into_iter().for_each(|batch| self.publish(batch));
    }

    fn adapt_page(&mut self, page: &[QueuedMessage]) {
        let bytes: usize = page.iter().map(|queued| queued.message.data.len()).sum();
        if let Some(average) = bytes.checked_div(page.len()) {
            self.page = (PAGE_BYTES / average.max(1)).min(2 * self.page).clamp(1, MAX_PAGE);
        }
    }

    fn publish(&mut self, (key, messages): Batch) {
        let Link { outlet, env, .. } = self.link;
        self.publishing.spawn(publish_in_order(Arc::clone(outlet), env.clone(), key, messages));
    }

    async fn finish(
        &mut self,
        report: Result<Report, JoinError>,
        stop: &CancellationToken,
    ) -> Result<()> {
        let Report { key, published, failure } = report.map_err(|error| {
            Error::new(ErrorKind::Internal, "publish", "the publisher panicked").with_source(error)
        })?;
        published.iter().for_each(|_| self.count(Count::Acked));
        self.published.extend(published);
        if let Some(failure) = failure {
            return self.fail(&key, failure).await;
        }
        if !stop.is_cancelled()
            && let Some(batch) = self.buffer.next(key, self.link.env.now())
        {
            self.publish(batch);
        }
        Ok(())
    }

    async fn fail(&mut self, key: &str, Failure { error, unpublished }: Failure) -> Result<()> {
        if error.kind() == ErrorKind::Closed {
            return Err(error);
        }
        let now = self.link.env.now();
        self.link.counters.last_failure.set(self.link.env.timestamp(), &error);
        let limit = retry_limit(error.kind());
        let (is_first, limited_for) = self.buffer.fail(key, &unpublished, limit.is_some(), now);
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

    async fn find(&self, id: u64) -> Result<Option<QueuedMessage>> {
        let query = OutboxQuery::new(self.tenants.clone(), 1).with_after(id - 1);
        Ok(self.link.store.outbox(&query).await?.pop().filter(|queued| queued.message.id == id))
    }

    /// Moves a message from the outbox to an item. After an error of the store, the message is published again.
    async fn set_aside(&mut self, key: &str, id: u64, error: &Error) {
        let moved = async {
            let found = self.find(id).await?.filter(|found| found.message.key == key);
            let Some(message) = found else { return Ok(()) };
            let mut changes = UnpublishedMessage::store(message, error)?;
            changes.published.push(id);
            self.link.store.commit(changes).await
        };
        let moved = moved.await;
        if self.check(self.commits.clone(), moved).await.is_some() {
            tracing::error!(
                error = %Escaped(&error), key, id,
                "cannot publish a message of the outbox; see `postrider messages list`"
            );
            self.count(Count::DeadLettered);
            self.buffer.end_pause(key, self.link.env.now());
        }
    }

    fn doubt_after_silence(&mut self) {
        if self.link.env.now() - self.last_answer > MAX_SILENCE {
            self.doubtful = self.buffer.last_id();
        }
    }

    async fn delete_published(&mut self) {
        self.doubt_after_silence();
        let deleted = async {
            let mut changes = Changes::new();
            for &id in &self.published {
                let is_same = |queued: QueuedMessage| self.buffer.has_read(&queued.message);
                if id > self.doubtful || self.find(id).await?.is_some_and(is_same) {
                    changes.published.push(id);
                }
            }
            self.link.store.commit(changes).await
        };
        let deleted = deleted.await;
        if self.check(self.commits.clone(), deleted).await.is_some() {
            self.buffer.forget(&mem::take(&mut self.published));
        }
    }

    /// Waits after an error of the store.
    async fn check<T>(&mut self, reporter: Reporter, result: Result<T>) -> Option<T> {
        let Link { counters, env, .. } = self.link;
        let value =
            reporter.check(result.inspect_err(|it| counters.last_failure.set(env.timestamp(), it)));
        if value.is_some() {
            self.doubt_after_silence();
            (self.store_backoff, self.last_answer) = (STORE_BACKOFF, env.now());
        } else {
            self.doubtful = self.buffer.last_id();
            self.store_backoff.wait().await;
        }
        value
    }

    fn count(&self, outcome: Count) {
        self.link.counters.add(Count::Received);
        self.link.counters.add(outcome);
    }
}

async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
