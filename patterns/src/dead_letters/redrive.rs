use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use postrider_core::{
    Address, Confirm, Envelope, Error, ErrorKind, Escaped, Headers, Publisher, PublisherExt,
    PublisherOptions, Result,
};
use tokio::time::{Instant, sleep_until};

use super::{
    Coverage, DeadLetterFilter, DeadLetters, DeadMessage, is_drain_request,
    scan::{Extent, Letter, Scan},
    stored_task,
};
use crate::{error::codes, message::headers};

const MAX_UNCONFIRMED: usize = 64;

/// Options of [`DeadLetters::redrive`].
///
/// # Example: ten messages a second, to another queue
///
/// ```
/// use postrider::{core::Address, dead_letters::RedriveOptions};
///
/// let options =
///     RedriveOptions::default().with_rate(10).with_address(Address::queue("orders.repaired"));
/// assert_eq!(options.per_second, Some(10));
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RedriveOptions {
    /// The destination. Default: the queue in which each message failed.
    ///
    /// Sent to a queue, a message is delivered with its original exchange and routing key. Sent to
    /// an exchange, it has this address.
    pub address: Option<Address>,
    /// The maximum number of messages a second, or of drained keys. Default: no limit.
    pub per_second: Option<u32>,
    /// The maximum number of messages. A blocked key counts as one. Default: no limit.
    pub max_messages: Option<u64>,
}

impl RedriveOptions {
    /// Sets [`address`](Self::address).
    #[must_use]
    pub fn with_address(mut self, address: Address) -> Self {
        self.address = Some(address);
        self
    }

    /// Sets [`per_second`](Self::per_second).
    #[must_use]
    pub const fn with_rate(mut self, per_second: u32) -> Self {
        self.per_second = Some(per_second);
        self
    }

    /// Sets [`max_messages`](Self::max_messages).
    #[must_use]
    pub const fn with_max_messages(mut self, messages: u64) -> Self {
        self.max_messages = Some(messages);
        self
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.per_second == Some(0) {
            let why = "the rate is 0 messages a second; set at least 1";
            return Err(Error::new(ErrorKind::Invalid, "redrive", why));
        }
        self.address.as_ref().map_or(Ok(()), |address| address.check("redrive"))
    }
}

/// The result of a redrive or discard.
#[derive(Debug, Default)]
#[non_exhaustive]
#[must_use = "messages may have failed"]
pub struct DeadLetterReport {
    /// Redriven or discarded messages.
    pub done: u64,
    /// Messages that did not match the filter, or could no longer match it.
    pub skipped: u64,
    /// Messages of blocked keys, which are being [drained](crate::EventBus::drain_key).
    pub draining: u64,
    /// Messages that could not be published and stay.
    pub failed: u64,
    /// Messages that were not read because of a limit or another reader. After a lost connection, a repeated message
    /// may replace another one.
    pub unseen: u64,
    /// The first error of the failed messages.
    pub failure: Option<Error>,
    /// How much of the queue was read.
    pub coverage: Coverage,
    /// Why an edit continued without storing the [original](DeadLetters::originals).
    pub original_not_kept: Option<Error>,
}

impl DeadLetterReport {
    pub(super) const fn cover(&mut self, coverage: Coverage) {
        (self.unseen, self.coverage) = (coverage.unread, coverage);
        self.skipped += coverage.unneeded;
    }
}

/// The consumer in `scan` must be dropped before `unconfirmed`, or it receives those messages
/// again.
pub(super) struct Redrive<'a> {
    dead_letters: &'a DeadLetters,
    scan: Scan<'a>,
    unconfirmed: VecDeque<(Confirm, Letter)>,
    publisher: Arc<dyn Publisher>,
    options: RedriveOptions,
    pace: Option<Pace>,
    report: DeadLetterReport,
    blocked_keys: BTreeSet<String>,
    /// Published instead of each selected dead letter.
    edited: Option<DeadMessage>,
}

pub(super) struct Pace {
    next: Instant,
    interval: Duration,
}

