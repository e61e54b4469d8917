//! Returns a message to its queue for later, as a copy.
//!
//! A released message would be delivered again at once, and a retried one would count towards the delivery limit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{
    Delay, DeliveryInfo, Envelope, ErrorKind, Escaped, HeaderValue, Headers, MAX_DELAY, Publisher,
    PublisherExt, Result, Transport,
};
use tokio::time::sleep;

use super::Disposition;
use crate::{error::HandlerError, io::Backoff, message::headers};

/// The longest time for which a message occupies a handler while it waits.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(1);

/// The shortest time for which a postponed message waits in the process, so that its handler cannot spin.
pub(crate) const MIN_HOLD: Duration = Duration::from_millis(1);

/// The delay of a message for other consumers doubles with each pass, because they may be down for long.
const MIN_PASS_DELAY: Duration = Duration::from_millis(50);
const MAX_PASS_DELAY: Duration = Duration::from_secs(30);

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct PutBack {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    /// False after the broker has refused a delay.
    can_delay: AtomicBool,
}

impl PutBack {
    pub(crate) fn new(transport: &Arc<dyn Transport>, publisher: &Arc<dyn Publisher>) -> Self {
        let (transport, publisher) = (Arc::clone(transport), Arc::clone(publisher));
        let can_delay = AtomicBool::new(transport.capabilities().delayed_publish != Delay::None);
        Self { transport, publisher, can_delay }
    }

    /// Leaves a message to the other consumers of its queue.
    pub(crate) async fn pass(&self, envelope: &Envelope, info: &DeliveryInfo) -> Disposition {
        let passes = envelope.message.headers.get(headers::PASSES).and_then(HeaderValue::as_int);
        let passes = passes.and_then(|passes| u32::try_from(passes).ok()).unwrap_or(0);
        let delay = MIN_PASS_DELAY.saturating_mul(2_u32.saturating_pow(passes));
        let headers = Headers::from_iter([(headers::PASSES, i64::from(passes) + 1)]);
        self.copy(envelope, info, headers, delay.min(MAX_PASS_DELAY)).await
    }

    /// The message may return earlier.
    pub(crate) async fn delay(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        delay: Duration,
    ) -> Disposition {
        self.copy(envelope, info, Headers::new(), delay.min(MAX_DELAY)).await
    }

    /// Returns whether the broker has stored the copy. It has the time at which it is due, because it may return earlier.
    pub(super) async fn postpone(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        delay: Duration,
    ) -> bool {
        let until = self.transport.env().timestamp_after(delay).timestamp_millis();
        let headers = Headers::from_iter([(headers::POSTPONED_UNTIL, until)]);
        let stored = self.store(self.copy_of(envelope, info, headers), delay.min(MAX_DELAY)).await;
        if let Err(error) = &stored {
            tracing::warn!(
                queue = %info.queue, error = %Escaped(error),
                "copy of a postponed message not stored; it waits in this process"
            );
        }
        stored.is_ok()
    }

    fn copy_of(
        &self,
        Envelope { message, address, .. }: &Envelope,
        info: &DeliveryInfo,
        mut headers: Headers,
    ) -> Envelope {
        // The queue counts the failures of a copy from zero.
        if info.failures > 0 {
            headers.set(headers::RETRIES, i64::from(info.failures));
        }
        let capabilities = self.transport.capabilities();
        let mut copy = message.republished_to_queue(&info.queue, address, headers, capabilities);
        // The time to live could end the delay early.
        copy.message.ttl = None;
        copy
    }

    async fn copy(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        headers: Headers,
        delay: Duration,
    ) -> Disposition {
        let (copy, capabilities) =
            (self.copy_of(envelope, info, headers), self.transport.capabilities());
        // Boxed, because this future is part of that of each delivery.
        match Box::pin(self.store(copy, delay)).await {
            Ok(()) => Disposition::Ack,
            Err(error) if error.kind() == ErrorKind::Closed => Disposition::Release,
            // The queue is full, or the user may only read it. Where a release counts, it could end in the loss of the message.
            Err(error) if is_refusal(error.kind()) && capabilities.uncounted_release => {
                tracing::debug!(error = %Escaped(&error), "message not put back; releasing it");
                sleep(MAX_HOLD).await;
                Disposition::Release
            }
            Err(error) => {
                let error = error.with_context("purpose", "return the message to its queue");
                Disposition::DeadLetter(HandlerError::from(error))
            }
        }
    }

    async fn store(&self, copy: Envelope, delay: Duration) -> Result<()> {
        if self.can_delay.load(Ordering::Relaxed) {
            match self.publish(copy.clone().after(delay)).await {
                Err(error) if cannot_delay(error.kind()) => {
                    self.can_delay.store(false, Ordering::Relaxed);
                    tracing::warn!(
                        error = %Escaped(&error),
                        "cannot delay messages; those that must wait circulate in their queue"
                    );
                }
                stored => return stored,
            }
        }
        sleep(delay.min(MAX_HOLD)).await;
        self.publish(copy).await
    }

    async fn publish(&self, copy: Envelope) -> Result<()> {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match self.publisher.publish(copy.clone()).await {
                Err(error) if is_outage(error.kind()) => {
                    tracing::warn!(error = %Escaped(&error), "message not put back; retrying");
                    backoff.wait().await;
                }
                stored => return stored,
            }
        }
    }
}

/// Removes the time at which a postponed message is due from its headers.
pub(super) fn take_postponed_until(envelope: &mut Arc<Envelope>) -> Option<DateTime<Utc>> {
    let until = envelope.message.headers.get(headers::POSTPONED_UNTIL)?.as_int();
    Arc::make_mut(envelope).message.headers.remove(headers::POSTPONED_UNTIL);
    DateTime::from_timestamp_millis(until?)
}

/// Delay queues need a permission to declare, or must have been provisioned.
const fn cannot_delay(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unsupported | ErrorKind::Unauthorized | ErrorKind::NotFound)
}

const fn is_refusal(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Rejected | ErrorKind::Unauthorized)
}

const fn is_outage(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unavailable | ErrorKind::TimedOut | ErrorKind::Unknown)
}

#[cfg(test)]
mod tests {
    use postrider_core::{Address, Confirm, Message, Verdict};
    use postrider_transport_inmemory::InMemory;

    use super::*;

    #[derive(Debug)]
    struct FullQueue;

    #[async_trait::async_trait]
    impl Publisher for FullQueue {
        async fn send(&self, _: Envelope) -> Result<Confirm> {
            Ok(Confirm::ready(Verdict::Rejected("the queue is full".into())))
        }

        async fn send_batch(&self, _: Vec<Envelope>) -> Result<Vec<Confirm>> {
            unreachable!("copies are sent singly")
        }

        async fn flush(&self) -> Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn releases_a_message_whose_copy_is_refused() {
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").unwrap());
        let put_back = PutBack::new(&transport, &(Arc::new(FullQueue) as Arc<dyn Publisher>));
        let envelope = Envelope::new(Address::queue("celery"), Message::new(""));
        let start = transport.env().now();
        let disposition = put_back.pass(&envelope, &DeliveryInfo::first("celery".into())).await;
        assert!(matches!(disposition, Disposition::Release), "{disposition:?}");
        assert_eq!(start.elapsed(), MAX_HOLD);
    }
}
