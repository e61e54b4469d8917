//! Inspects, redrives and discards dead letters.
//!
//! A message becomes a dead letter when its last attempt has failed. Open the [`DeadLetters`] of a queue on
//! `Postrider::transport`:
//!
//! ```
//! use postrider::{dead_letters::{DeadLetterFilter, DeadLetters, RedriveOptions}, prelude::*};
//!
//! async fn after_the_fix(post: &Postrider) -> anyhow::Result<()> {
//!     let letters = DeadLetters::of(post.transport(), "billing.events");
//!     for dead in letters.peek(10).await? {
//!         println!("{dead}");
//!     }
//!     let filter = DeadLetterFilter::all().message_type("order.created");
//!     let report = letters.redrive(&filter, RedriveOptions::default()).await?;
//!     println!("moved {}, failed {}", report.done, report.failed);
//!     Ok(())
//! }
//! ```
//!
//! # Example: from a failure to its redrive, without the client
//!
//! ```
//! use std::time::Duration;
//! use postrider::{
//!     DeadLetters, ErrorClass, HandlerError, Task, WorkQueue, Worker,
//!     dead_letters::{DeadLetterFilter, RedriveOptions},
//! };
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Convert { amount: u32, currency: String }
//! impl Task for Convert { const TYPE: &'static str = "convert"; }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let tasks = WorkQueue::new(&transport).await?;
//! let worker = Worker::new("convert")
//!     .on(|task: Convert, _| async move {
//!         Err(HandlerError::invalid(format!("unknown currency {}", task.currency)))
//!     })
//!     .start(&transport)
//!     .await?;
//! tasks.submit(&Convert { amount: 7, currency: "EUR".into() }).await?;
//!
//! let dead_letters = DeadLetters::of(&transport, worker.queue());
//! while dead_letters.count().await? == 0 {
//!     tokio::time::sleep(Duration::from_millis(1)).await;
//! }
//! for dead in dead_letters.peek(10).await? {
//!     assert_eq!(dead.error(), Some("unknown currency EUR"));
//! }
//! worker.stop(Duration::from_secs(5)).await;
//!
//! let filter = DeadLetterFilter::all().class(ErrorClass::Invalid);
//! let report = dead_letters.redrive(&filter, RedriveOptions::default()).await?;
//! assert_eq!((report.done, report.skipped), (1, 0));
//! assert_eq!(dead_letters.count().await?, 0);
//! # Ok(())
//! # }
//! ```

mod browsing;
mod cause;
mod consuming;
mod death;
mod drain;
mod edit;
mod fields;
mod filter;
mod fingerprint;
mod fixture;
mod full_count;
mod lookup;
mod message;
mod negative_limit;
mod observer;
mod originals;
mod redrive;
mod scan;
mod search;
mod stored_task;

use std::{collections::BTreeSet, sync::Arc};

use postrider_core::{
    Address, COPY_HEADERS, Envelope, Error, ErrorKind, Headers, PublisherExt, PublisherOptions,
    QueueInfo, Result, Transport, clamp_setting,
};
use tokio::time::Instant;

pub use self::{
    cause::Cause,
    death::{DeadReason, Death},
    filter::DeadLetterFilter,
    fingerprint::Fingerprint,
    lookup::Found,
    message::DeadMessage,
    redrive::{DeadLetterReport, RedriveOptions},
    search::Coverage,
};
pub(crate) use self::{
    drain::{MAX_BLOCKING_LETTERS, drain_request, is_drain_request, listed_keys},
    edit::{dropped_between, merged_with},
    stored_task::{DISCARD_NOTICE, REDRIVE_NOTICE},
};
use self::{
    observer::Observer,
    redrive::Redrive,
    scan::{Extent, Scan},
    search::Progress,
};
use crate::{
    consumer::Defaults,
    io::{Need, declare_quietly},
    message::{Naming, dead_letter_topology},
};

