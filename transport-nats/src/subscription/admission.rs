//! Decides whether and when the application gets a message that has arrived.
//!
//! After a crash or an election, NATS delivers newer messages before unacknowledged ones. A single active consumer
//! therefore admits a message only if the stream has none between it and the last one.

use std::{
    collections::{HashSet, VecDeque},
    ops::Range,
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{ErrorKind, Result};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    held::{Held, Return, read_returns},
    task::{Done, Subscription},
};
use crate::{
    buffer::Item,
    dead_letter::Reason,
    link::{Link, count},
    router::time_to_live,
    streams::Outlet,
};

/// A shorter time to live would end on the way to a waiting consumer.
pub(crate) const MIN_TTL: Duration = Duration::from_millis(50);

const MAX_COUNTED_AT_ONCE: usize = 128;

const MAX_GAPS: usize = 4_096;

/// A search finds the earlier ones.
const MAX_RECALLED: u64 = 1_000;

/// The pause before the next search for a missing message grows by this step, up to a second.
const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// After about ten seconds.
const SEARCHES_BEFORE_REPORT: u32 = 20;

#[derive(Default)]
pub(super) struct Order {
    /// All messages up to this sequence number are admitted or gone.
    position: u64,
    /// When the newest of them was stored.
    newest: DateTime<Utc>,
    /// Those of them that will arrive again.
    pub(super) returned: HashSet<u64>,
    /// The latest gaps. A leader that was replaced can overlook a message, which must not count as handled.
    skipped: VecDeque<Range<u64>>,
    /// The number of the last admitted delivery, unless that was a repeated one.
    number: Option<u64>,
    is_searching: bool,
    /// The number of searches at this position.
    searches: u32,
    /// The number of missing messages to request beyond the prefetch.
    missing: usize,
}

/// Returns the first unacknowledged message from `from` on, or `end`. `known` is the number of those that are not missing.
async fn search(
    link: &Link,
    outlet: &Outlet,
    mut from: u64,
    end: u64,
    searches: u32,
    known: usize,
) -> Result<u64> {
    if searches > 0 || outlet.is_foreign() {
        sleep(SEARCH_PAUSE * searches.min(SEARCHES_BEFORE_REPORT)).await;
        // A stream removes a message some time after its acknowledgement.
        let state = outlet.ensure(link).await?.unwrap_or_default();
        from = from.max(count(&state["ack_floor"]["stream_seq"]) + 1);
        // Another program's stream also keeps the acknowledged messages.
        if outlet.is_foreign() && searches > 1 && count(&state["num_ack_pending"]) <= known as u64 {
            return Ok(end);
        }
    }
    Ok(outlet.next(link, from).await?.map_or(end, |it| it.sequence.min(end)))
}

impl Subscription {
    /// The number of messages that may be on their way.
    pub(super) fn room(&mut self, now: Instant) -> usize {
        let missing = self.order.as_mut().map_or(0, |it| std::mem::take(&mut it.missing));
        self.window.size(now).saturating_sub(self.held.len()).max(missing)
    }

    pub(super) fn receive(&mut self, mut new: Held) {
        // A server that crashes forgets its latest deliveries.
        if !self.buffer.is_newest(new.time) && new.deliveries == 1 && !self.source.is_relay {
            new.parcel.history = new.parcel.history.delivered();
        }
        let sequence = new.sequence;
        // After a long election, this comes before the repeated acknowledgement.
        if new.deliveries > 1
            && self.session.link.is_cluster
            && self.recent_acks.all.contains(&(sequence, new.time))
        {
            return self.acks.push((sequence, new.reply));
        }
        let is_reused = match self.held.get_mut(&sequence) {
            // Its `ack_wait` has passed, for example during an election.
            Some(held) if held.time == new.time => {
                return (held.reply, held.deliveries) = (new.reply, new.deliveries);
            }
            Some(_) => true,
            None => false,
        };
        if is_reused {
            self.held.clear();
            return self
                .session
                .link
                .loss
                .set(format!("{} was restored from a backup", self.source.outlet.stream));
        }
        let mut place = self.waiting.len();
        if let Some(order) = &mut self.order {
            // Its acknowledgement was lost, and later messages of its key may have been handled.
            if sequence <= order.position
                && !order.returned.remove(&sequence)
                && new.deliveries > 1
                && new.time <= order.newest
                && !order.skipped.iter().any(|it| it.contains(&sequence))
            {
                return self.session.link.send(new.reply, "+ACK".into());
            }
            place = self.waiting.partition_point(|it| *it < sequence);
        }
        self.waiting.insert(place, sequence);
        self.held.insert(sequence, new);
    }

