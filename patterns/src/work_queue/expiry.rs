//! When the time to live of a delivered task ends.
//!
//! The broker delivers a task only within that time, but does not say how much of it is left. The clock of the submitter
//! says so, but may be wrong. It therefore counts only where the broker does not contradict it, or where the task has also
//! been on its way for longer than earlier ones of its publisher.
//!
//! If a delivered task seems to have expired a second or more ago, the submitter's clock must be wrong. The worker then counts the
//! time to live from the delivery. If the task took longer to arrive than earlier ones of its publisher, the worker subtracts the
//! difference. Without an earlier task to compare with, the worker runs the late task.
//!
//! A broker without the capability `topology` may ignore the time to live, so there only the clock counts. The same holds for
//! the time to live of a worker, if its queue was created without it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Capabilities, Delivery, Env, HeaderValue, Message};
use tokio::time::Instant;

use crate::message::headers;

const MAX_PUBLISHERS: usize = 1_024;

/// The clocks of two machines drift apart by less than one part in this many.
const DRIFT: u32 = 1_000;

/// Notes when a task is due in its queue, if that is later than its submission.
pub(super) fn set_ready_at(task: &mut Message, time: DateTime<Utc>) {
    task.headers.set(headers::READY_AT, time.timestamp_millis());
}

/// The rules of one worker.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    queue_ttl: Option<Duration>,
    /// The time to live of the worker, if the broker does not apply it.
    unenforced_ttl: Option<Duration>,
    relies_on_clock: bool,
    /// The fastest task of each publisher: when it was sent by that clock, and when it arrived.
    fastest: Mutex<BTreeMap<String, (Duration, Instant)>>,
}

impl Expiry {
    pub(super) fn new(queue_ttl: Option<Duration>, broker: &Capabilities) -> Self {
        Self { queue_ttl, relies_on_clock: !broker.topology, ..Self::default() }
    }

    pub(super) fn enforcing(self, unenforced_ttl: Option<Duration>) -> Self {
        Self { unenforced_ttl, ..self }
    }

    /// Returns `None` for a task without a time to live.
    pub(super) fn of(&self, delivery: &Delivery, env: &Env) -> Option<Instant> {
        self.after_arrival(delivery, env)
            .into_iter()
            .chain(self.by_date(delivery.message(), env))
            .min()
    }

    /// Counts the wait in a queue that has not limited it.
    fn by_date(&self, message: &Message, env: &Env) -> Option<Instant> {
        // A retried or postponed copy already has its deadline in a header.
        let ttl =
            self.unenforced_ttl.filter(|_| message.headers.get(headers::START_BY).is_none())?;
        let ready = message.headers.get(headers::READY_AT).and_then(HeaderValue::as_int);
        let ready = ready.and_then(DateTime::from_timestamp_millis).or(message.timestamp)?;
        // Some brokers cut a timestamp to whole seconds.
        let waited = (env.timestamp() - ready - MAX_LATENESS).to_std().unwrap_or_default();
        env.now().checked_add(ttl.max(MIN_TIME_TO_START).saturating_sub(waited))
    }

    fn after_arrival(&self, delivery: &Delivery, env: &Env) -> Option<Instant> {
        let message = delivery.message();
        let ttl = message.ttl.into_iter().chain(self.queue_ttl).min()?;
        let arrival = delivery.arrival().unwrap_or_else(|| env.now());
        let by_clock = || {
            let end = message.headers.get(headers::EXPIRES_AT).and_then(HeaderValue::as_int)?;
            let left = DateTime::from_timestamp_millis(end)? - env.timestamp();
            left.checked_add(&TimeDelta::from_std(env.now() - arrival).ok()?)
        };
        let left = match message.ttl.zip(by_clock()) {
            Some((own, left)) => {
                let by_transit = self.transit(message, arrival).map(|it| own.checked_sub(it));
                match by_transit {
                    _ if left > -MAX_LATENESS => left.to_std().unwrap_or_default(),
                    _ if self.relies_on_clock => return Some(arrival),
                    Some(None) => return Some(arrival),
                    Some(Some(left)) => left,
                    None => ttl,
                }
            }
            None => ttl,
        };
        arrival.checked_add(left.min(ttl).max(MIN_TIME_TO_START))
    }