/// The dead letters of one queue.
///
/// Operations read the dead letters that are in the queue at their start.
///
/// # Browsing
///
/// PostgreSQL, SQLite and the in-memory broker can [browse](postrider_core::Capabilities::browsing). Reading then changes
/// nothing, and ends when an operation has what it needs. A redrive or a discard changes only the selected dead letters. One
/// of them runs at a time: another one waits up to 5 seconds, and then reports [another reader](Coverage::has_other_reader).
///
/// On other brokers, operations consume the dead letters, and hide them from other readers until the end. So does a redrive
/// or a discard of a queue that has a consumer. Finish within the broker's consumer timeout, 30 minutes in RabbitMQ. Dead
/// letters keep their order, unless such an operation ends before it has read all of them, or the broker is RabbitMQ 4.0.
#[derive(Debug, Clone)]
pub struct DeadLetters {
    transport: Arc<dyn Transport>,
    naming: Naming,
    source_queue: String,
    queue: String,
    window: u16,

    /// Whether `queue` has the originals of edited dead letters.
    is_originals: bool,
    progress: Progress,
    observer: Observer,
}

impl DeadLetters {
    /// The dead letters of a queue, such as [`Running::queue`](crate::Running::queue), or of the
    /// name of an ephemeral subscription.
    #[must_use]
    pub fn of(transport: &Arc<dyn Transport>, queue: impl Into<String>) -> Self {
        let (naming, source_queue) = (Defaults::of(transport).naming, queue.into());
        let queue = naming.dead_letter_queue(&source_queue);
        let (transport, progress) = (Arc::clone(transport), Progress::default());
        Self {
            transport,
            naming,
            source_queue,
            queue,
            window: 1_000,

            is_originals: false,
            progress,
            observer: Observer::default(),
        }
    }

    /// Sets how many dead letters [`peek`](Self::peek) and [`list`](Self::list) read, at least 1. Default: 1,000.
    #[must_use]
    pub fn with_window(mut self, letters: u16) -> Self {
        self.window = clamp_setting("DeadLetters::with_window", letters, 1..=u16::MAX);
        self
    }

    /// Calls `report` for each dead letter that an operation reads, with the number that it has read and the total.
    #[must_use]
    pub fn with_progress(mut self, report: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        self.progress = Progress::new(report);
        self
    }

    /// Calls `report` with the ID of each redriven or discarded message, and the outcome as text.
    pub(crate) fn with_observer(
        mut self,
        report: impl Fn(&str, &'static str) + Send + Sync + 'static,
    ) -> Self {
        self.observer = Observer::new(report);
        self
    }

    pub(crate) fn source_queue(&self) -> &str {
        &self.source_queue
    }

    pub(crate) fn now(&self) -> Instant {
        self.transport.env().now()
    }

    /// The name of the dead-letter queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.queue
    }

    /// Headers can be forged, so the dead letters of the queue must be stored here.
    fn origin(&self, dead: &DeadMessage) -> Option<String> {
        let by_broker = dead.deaths().into_iter().next().map(|death| death.queue);
        let mut queues = by_broker.into_iter().chain(dead.origin_queue());
        let own = self.naming.dead_letter_queue(&self.source_queue);
        queues.find(|queue| self.naming.dead_letter_queue(queue) == own)
    }

    /// Returns the number of dead letters that no other reader holds. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if the queue does not exist, and those of [`Transport::queue_info`].
    pub async fn count(&self) -> Result<u64> {
        Ok(self.info().await?.ready)
    }

    async fn info(&self) -> Result<QueueInfo> {
        Need::READING_DEAD_LETTERS.check(&*self.transport)?;
        match self.transport.queue_info(&self.queue).await? {
            Some(info) => Ok(info),
            None => {
                let why = if self.is_originals {
                    "there are no originals; name a queue whose dead letters were edited"
                } else {
                    "the dead-letter queue does not exist; name the queue in which messages fail"
                };
                Err(Error::new(ErrorKind::NotFound, "dead letters", why)
                    .with_context("queue", self.queue.clone()))
            }
        }
    }

    /// Returns the first dead letters within the [window](Self::with_window). Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::TimedOut`] if the queue delivers no dead letter for 30 seconds
    /// - [`ErrorKind::Closed`] if the transport is closed
    /// - those of [`count`](Self::count) and [`Transport::consumer`]
    pub async fn peek(&self, max: u16) -> Result<Vec<DeadMessage>> {
        self.read(&DeadLetterFilter::all(), max.min(self.window)).await
    }

