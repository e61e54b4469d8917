//! Retries on queues that may not count failures: adopted and provisioned ones.
//!
//! The failed message is acknowledged after the broker has confirmed a copy with the number of failures in a header.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::{
    Capabilities, DeliveryInfo, Envelope, Error, ErrorKind, Escaped, Existing, HeaderValue,
    Headers, MAX_DELAY, Overflow, Publisher, PublisherExt, Queue, QueueKind, Transport,
};
use tokio::time::Instant;
use uuid::Uuid;

use super::overruns::{MAX_MESSAGES, identity};
use crate::{io::is_limited, message::headers};

/// How long no copy is tried after one was not permitted. Each refusal can cost a channel.
const REFUSAL_PAUSE: Duration = Duration::from_secs(300);

/// How a failed message gets its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requeue {
    /// It returns to its queue, which counts the failure.
    Counted,
    /// A copy is published. If that fails, the message stays in the process.
    Copied,
    /// It stays in the process, because a copy would push another message out of a full queue.
    Held,
}

impl Requeue {
    pub(super) fn on(queue: &Existing<Queue>, max_retries: u32, broker: &Capabilities) -> Self {
        let Some(queue) = queue.found() else { return Self::Copied };
        let counts = queue.kind == QueueKind::Quorum
            && match queue.delivery_limit {
                Some(limit) => limit > max_retries,
                None => !broker.drops_at_negative_limit,
            };
        // Before RabbitMQ 4.3, the transport would need delay queues, and cannot do without them.
        if counts && (broker.uncounted_release || !broker.provisioned) {
            Self::Counted
        } else if is_limited(queue) && queue.overflow == Overflow::DropHead {
            Self::Held
        } else {
            Self::Copied
        }
    }
}

/// Returns the failures in the header of a copy; `None` for other messages.
pub(super) fn failures_of_copy(envelope: &Envelope) -> Option<u32> {
    let failures = envelope.message.headers.get(headers::RETRIES)?;
    Some(failures.as_int().and_then(|it| u32::try_from(it).ok()).unwrap_or(0))
}

/// Moves the failures that a copy has in its header to `info`.
pub(super) fn take_failures(envelope: &mut Arc<Envelope>, info: &mut DeliveryInfo) {
    let Some(failures) = failures_of_copy(envelope) else { return };
    Arc::make_mut(envelope).message.headers.remove(headers::RETRIES);
    add_failures(info, failures);
}

pub(super) fn add_failures(info: &mut DeliveryInfo, failures: u32) {
    info.attempt = info.attempt.saturating_add(failures);
    info.failures = info.failures.saturating_add(failures);
    info.header_failures = info.header_failures.saturating_add(failures);
    info.redelivered |= failures > 0;
}

/// The failures of messages that are retried in the process. Their delays can exceed the consumer timeout, after which the
/// broker delivers them again without these failures.
#[derive(Debug, Default)]
pub(super) struct HeldFailures(Mutex<VecDeque<(Uuid, u32)>>);

impl HeldFailures {
    fn records(&self) -> MutexGuard<'_, VecDeque<(Uuid, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, envelope: &Envelope, info: &DeliveryInfo) -> u32 {
        if !info.redelivered || self.records().is_empty() {
            return 0;
        }
        let message = identity(envelope);
        self.records().iter().find(|(it, _)| *it == message).map_or(0, |(_, failures)| *failures)
    }

    /// Zero forgets the message.
    pub(super) fn set(&self, envelope: &Envelope, failures: u32) {
        let message = identity(envelope);
        let mut records = self.records();
        records.retain(|(it, _)| *it != message);
        records.extend((failures > 0).then_some((message, failures)));
        if records.len() > MAX_MESSAGES {
            records.pop_front();
        }
    }
}

/// Whether the next copy would fail too. A full queue also rejects a message, but only the broker's text shows the cause.
fn is_lasting(error: &Error) -> bool {
    let causes = ["ACCESS_REFUSED", "unauthorized-access", "refused for user"];
    matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::Unsupported)
        || causes.iter().any(|cause| error.message().contains(cause))
}

/// Publishes the copies of one consume loop.
#[derive(Debug)]
pub(super) struct Copies {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    /// For copies without and with a delay, which need other permissions.
    refused_until: Mutex<[Option<Instant>; 2]>,
}

impl Copies {
    pub(super) fn new(transport: &Arc<dyn Transport>, publisher: &Arc<dyn Publisher>) -> Self {
        let (transport, publisher) = (Arc::clone(transport), Arc::clone(publisher));
        Self { transport, publisher, refused_until: Mutex::default() }
    }

    /// Returns whether the broker has stored the copy of a message that has just failed.
    pub(super) async fn store(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        delay: Duration,
    ) -> bool {
        let (env, kind) = (self.transport.env(), usize::from(!delay.is_zero()));
        let refusals = || self.refused_until.lock().unwrap_or_else(PoisonError::into_inner);
        let refused_until = refusals()[kind];
        if refused_until.is_some_and(|until| env.now() < until) {
            return false;
        }
        let failures = HeaderValue::Int(i64::from(info.failures) + 1);
        let mut copy = envelope.message.republished_to_queue(
            &info.queue,
            &envelope.address,
            Headers::from_iter([(headers::RETRIES, failures)]),
            self.transport.capabilities(),
        );
        if !delay.is_zero() {
            // The time to live could end the delay early.
            copy.message.ttl = None;
        }
        let Err(error) = self.publisher.publish(copy.after(delay.min(MAX_DELAY))).await else {
            return true;
        };
        let was_refused = is_lasting(&error)
            && refusals()[kind].replace(env.deadline(REFUSAL_PAUSE)) != refused_until;
        if !was_refused {
            tracing::warn!(
                queue = %info.queue, error = %Escaped(&error),
                "copy for a retry not stored; retrying in this process"
            );
        }
        false
    }
}
