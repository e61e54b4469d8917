//! What a message takes from one delivery to the next: in the headers of its copy, or else in the memory of this process.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::DateTime;
use postrider_core::{DeliveryInfo, Env, Envelope, HeaderValue, Headers};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    Disposition,
    overruns::{MAX_MESSAGES, identity},
};
use crate::message::headers;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Carried {
    /// The failures that no queue has counted.
    pub(super) failures: u32,
    /// How long it has waited for another consumer. A sum of delays, which needs no common clock.
    pub(super) waited: Duration,
    /// The rest of a postponement, if the broker could not delay the copy.
    pub(super) early_by: Option<Duration>,
    /// The end of the time to live of a task.
    pub(super) expires: Option<Instant>,
    /// Since when it has waited for a handler, in milliseconds since 1970.
    pub(super) unhandled_since: Option<i64>,
    /// Set while it is a [scout](super::unhandled).
    pub(super) visits: Option<i64>,
    /// See [`Received::direct_arrival`](super::Received::direct_arrival).
    pub(super) direct_arrival: Option<(Instant, Duration)>,
}

impl Carried {
    /// Removes the headers of a copy. Other messages are not cloned.
    pub(super) fn take(envelope: &mut Arc<Envelope>, env: &Env) -> Self {
        let mut take = |name| {
            let number = envelope.message.headers.get(name)?.as_int();
            Arc::make_mut(envelope).message.headers.remove(name);
            number
        };
        let time_until = |millis| {
            let time = DateTime::from_timestamp_millis(millis)?;
            Some((time - env.timestamp()).to_std().unwrap_or_default())
        };
        let (until, delayed) = (take(headers::POSTPONED_UNTIL), take(headers::DELAYED_UNTIL));
        let waited = take(headers::WAITED_MS).and_then(|it| u64::try_from(it).ok());
        Self {
            failures: take(headers::RETRIES).and_then(|it| u32::try_from(it).ok()).unwrap_or(0),
            waited: Duration::from_millis(waited.unwrap_or(0)),
            early_by: until.filter(|_| until != delayed).and_then(time_until),
            expires: take(headers::START_BY).and_then(time_until).map(|it| env.deadline(it)),
            unhandled_since: take(headers::UNHANDLED_SINCE),
            visits: take(headers::VISITS),
            direct_arrival: take(headers::OWN_CLOCK)
                .map(|delay| (env.now(), Duration::from_millis(delay.unsigned_abs()))),
        }
    }

    pub(super) fn to_headers(self, env: &Env) -> Headers {
        let millis_after = |time| env.timestamp_after(time).timestamp_millis();
        let ttl = self.expires.map(|time| time.saturating_duration_since(env.now()));
        let waited = i64::try_from(self.waited.as_millis()).unwrap_or(i64::MAX);
        let numbers = [
            (headers::RETRIES, (self.failures > 0).then_some(self.failures.into())),
            (headers::WAITED_MS, (waited > 0).then_some(waited)),
            (headers::POSTPONED_UNTIL, self.early_by.map(millis_after)),
            (headers::START_BY, ttl.map(millis_after)),
            (headers::UNHANDLED_SINCE, self.unhandled_since),
            (headers::VISITS, self.visits),
        ];
        numbers.into_iter().filter_map(|(name, number)| Some((name, number?))).collect()
    }
}

/// Notes that the broker delays a postponed copy for its whole time, which a wrong clock must then not prolong. The mark repeats
/// that time, because a consumer that does not know it passes it on to later copies.
pub(super) fn mark_delayed(headers: &mut Headers) {
    if let Some(until) = headers.get(headers::POSTPONED_UNTIL).and_then(HeaderValue::as_int) {
        headers.set(headers::DELAYED_UNTIL, until);
    }
}

/// Counts in `headers` that a message was left to other consumers, if it was.
pub(super) fn count_pass(disposition: &Disposition, envelope: &Envelope, headers: &mut Headers) {
    if matches!(disposition, Disposition::Pass) {
        let passes = envelope.message.headers.get(headers::PASSES).and_then(HeaderValue::as_int);
        headers.set(headers::PASSES, passes.unwrap_or(0).max(0).saturating_add(1));
    }
}

/// Returns the failures in the header of a copy; `None` for other messages.
pub(super) fn failures_of_copy(envelope: &Envelope) -> Option<u32> {
    u32::try_from(envelope.message.headers.get(headers::RETRIES)?.as_int()?).ok()
}

/// Adds failures that the queue has not counted.
pub(super) fn add_failures(info: &mut DeliveryInfo, failures: u32) {
    info.attempt = info.attempt.saturating_add(failures);
    info.failures = info.failures.saturating_add(failures);
    info.header_failures = info.header_failures.saturating_add(failures);
}

/// What a message without a copy would lose when it returns to its queue, for example after the consumer timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Memo {
    /// In addition to those of the delivery.
    pub(super) failures: u32,
    pub(super) waited: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Memos(Mutex<VecDeque<(Uuid, Memo)>>);

impl Memos {
    fn records(&self) -> MutexGuard<'_, VecDeque<(Uuid, Memo)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, envelope: &Envelope, info: &DeliveryInfo) -> Option<Memo> {
        if !info.redelivered || self.records().is_empty() {
            return None;
        }
        let message = identity(envelope);
        self.records().iter().find(|(it, _)| *it == message).map(|(_, memo)| *memo)
    }

    pub(super) fn set(&self, envelope: &Envelope, memo: Option<Memo>) {
        let message = identity(envelope);
        let mut records = self.records();
        records.retain(|(it, _)| *it != message);
        records.extend(memo.map(|memo| (message, memo)));
        if records.len() > MAX_MESSAGES {
            records.pop_front();
        }
    }
}