    /// Returns the matching dead letters within the [window](Self::with_window). Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek).
    pub async fn list(&self, filter: &DeadLetterFilter) -> Result<Vec<DeadMessage>> {
        self.read(filter, self.window).await
    }

    async fn read(&self, filter: &DeadLetterFilter, window: u16) -> Result<Vec<DeadMessage>> {
        let mut scan = Scan::reading(self, Extent::Window(window)).await?;
        let mut found = Vec::new();
        while let Some(letter) = scan.next().await? {
            if filter.matches(&letter.dead) {
                found.push(letter.dead.clone());
            }
            scan.keep(letter);
            if filter.is_used_up() {
                scan.skip_rest();
            }
        }
        let _within_window = scan.finish().await?;
        Ok(found)
    }

    /// Publishes the matching dead letters as [before their failure](DeadMessage::original), and
    /// removes them. Messages that cannot be published stay. It reads as far as [`search`](Self::search).
    ///
    /// If the connection is lost, a message may be redriven twice. The operation then continues.
    ///
    /// Malformed messages are not redriven. The dead letters of an ephemeral subscription need an [address](RedriveOptions::address).
    /// A header names the original queue, and a publisher could forge it. So that queue must use this dead-letter queue.
    ///
    /// Not cancellation safe: up to 64 messages may be published and stay.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for invalid options, and those of [`peek`](Self::peek) and
    /// publishing. The context `moved` is the number of redriven messages.
    pub async fn redrive(
        &self,
        filter: &DeadLetterFilter,
        options: RedriveOptions,
    ) -> Result<DeadLetterReport> {
        options.check()?;
        Redrive::start(self, options, None).await?.run(filter).await
    }

    /// As [`redrive`](Self::redrive) for the dead letter `dead`, with [another body](DeadMessage::with_json_body). The
    /// dead letter is removed after the broker has confirmed its copy. [`DeadMessage::dropped_fields`] shows beforehand
    /// what the new body lacks.
    ///
    /// The dead letter is first stored among the [originals](Self::originals). If that fails, nothing is sent, and it counts
    /// as `failed`. Only if the [permissions](Self::declare_originals) forbid it, the edit continues and sets
    /// [`original_not_kept`](DeadLetterReport::original_not_kept). Repeating a failed edit can store the original again.
    ///
    /// A dead letter that blocks a key is replaced in the dead-letter queue, and the key is drained. The edited event thus
    /// keeps its place among those of its key.
    ///
    /// # Errors
    ///
    /// Those of [`redrive`](Self::redrive), and before any change those of [`DeadMessage::with_json_body`].
    pub async fn redrive_edited(
        &self,
        dead: &DeadMessage,
        json: &str,
        options: RedriveOptions,
    ) -> Result<DeadLetterReport> {
        self.redrive_as(dead, dead.with_json_body(json)?, options).await
    }

    /// As [`redrive_edited`](Self::redrive_edited), but changes only the [fields that `json` has](DeadMessage::with_merged_fields).
    ///
    /// # Errors
    ///
    /// Those of [`redrive`](Self::redrive), and before any change those of [`DeadMessage::with_merged_fields`].
    pub async fn redrive_merged(
        &self,
        dead: &DeadMessage,
        json: &str,
        options: RedriveOptions,
    ) -> Result<DeadLetterReport> {
        self.redrive_as(dead, dead.with_merged_fields(json)?, options).await
    }

    async fn redrive_as(
        &self,
        dead: &DeadMessage,
        edited: DeadMessage,
        options: RedriveOptions,
    ) -> Result<DeadLetterReport> {
        options.check()?;
        let filter = DeadLetterFilter::all().once_each([dead.fingerprint()]);
        Redrive::start(self, options, Some(edited)).await?.run(&filter).await
    }

