//! Copies that take the place of a message in its queue, for later.
//!
//! A released message would be delivered again at once, and a retried one would count toward the delivery limit. The
//! original is acknowledged after the broker has confirmed the copy.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::{
    Delay, DeliveryInfo, Envelope, Error, ErrorKind, Escaped, Headers, Publisher, PublisherExt,
    Result, Transport,
};
use tokio::time::Instant;

use super::disposition::{Refusal, is_lasting};
use crate::background::Failures;

/// How long no copy is tried after one was not permitted. Each refusal can cost a channel.
const REFUSAL_PAUSE: Duration = Duration::from_secs(300);

/// The limits of a queue that drops its oldest message when it is full.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Capacity {
    pub(super) messages: Option<u64>,
    pub(super) bytes: Option<u64>,
}

impl Capacity {
    /// A tenth stays free, because the queue may grow during a delay. Of its bytes half does, because they are estimated.
    fn has_room(self, ready: u64, message_bytes: usize) -> bool {
        let bytes = ready.saturating_mul(message_bytes as u64);
        self.messages.is_none_or(|max| ready < max - max / 10)
            && self.bytes.is_none_or(|max| bytes < max.div_ceil(2))
    }
}

/// Publishes the copies of one consume loop.
#[derive(Debug)]
pub(super) struct Copies {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    capacity: Option<Capacity>,
    /// For copies without and with a delay, which need other permissions.
    routes: [Route; 2],
}

#[derive(Debug, Default)]
struct Route {
    failures: Failures,
    /// The last lasting refusal, and until when it applies.
    refused: Mutex<Option<(Refused, Instant)>>,
}

impl Route {
    fn refused(&self) -> MutexGuard<'_, Option<(Refused, Instant)>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Refused {
    pub(super) refusal: Refusal,
    pub(super) error: Arc<Error>,
}

impl Copies {
    pub(super) fn new(
        transport: &Arc<dyn Transport>,
        publisher: &Arc<dyn Publisher>,
        capacity: Option<Capacity>,
    ) -> Self {
        let (transport, publisher) = (Arc::clone(transport), Arc::clone(publisher));
        Self { transport, publisher, capacity, routes: Default::default() }
    }

    /// Makes one attempt to store a copy with these additional headers.
    pub(super) async fn store(
        &self,
        Envelope { message, address, .. }: &Envelope,
        info: &DeliveryInfo,
        headers: Headers,
        (delay, keeps_ttl): (Duration, bool),
    ) -> Result<(), Refused> {
        let (env, capabilities) = (self.transport.env(), self.transport.capabilities());
        let route = &self.routes[usize::from(!delay.is_zero())];
        if let Some((refused, _)) = route.refused().as_ref().filter(|it| env.now() < it.1) {
            return Err(refused.clone());
        }
        if !delay.is_zero() && capabilities.delayed_publish == Delay::None {
            let error = Error::new(ErrorKind::Unsupported, "publish", "the broker has no delays");
            return Err(Refused { refusal: Refusal::NoDelay, error: Arc::new(error) });
        }
        let mut copy = message.republished_to_queue(&info.queue, address, headers, capabilities);
        // It could end the delay early.
        copy.message.ttl = copy.message.ttl.filter(|_| keeps_ttl && delay.is_zero());
        let Err(error) = self.publish(copy.after(delay), &info.queue).await else {
            route.failures.end();
            return Ok(());
        };
        let refusal = Refusal::of(&error, !delay.is_zero());
        if refusal != Refusal::Closed && route.failures.is_first() {
            tracing::warn!(
                queue = %info.queue, ?delay, error = %Escaped(&error),
                "copy for later not stored; messages wait in this process, or circulate in their queue"
            );
        }
        let refused = Refused { refusal, error: Arc::new(error) };
        if is_lasting(&refused.error) {
            *route.refused() = Some((refused.clone(), env.deadline(REFUSAL_PAUSE)));
        }
        Err(refused)
    }

    async fn publish(&self, copy: Envelope, queue: &str) -> Result<()> {
        if let Some(capacity) = self.capacity
            && let Some(info) = self.transport.queue_info(queue).await?
            && !capacity.has_room(info.ready, copy.message.body.len())
        {
            let why = "the queue is nearly full, and a copy could push out its oldest message";
            return Err(Error::new(ErrorKind::Rejected, "publish", why));
        }
        self.publisher.publish(copy).await
    }
}