impl Pace {
    pub(super) async fn wait(&mut self, dead_letters: &DeadLetters) {
        sleep_until(self.next).await;
        self.next = self.next.max(dead_letters.now()) + self.interval;
    }
}

impl<'a> Redrive<'a> {
    pub(super) async fn start(
        dead_letters: &'a DeadLetters,
        options: RedriveOptions,
        edited: Option<DeadMessage>,
    ) -> Result<Self> {
        let publisher = dead_letters.transport.publisher(PublisherOptions::default()).await?;
        let next = dead_letters.now();
        let pace = |rate| Pace { next, interval: Duration::from_secs(1) / rate };
        Ok(Self {
            dead_letters,
            scan: Scan::changing(dead_letters, Extent::WholeQueue).await?,
            unconfirmed: VecDeque::new(),
            publisher,
            pace: options.per_second.map(pace),
            options,
            report: DeadLetterReport::default(),
            blocked_keys: BTreeSet::new(),
            edited,
        })
    }

    pub(super) async fn run(mut self, filter: &DeadLetterFilter) -> Result<DeadLetterReport> {
        let published = self.publish_all(filter).await;
        while self.confirm_next().await {}
        // Also after an error, or the confirmed messages would be redriven again.
        let flushed = self.scan.flush().await;
        let Self { dead_letters, scan, publisher, pace, blocked_keys, mut report, .. } = self;
        let result = async {
            published.and(flushed)?;
            report.cover(scan.finish().await?);
            dead_letters.drain(&*publisher, pace, blocked_keys).await
        };
        let result = result.await;
        match result {
            Ok(()) => Ok(report),
            Err(error) => Err(error.with_context("moved", report.done.to_string())),
        }
    }

    async fn publish_all(&mut self, filter: &DeadLetterFilter) -> Result<()> {
        loop {
            while self.unconfirmed.len() >= MAX_UNCONFIRMED.min(self.scan.room())
                && self.confirm_next().await
            {}
            // If an unconfirmed message fails, another one is published.
            while self.has_enough() && self.confirm_next().await {}
            if self.has_enough() {
                return Ok(());
            }
            if filter.is_used_up() {
                self.scan.skip_rest();
            }
            let Some(letter) = self.scan.next().await? else { return Ok(()) };
            if filter.matches(&letter.dead) {
                let dead = self.edited.as_ref().unwrap_or(&letter.dead).clone();
                self.publish(letter, &dead).await?;
            } else {
                self.report.skipped += 1;
                self.scan.keep(letter);
            }
        }
    }

    fn has_enough(&self) -> bool {
        let moved = self.report.done + self.report.draining + self.unconfirmed.len() as u64;
        self.options.max_messages.is_some_and(|max| moved >= max)
    }