    pub(super) fn admit(&mut self, now: Instant) {
        let mut items = Vec::new();
        while let Some(&sequence) = self.waiting.front() {
            let has_room = self.held.len() < self.window.max + self.waiting.len();
            if !(self.is_stopped || (has_room && self.is_next(sequence))) {
                break;
            }
            let Some(held) = self.held.get_mut(&sequence).filter(|it| it.is_counted) else {
                self.start_counting();
                break;
            };
            self.waiting.pop_front();
            if self.is_stopped {
                self.release(sequence, Duration::ZERO);
                continue;
            }
            if let Some(order) = &mut self.order {
                (order.position, order.newest) =
                    (order.position.max(sequence), order.newest.max(held.time));
                (order.searches, order.number) = (0, (held.deliveries == 1).then(|| held.number()));
            }
            let (queue, is_relay) = (&self.source.queue, self.source.is_relay);
            let ttl = time_to_live(queue, &held.parcel).filter(|_| !is_relay);
            let is_expired =
                |ttl: Duration| self.session.link.clock.age(held.time) > ttl.max(MIN_TTL);
            if let Some(rest) = held.due.and_then(|it| self.session.link.clock.until(it)) {
                self.release(sequence, rest);
            } else if let Some(why) = held.rejection.clone() {
                self.dead_letter(sequence, Reason::Rejected(&why));
            } else if ttl.is_some_and(is_expired) {
                self.dead_letter(sequence, Reason::Expired);
            } else if queue.delivery_limit.is_some_and(|limit| held.parcel.history.failures > limit)
            {
                self.dead_letter(sequence, Reason::DeliveryLimit);
            } else {
                held.is_out = true;
                let origin =
                    is_relay.then(|| (held.subject.clone(), held.id(&self.source.origin())));
                items.push(Item {
                    tag: sequence,
                    parcel: held.parcel.clone(),
                    arrival: now,
                    origin,
                });
            }
        }
        if !items.is_empty() {
            self.buffer.extend(items);
        }
    }

    /// Makes the server deliver what the last active consumer held, without waiting for its `ack_wait`.
    pub(super) fn recall(&mut self, state: &Value) {
        let (last, number) =
            (count(&state["delivered"]["stream_seq"]), count(&state["delivered"]["consumer_seq"]));
        let first =
            count(&state["ack_floor"]["stream_seq"]).max(last.saturating_sub(MAX_RECALLED)) + 1;
        if count(&state["num_ack_pending"]) > 0 {
            self.send_confirmed(
                (first..=last)
                    .map(|it| (self.source.outlet.reply(it, number), "-NAK".into()))
                    .collect(),
            );
        }
    }

    /// Starts a search if a message may be missing before this one.
    fn is_next(&mut self, sequence: u64) -> bool {
        let Some(order) = self.order.as_mut().filter(|it| sequence > it.position + 1) else {
            return true;
        };
        // A filter leaves gaps between the sequence numbers, but not between those of the deliveries.
        let follows =
            |it: &Held| it.deliveries == 1 && it.number() == order.number.unwrap_or(0) + 1;
        if self.source.outlet.is_foreign() && self.held.get(&sequence).is_some_and(follows) {
            return true;
        }
        if !std::mem::replace(&mut order.is_searching, true) {
            let (link, outlet) = (self.session.link.clone(), self.source.outlet.clone());
            let (from, searches) = (order.position + 1, order.searches);
            let known = self.held.len() + order.returned.len();
            self.requests.push(Box::pin(async move {
                Ok(match search(&link, &outlet, from, sequence, searches, known).await {
                    Err(error) if error.kind() == ErrorKind::NotFound => Done::Checked(None),
                    next => Done::Found(next.unwrap_or(from)),
                })
            }));
        }
        false
    }

    /// Makes the server deliver the missing messages now, instead of after their `ack_wait`.
    pub(super) fn found(&mut self, next: u64) {
        let Some(order) = &mut self.order else { return };
        order.is_searching = false;
        if next <= order.position || self.is_stopped {
            return;
        }
        if order.position + 1 < next {
            order.skipped.truncate(MAX_GAPS);
            order.skipped.push_front(order.position + 1..next);
        }
        order.position = next - 1;
        let Some(first) =
            self.waiting.front().filter(|it| **it > next).and_then(|it| self.held.get(it))
        else {
            return;
        };
        order.searches += 1;
        let is_stuck = order.searches > SEARCHES_BEFORE_REPORT;
        if is_stuck {
            self.session.reports.add_obstacle(format!(
                "{} does not deliver its message {next}",
                self.source.outlet.stream
            ));
        }
        let missing = (next..first.sequence).take(if is_stuck { 1 } else { self.buffer.prefetch });
        let missing: Vec<_> = missing
            .map(|it| (self.source.outlet.reply(it, first.number()), "-NAK".into()))
            .collect();
        order.missing = missing.len();
        self.send_confirmed(missing);
    }

    fn start_counting(&mut self) {
        if std::mem::replace(&mut self.is_counting, true) {
            return;
        }
        let (link, stream_id) = (self.session.link.clone(), self.source.outlet.id.clone());
        let waiting =
            self.waiting.iter().take(MAX_COUNTED_AT_ONCE).filter_map(|it| self.held.get(it));
        let (sequences, ids): (Vec<_>, Vec<_>) =
            waiting.filter(|it| !it.is_counted).map(|it| (it.sequence, it.id(&stream_id))).unzip();
        self.requests.push(Box::pin(async move {
            Ok(Done::Counted(sequences, read_returns(&link, &stream_id, &ids).await?))
        }));
    }

    pub(super) fn counted(&mut self, sequences: &[u64], returns: Vec<Option<Return>>) {
        self.is_counting = false;
        for (sequence, last) in sequences.iter().zip(returns) {
            if let Some(held) = self.held.get_mut(sequence) {
                held.count(last, self.source.queue.delivery_limit.is_some());
            }
        }
    }
}
