//! The queue in which instances leave the description of their service.
//!
//! A reader takes all entries, and returns them. Meanwhile they are hidden from other readers, which notice its consumer and
//! try again. Only writers remove entries: those for which the broker has stored a later one.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{
    Consumer, ConsumerOptions, Delivery, Error, ErrorKind, Publisher, PublisherExt, Result,
};
use tokio::time::{Instant, sleep, timeout};

use super::wire::{Entry, Link, MAX_ENTRIES, decode};

/// After this silence, the rest is probably with another reader.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(200);

/// Entries that another reader has just returned are briefly missing from the count.
const RETURN_TIME: Duration = Duration::from_millis(10);

/// The longest pause between tries, if the broker answers quickly.
const BACKOFF: Duration = Duration::from_millis(100);

/// The longest pause on a slow broker, as a multiple of the duration of `queue_info`. Starting a consumer takes several
/// round trips, so with shorter pauses, readers that have collided would collide again.
const BACKOFF_IN_LOOKUPS: u32 = 5;

/// How long a writer waits for other readers. It then leaves older entries to the next writer.
const WRITER_PATIENCE: Duration = Duration::from_secs(2);

/// Limits the time for which a writer hides the entries, for example while the broker blocks publishers.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest entry of each service.
#[derive(Debug, Default)]
pub(crate) struct Entries(pub(crate) BTreeMap<String, Entry>);

impl Entries {
    pub(crate) fn add(&mut self, entry: Entry) {
        if self.0.get(&entry.service).is_none_or(|known| known.written_at < entry.written_at) {
            self.0.insert(entry.service.clone(), entry);
        }
    }
}

type Written = (String, DateTime<Utc>);

/// Returns its deliveries when it is dropped.
#[derive(Default)]
struct Taken {
    consumer: Option<Consumer>,
    /// With their service and time, unless the entry is malformed.
    deliveries: Vec<(Option<Written>, Delivery)>,
    is_complete: bool,
}

impl Drop for Taken {
    fn drop(&mut self) {
        // First, because it would receive the entries again.
        self.consumer = None;
        self.deliveries.drain(..).for_each(|(_, delivery)| delivery.release());
    }
}

/// Adds the catalogue to `entries`. Returns false if other readers have hidden some of it until `deadline`. Cancellation safe.
pub(crate) async fn read(link: &Link, entries: &mut Entries, deadline: Instant) -> Result<bool> {
    Ok(take(link, entries, deadline).await?.is_complete)
}

/// Replaces the entries of a service, and returns the new one. If this is cancelled, they may all remain.
pub(crate) async fn write(
    link: &Link,
    publisher: &dyn Publisher,
    mut entry: Entry,
) -> Result<Entry> {
    let (env, mut entries) = (link.transport.env(), Entries::default());
    let mut taken = take(link, &mut entries, env.deadline(WRITER_PATIENCE)).await?;
    // The clock of the previous writer may be ahead.
    let previous = entries.0.get(&entry.service).map(|entry| entry.written_at);
    let next = previous.and_then(|time| time.checked_add_signed(TimeDelta::milliseconds(1)));
    entry.written_at = next.unwrap_or_default().max(env.timestamp());
    append(link, publisher, &entry).await?;
    taken.consumer = None;
    // Also those of a service that keeps crashing before it has replaced its own.
    let is_replaced = |(service, time): &Written| {
        *service == entry.service || *time < entries.0[service].written_at
    };
    let replaced = taken.deliveries.extract_if(.., |(it, _)| it.as_ref().is_some_and(is_replaced));
    replaced.for_each(|(_, delivery)| delivery.ack());
    Ok(entry)
}

/// Adds an entry, without waiting for readers.
pub(super) async fn append(link: &Link, publisher: &dyn Publisher, entry: &Entry) -> Result<()> {
    let failed = |kind, why: String| Error::new(kind, "describe", why);
    let envelope = link.entry(entry).map_err(|it| failed(ErrorKind::Invalid, it.to_string()))?;
    let stored = timeout(STORE_TIMEOUT, publisher.publish(envelope)).await;
    stored.map_err(|_| failed(ErrorKind::Unknown, "the broker did not confirm in time".into()))?
}

async fn take(link: &Link, entries: &mut Entries, deadline: Instant) -> Result<Taken> {
    let (env, queue) = (link.transport.env(), link.catalogue_queue());
    loop {
        let asked_at = env.now();
        let Some(info) = link.transport.queue_info(&queue).await? else {
            let error = Error::new(ErrorKind::NotFound, "survey", "the catalogue does not exist");
            return Err(error.with_context("queue", queue));
        };
        let backoff = BACKOFF.max((env.now() - asked_at) * BACKOFF_IN_LOOKUPS);
        let is_last_try = env.now() + BACKOFF >= deadline;
        if info.consumers == 0 || is_last_try {
            let taken = take_once(link, &queue, info.ready, entries).await?;
            if taken.is_complete || is_last_try {
                return Ok(taken);
            }
        }
        let left = deadline.saturating_duration_since(env.now());
        sleep(backoff.min(left).mul_f64(env.random_unit())).await;
    }
}

async fn take_once(link: &Link, queue: &str, count: u64, entries: &mut Entries) -> Result<Taken> {
    let options = ConsumerOptions::default().with_prefetch(MAX_ENTRIES);
    let mut taken = Taken::default();
    let consumer = taken.consumer.insert(link.transport.consumer(queue, options).await?);
    let count = count.min(MAX_ENTRIES.into());
    loop {
        let is_expected = (taken.deliveries.len() as u64) < count;
        let limit = if is_expected { DELIVERY_TIMEOUT } else { RETURN_TIME };
        let Ok(Some(delivery)) = timeout(limit, consumer.recv()).await else { break };
        let delivery = delivery?;
        let entry = decode::<Entry>(delivery.message()).ok();
        taken
            .deliveries
            .push((entry.as_ref().map(|it| (it.service.clone(), it.written_at)), delivery));
        if let Some(entry) = entry {
            entries.add(entry);
        }
    }
    let is_alone = link.transport.queue_info(queue).await?.is_some_and(|it| it.consumers <= 1);
    taken.is_complete = is_alone && taken.deliveries.len() as u64 >= count;
    Ok(taken)
}
