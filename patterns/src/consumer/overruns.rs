//! Counts how often the handler of a message has used up the consumer timeout.
//!
//! RabbitMQ 4.3 counts no failure for a revoked delivery, and would repeat it without end. But a revocation also cancels
//! handlers that have just started, so each is charged only with the share of the timeout for which it ran.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::{DeliveryInfo, Envelope};
use uuid::Uuid;

use super::{Decision, RetryPolicy};
use crate::{
    error::{ErrorClass, HandlerError, codes},
    message::derived_id,
};

/// Above this, the message that was cancelled longest ago is forgotten.
pub(super) const MAX_MESSAGES: usize = 10_000;

/// The share of the timeout that counts as all of it, because a handler starts a moment after its delivery.
const FULL_SHARE: f64 = 0.9;

#[derive(Debug, Default)]
pub(super) struct Overruns {
    records: Mutex<VecDeque<Record>>,
    /// Whether a message may have waited for another one of its batch. It is handled alone after its first revocation.
    has_batches: bool,
}

#[derive(Debug, Default)]
struct Record {
    message: Uuid,
    timeout: Duration,
    /// The sum of the shares.
    overruns: f64,
    /// The first attempt that used up the timeout. All later ones count, which includes those of other instances.
    first_attempt: Option<u32>,
}

impl Overruns {
    pub(super) fn new(has_batches: bool) -> Self {
        Self { records: Mutex::default(), has_batches }
    }

    fn records(&self) -> MutexGuard<'_, VecDeque<Record>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a cancelled handler, and returns whether it has used up the timeout.
    pub(super) fn add(
        &self,
        envelope: &Envelope,
        attempt: u32,
        ran: Duration,
        timeout: Duration,
    ) -> bool {
        let message = identity(envelope);
        let mut records = self.records();
        let known = records.iter().position(|record| record.message == message);
        let mut record = known.and_then(|index| records.remove(index)).unwrap_or_default();
        let is_overrun = ran >= timeout.mul_f64(FULL_SHARE);
        if known.is_some() || !self.has_batches {
            if is_overrun {
                record.first_attempt.get_or_insert(attempt);
            }
            record.overruns += if is_overrun { 1.0 } else { ran.div_duration_f64(timeout) };
        }
        if records.len() == MAX_MESSAGES {
            records.pop_front();
        }
        records.push_back(Record { message, timeout, ..record });
        is_overrun
    }

    /// Returns the error of a message whose overruns exceed the retries of `policy`, and forgets the message.
    pub(super) fn take_exhausted(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        policy: Option<&RetryPolicy>,
    ) -> Option<HandlerError> {
        if !info.redelivered || self.records().is_empty() {
            return None;
        }
        let message = identity(envelope);
        let mut records = self.records();
        let index = records.iter().position(|record| record.message == message)?;
        let Record { timeout, overruns, first_attempt, .. } = records[index];
        let attempts = first_attempt.map_or(0, |first| info.attempt.saturating_sub(first));
        let previous_failures = attempts.max(overruns as u32).checked_sub(1)?;
        let why = format!(
            "the handler exceeded the broker's consumer timeout of about {timeout:.0?}; raise the \
             consumer timeout, or split the work"
        );
        let error =
            HandlerError::new(ErrorClass::DeadlineExceeded, why).with_code(codes::CONSUMER_TIMEOUT);
        if policy.is_some_and(|policy| {
            policy.decide(&error, previous_failures, 0.0) != Decision::DeadLetter
        }) {
            return None;
        }
        records.remove(index);
        Some(error)
    }
}

/// Messages of other clients may have no ID.
pub(super) fn identity(Envelope { message, .. }: &Envelope) -> Uuid {
    let [id, correlation_id] = [&message.message_id, &message.correlation_id]
        .map(|id| id.as_deref().unwrap_or_default().as_bytes());
    derived_id([id, correlation_id, &message.body[..]])
}