    /// Deletes the matching dead letters, and then the [originals](Self::originals) with their message IDs. It reads as far as
    /// [`search`](Self::search). If it is cancelled, or the connection is lost, some may stay.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek), and [`ErrorKind::Unavailable`] if another reader holds originals.
    pub async fn discard(&self, filter: &DeadLetterFilter) -> Result<DeadLetterReport> {
        let (has_originals, mut ids) = (self.has_originals().await?, BTreeSet::new());
        let mut notices = Vec::new();
        let note = |dead: &DeadMessage| {
            notices
                .extend(stored_task::discard_notice(dead.message()).filter(|_| !self.is_originals));
            if has_originals {
                ids.extend(dead.message().message_id.as_deref().map(str::to_owned));
            }
        };
        let report = self.remove(Extent::WholeQueue, filter, note).await?;
        if !notices.is_empty() {
            let publisher = self.transport.publisher(PublisherOptions::default()).await?;
            for notice in notices {
                stored_task::announce(&*publisher, &self.source_queue, notice).await;
            }
        }
        self.discard_originals(ids)
            .await
            .map_err(|error| error.with_context("discarded", report.done.to_string()))?;
        Ok(report)
    }

    /// Deletes dead letters within the [window](Self::with_window) that were handled. Their originals stay, as after a redrive.
    pub(crate) async fn remove_handled(
        &self,
        filter: &DeadLetterFilter,
    ) -> Result<DeadLetterReport> {
        self.remove(Extent::Window(self.window), filter, |_| {}).await
    }

    async fn remove(
        &self,
        extent: Extent,
        filter: &DeadLetterFilter,
        mut on_match: impl FnMut(&DeadMessage) + Send,
    ) -> Result<DeadLetterReport> {
        let mut scan = Scan::changing(self, extent).await?;
        let mut report = DeadLetterReport::default();
        while let Some(letter) = scan.next().await? {
            if filter.matches(&letter.dead) {
                on_match(&letter.dead);
                self.observer.report(&letter.dead, "discarded");
                scan.remove(letter);
                report.done += 1;
            } else {
                scan.keep(letter);
                report.skipped += 1;
            }
            if filter.is_used_up() {
                scan.skip_rest();
            }
        }
        report.cover(scan.finish().await?);
        Ok(report)
    }

    /// Stores a dead letter, for example from a file. Declares the queue.
    ///
    /// Not cancellation safe: the dead letter may have been stored.
    ///
    /// # Errors
    ///
    /// Those of [`Transport::declare`] and publishing.
    pub async fn import(&self, dead: &DeadMessage) -> Result<()> {
        if self.is_originals {
            return self.keep_original(dead).await;
        }
        Need::IMPORTING_DEAD_LETTERS.check(&*self.transport)?;
        let topology = dead_letter_topology(&self.naming, &self.source_queue);
        declare_quietly(&*self.transport, &self.naming, &topology).await?;
        let publisher = self.transport.publisher(PublisherOptions::default()).await?;
        publisher.publish(self.stored_copy(dead)).await
    }

    fn stored_copy(&self, dead: &DeadMessage) -> Envelope {
        let capabilities = self.transport.capabilities();
        // A dead letter of the broker can have its original address in these headers.
        let header = |name| Some((name, dead.message().headers.get(name)?.clone()));
        let address: Headers = COPY_HEADERS.into_iter().filter_map(header).collect();
        let message = dead.message().republished(&address, capabilities);
        Envelope::new(Address::queue(self.queue.clone()), message)
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{HeaderValue, Message};
    use postrider_transport_inmemory::InMemory;

    use super::*;
    use crate::message::headers;

    fn origin(queue: &str, broker_queue: Option<&str>) -> Option<String> {
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").unwrap());
        let mut message = Message::new("").with_header(headers::ORIGIN_QUEUE, queue.to_owned());
        if let Some(queue) = broker_queue {
            let death: Headers =
                [("queue", HeaderValue::from(queue.to_owned())), ("reason", "expired".into())]
                    .into_iter()
                    .collect();
            message.headers.set("x-death", vec![HeaderValue::Map(death)]);
        }
        let dead = DeadMessage::new(Arc::new(Envelope::new(Address::queue("d"), message)));
        DeadLetters::of(&transport, "orders").origin(&dead)
    }

    #[tokio::test(start_paused = true)]
    async fn redrives_only_to_queues_with_this_dead_letter_queue() {
        let orders = Some("orders".to_owned());
        assert_eq!(origin("orders", None), orders);
        assert_eq!(origin("payroll", None), None);
        assert_eq!(origin("payroll", Some("orders")), orders);
        assert_eq!(origin("payroll", Some("audit")), None);
        assert_eq!(origin("orders", Some("audit")), orders);
        assert_eq!(origin("orders.partition.3", None), None);
    }
}
