//! When the time to live of a delivered task ends.
//!
//! The broker delivers a task only within that time, but does not say how much of it is left. The clock of the submitter
//! says so, but may be wrong. It therefore counts only where the broker does not contradict it.

use std::time::Duration;

use chrono::{DateTime, TimeDelta};
use postrider_core::{Delivery, Env, HeaderValue};
use tokio::time::Instant;

use crate::message::headers;

/// Returns `None` for a task without a time to live.
pub(super) fn of(delivery: &Delivery, queue_ttl: Option<Duration>, env: &Env) -> Option<Instant> {
    let message = delivery.message();
    let ttl = message.ttl.into_iter().chain(queue_ttl).min()?;
    let arrival = delivery.arrival().unwrap_or_else(|| env.now());
    let left_at_arrival = || {
        let end = message.headers.get(headers::EXPIRES_AT).and_then(HeaderValue::as_int)?;
        let left = DateTime::from_timestamp_millis(end)? - env.timestamp();
        let waited = TimeDelta::from_std(env.now() - arrival).ok()?;
        let left = left.checked_add(&waited).filter(|left| *left > -MAX_LATENESS)?;
        Some(left.to_std().unwrap_or_default())
    };
    let left = message.ttl.and_then(|_| left_at_arrival()).map_or(ttl, |left| left.min(ttl));
    arrival.checked_add(left.max(MIN_TIME_TO_START))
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
            let left = of(&delivery, None, &env).unwrap() - env.now();
            assert_eq!(left.as_secs(), seconds, "{claimed}");
        }
    }
}