    async fn publish(&mut self, letter: Letter, dead: &DeadMessage) -> Result<()> {
        if is_drain_request(dead.message()) {
            self.scan.keep(letter);
            return Ok(());
        }
        // An edit would store a copy without the parts that could not be read.
        let is_lossy = self.edited.is_some() && letter.malformed.is_some();
        if self.options.address.is_none()
            && !is_lossy
            && !self.dead_letters.is_originals
            && let Some(key) = dead.blocked_key(self.dead_letters.source_queue())
        {
            if self.edited.is_none() {
                self.scan.keep(letter);
            } else if let Err(error) = self.store_edited(&letter.dead, dead).await {
                self.fail(letter, error);
                return Ok(());
            } else {
                self.scan.remove(letter);
            }
            self.blocked_keys.insert(key.to_owned());
            self.dead_letters.observer.report(dead, "left to its subscription, in order");
            self.report.draining += 1;
            return Ok(());
        }
        let invalid = |why| Error::new(ErrorKind::Invalid, "redrive", why);
        if let Some(reason) = &letter.malformed {
            let why = format!("the message is malformed and cannot be copied: {reason}");
            self.fail(letter, invalid(why));
            return Ok(());
        }
        let origin = || self.dead_letters.origin(dead).map(Address::queue);
        let Some(address) = self.options.address.clone().or_else(origin) else {
            let why =
                "the original queue is unknown or has another dead-letter queue; set an address";
            self.fail(letter, invalid(why.to_owned()));
            return Ok(());
        };
        if let Err(error) = self.keep_original(&letter.dead).await {
            self.fail(letter, error);
            return Ok(());
        }
        self.wait_for_pace().await?;
        match self.publisher.send(self.copy(dead, address)).await {
            Ok(confirm) => self.unconfirmed.push_back((confirm, letter)),
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Closed) => {
                self.scan.keep(letter);
                return Err(error);
            }
            Err(error) => self.fail(letter, error),
        }
        Ok(())
    }

    async fn store_edited(&mut self, original: &DeadMessage, edited: &DeadMessage) -> Result<()> {
        self.keep_original(original).await?;
        self.publisher.publish(self.dead_letters.stored_copy(edited)).await
    }

    /// Comes before the edited copy, so that a failure between the two loses nothing.
    async fn keep_original(&mut self, original: &DeadMessage) -> Result<()> {
        if self.edited.is_none() || self.dead_letters.is_originals {
            return Ok(());
        }
        match self.dead_letters.keep_original(original).await {
            // Programs with only the permissions for a redrive must still be able to edit.
            Err(error) if error.kind() == ErrorKind::Unauthorized => {
                let id = original.message().message_id.as_deref();
                tracing::warn!(error = %Escaped(&error), id, "original of an edit not kept");
                self.report.original_not_kept = Some(error);
                Ok(())
            }
            kept => kept,
        }
    }

    fn copy(&self, dead: &DeadMessage, to: Address) -> Envelope {
        let (mut message, capabilities) =
            (dead.original(), self.dead_letters.transport.capabilities());
        stored_task::count_redrive(&mut message);
        // The time to live of a worker begins again. Other messages stay as they were.
        let has_header = |name| message.headers.get(name).is_some();
        if has_header(headers::READY_AT)
            || has_header(headers::STORED)
            || dead.code() == Some(codes::EXPIRED)
        {
            let now = self.dead_letters.transport.env().timestamp();
            message.headers.set(headers::READY_AT, now.timestamp_millis());
        }
        match dead.origin_address() {
            Some(origin) if to.exchange_name().is_empty() => message.republished_to_queue(
                to.routing_key(),
                &origin,
                Headers::new(),
                capabilities,
            ),
            _ => Envelope::new(to, message.republished(&Headers::new(), capabilities)),
        }
    }

    async fn wait_for_pace(&mut self) -> Result<()> {
        // Messages that are unconfirmed, or not removed yet, may be redriven twice after a lost connection.
        while self.pace.as_ref().is_some_and(|pace| pace.next > self.dead_letters.now()) {
            if !self.confirm_next().await {
                self.scan.flush().await?;
                break;
            }
        }
        if let Some(pace) = &mut self.pace {
            pace.wait(self.dead_letters).await;
        }
        Ok(())
    }

    async fn confirm_next(&mut self) -> bool {
        let Some((confirm, _)) = self.unconfirmed.front_mut() else { return false };
        let verdict = confirm.await;
        if let Some((_, letter)) = self.unconfirmed.pop_front() {
            match verdict.into_result() {
                Ok(()) => {
                    let queue = self.dead_letters.source_queue();
                    stored_task::announce_redrive(&*self.publisher, queue, letter.dead.message())
                        .await;
                    self.dead_letters.observer.report(&letter.dead, "redriven");
                    if self.dead_letters.is_originals {
                        self.scan.keep(letter);
                    } else {
                        self.scan.remove(letter);
                    }
                    self.report.done += 1;
                }
                Err(error) => self.fail(letter, error),
            }
        }
        true
    }

    fn fail(&mut self, letter: Letter, error: Error) {
        let message = letter.dead.message();
        let (id, message_type) = (message.message_id.as_deref(), message.message_type.as_deref());
        tracing::warn!(error = %Escaped(&error), id, message_type, "dead letter not redriven");
        self.report.failed += 1;
        self.report.failure.get_or_insert(error);
        self.scan.keep(letter);
    }
}