    /// Returns how much longer a task has been on its way than the fastest one of its publisher.
    fn transit(&self, message: &Message, arrival: Instant) -> Option<Duration> {
        let (publisher, millis) = message.headers.get(headers::SENT)?.as_text()?.split_once(':')?;
        let sent = Duration::from_millis(millis.parse().ok()?);
        let mut all = self.fastest.lock().unwrap_or_else(PoisonError::into_inner);
        let slower = all.get(publisher).and_then(|&(earlier, arrived)| {
            let passed = arrival.checked_duration_since(arrived)?;
            (earlier + passed - passed / DRIFT).checked_sub(sent)
        });
        if slower.is_none() && publisher.len() <= 64 {
            if all.len() >= MAX_PUBLISHERS {
                all.clear();
            }
            all.insert(publisher.to_owned(), (sent, arrival));
        }
        // Less could be the usual spread.
        slower.map(|time| time.saturating_sub(MIN_TIME_TO_START))
    }
}

/// The broker starts its timer after the submitter, so it can deliver a task this late although both clocks are right.
const MAX_LATENESS: TimeDelta = TimeDelta::seconds(1);

/// The broker delivers a task with the time to live zero if a worker is free. Starting it takes a moment.
const MIN_TIME_TO_START: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use postrider_core::{Address, DeliveryInfo, Envelope, Message, Settlement, SettlementSink};

    use super::*;

    #[derive(Debug)]
    struct Nowhere;

    impl SettlementSink for Nowhere {
        fn settle(&self, _tag: u64, _settlement: Settlement) {}
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_of_the_submitter_neither_extends_nor_ends_the_time() {
        let env = Env::simulated(1);
        for (claimed, seconds) in [(4_000, 4), (-20, 0), (60_000, 10), (-60_000, 10), (1 << 62, 10)]
        {
            let end = env.timestamp().timestamp_millis() + claimed;
            let message = Message::new("").with_header(headers::EXPIRES_AT, end);
            let message = message.with_ttl(Duration::from_secs(10));
            let envelope = Arc::new(Envelope::new(Address::queue("q"), message));
            let info = DeliveryInfo::first("q".into());
            let delivery = Delivery::new(envelope, info, 0, Arc::new(Nowhere));
            let left = Expiry::default().of(&delivery, &env).unwrap() - env.now();
            assert_eq!(left.as_secs(), seconds, "{claimed}");
            let on_plain_broker = Expiry::new(None, &Capabilities::minimal()).of(&delivery, &env);
            assert_eq!(
                on_plain_broker < Some(env.now() + MAX_LATENESS.to_std().unwrap()),
                claimed < 0
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_is_slower_than_earlier_ones_of_its_publisher_is_late() {
        // The clock of the submitter is an hour behind, so each task seems to be late.
        let (env, expiry) = (Env::simulated(1), Expiry::default());
        let left = |publisher: &str, sent: u64| {
            let end = env.timestamp().timestamp_millis() - 3_600_000;
            let message = Message::new("").with_header(headers::EXPIRES_AT, end);
            let message =
                message.with_header(headers::SENT, format!("{publisher}:{}", sent * 1_000));
            let message = message.with_ttl(Duration::from_secs(10));
            let envelope = Arc::new(Envelope::new(Address::queue("q"), message));
            let delivery =
                Delivery::new(envelope, DeliveryInfo::first("q".into()), 0, Arc::new(Nowhere));
            (expiry.of(&delivery, &env).unwrap() - env.now()).as_secs()
        };
        assert_eq!(left("a", 100), 10);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!([left("a", 101), left("a", 126), left("a", 130), left("b", 0)], [0, 6, 10, 10]);
    }
}
