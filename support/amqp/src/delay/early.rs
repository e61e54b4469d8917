//! Keeps messages from the application until their delay has ended.
//!
//! A message arrives early if a policy shortens the time to live of delay queues, or if the clock of its publisher is
//! ahead.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use postrider_core::{Escaped, Settlement, SettlementSink};
use tokio::time::{Sleep, sleep};

use super::{
    headers::{Counts, DUE, STRAY},
    retry::{MAX_HOLD, delayed_copy, store_copy},
};
use crate::{Delivered, Subscription};

/// Up to this time, the consumer waits for a message, which is cheaper than a copy and keeps the order.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// Decides about the next message of a consumer.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    timer: Option<Pin<Box<Sleep>>>,
    has_warned: bool,
}

impl Gate {
    /// Waits for a message that is almost due. Returns the rest of its delay if that is too long for waiting.
    pub(crate) fn poll_due(
        &mut self,
        cx: &mut Context<'_>,
        subscription: &Subscription,
        Delivered { envelope, info }: &mut Delivered,
    ) -> Poll<Option<Duration>> {
        let due = envelope.message.headers.get(DUE).filter(|_| *info.queue != *STRAY);
        let Some(due) = due else { return Poll::Ready(None) };
        // All readers of a stream would receive the copy.
        let due = due.as_int().filter(|_| info.offset.is_none()).unwrap_or(0);
        let now = subscription.client().env().timestamp().timestamp_millis();
        let rest = Duration::from_millis(u64::try_from(due.saturating_sub(now)).unwrap_or(0));
        if rest > MAX_WAIT {
            return Poll::Ready(Some(rest));
        }
        if !rest.is_zero() {
            ready!(self.timer.insert(Box::pin(sleep(rest))).as_mut().poll(cx));
        }
        Arc::make_mut(envelope).message.headers.remove(DUE);
        Poll::Ready(None)
    }

    /// Delays a message again, without counting an attempt. It must have been handed out.
    pub(crate) fn postpone(
        &mut self,
        subscription: Arc<Subscription>,
        tag: u64,
        delivered: &Delivered,
        rest: Duration,
    ) {
        let info = &delivered.info;
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                queue = &*info.queue,
                ?rest,
                "a delayed message arrived early; delaying it again. Exempt postrider.delay.* from \
                 policies with `message-ttl`, and synchronize the clocks"
            );
        }
        let counts = Counts { attempts: info.attempt.saturating_sub(1), failures: info.failures };
        let counters = counts.to_headers(info.first_failed);
        let copy = delayed_copy(delivered, counters, rest, subscription.client().capabilities());
        tokio::spawn(async move {
            let Err(error) = store_copy(subscription.client(), copy).await else {
                return subscription.settle(tag, Settlement::Ack);
            };
            tracing::warn!(
                queue = &**subscription.queue(), error = %Escaped(&error),
                "cannot delay an early message again; requeueing it"
            );
            sleep(rest.min(MAX_HOLD)).await;
            subscription.settle(tag, Settlement::Release);
        });
    }
}
