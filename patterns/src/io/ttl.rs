//! Counts the time that a task waits for the broker toward its time to live.
//!
//! The broker starts its timer when the task arrives. A worker sees from the clock of the submitter that the task is late,
//! but a wrong clock has the same effect. The publisher therefore measures its wait, and shortens the time to live.
//!
//! A stalled connection can also make a task start too late. So the publisher checks the connection if it has sent no task with
//! a time to live in the last second. The check costs one round trip. Only the worker can detect a stall after that check.

use std::{pin::pin, sync::Arc, time::Duration};

use chrono::DateTime;
use futures_util::future::BoxFuture;
use postrider_core::{
    Capabilities, Confirm, ConnectionState, Delay, Env, Envelope, Error, ErrorKind, HeaderValue,
    Publisher, PublisherOptions, Result, Transport,
};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::message::{headers, random_id};

/// A shorter wait leaves the time to live as it is.
const NEGLIGIBLE: Duration = Duration::from_millis(100);

/// How often the time to live of a waiting task is corrected.
const SLICE: Duration = Duration::from_millis(250);

/// After this time without a task, the connection may have stalled unnoticed. With more tasks, the workers know their usual
/// transit time.
const TRUSTED_TIME: Duration = Duration::from_secs(1);

/// Removes a time to live that would end the delay early on `broker`. A task still expires, because its worker checks that.
///
/// It is for a message that was stored while the program had another broker. A new one is refused instead.
#[must_use]
pub fn protect_delay(mut envelope: Envelope, broker: &Capabilities) -> Envelope {
    let Envelope { message, delay, .. } = &mut envelope;
    if !delay.is_zero() && broker.delayed_publish == Delay::Queues && message.ttl.take().is_some() {
        let ends = [headers::EXPIRES_AT, headers::START_BY].into_iter();
        if let Some(end) = ends.filter_map(|name| message.headers.get(name)?.as_int()).min() {
            message.headers.set(headers::START_BY, end);
        }
    }
    envelope
}

/// Passes all other messages through.
#[derive(Debug)]
pub(crate) struct TtlPublisher {
    inner: Arc<dyn Publisher>,
    transport: Arc<dyn Transport>,
    /// The clock of [`headers::EXPIRES_AT`].
    clock: Env,
    id: String,
    start: Instant,
    /// When the broker must answer before the next task is sent. `None` if this client may not ask it.
    next_probe: Mutex<Option<Instant>>,
}

impl TtlPublisher {
    /// Opens a publisher with the default options.
    pub(crate) async fn open(
        transport: &Arc<dyn Transport>,
        clock: &Env,
    ) -> Result<Arc<dyn Publisher>> {
        Ok(Self::around(transport.publisher(PublisherOptions::default()).await?, transport, clock))
    }

    pub(crate) fn around(
        inner: Arc<dyn Publisher>,
        transport: &Arc<dyn Transport>,
        clock: &Env,
    ) -> Arc<dyn Publisher> {
        let (id, start) = (random_id(clock).simple().to_string(), clock.now());
        let (transport, clock) = (Arc::clone(transport), clock.clone());
        Arc::new(Self { inner, transport, clock, id, start, next_probe: Mutex::new(Some(start)) })
    }

    async fn send_in_time(&self, envelope: Envelope) -> Result<Confirm> {
        let (start, limit) = (self.clock.now(), PublisherOptions::default().timeout);
        let sending = async {
            self.probe(envelope.address.routing_key()).await?;
            loop {
                let mut sending = pin!(self.inner.send(self.aged(envelope.clone(), start)));
                // A transport that waits for its connection has sent nothing, so the task can be replaced.
                loop {
                    if let Ok(sent) = timeout(SLICE, &mut sending).await {
                        return sent;
                    }
                    if self.transport.health().state != ConnectionState::Connected {
                        break;
                    }
                }
            }
        };
        timeout(limit, sending).await.unwrap_or_else(|_| {
            let why = match self.transport.health().state {
                ConnectionState::Blocked => "the broker takes no publishes",
                ConnectionState::Connected => "the broker does not answer",
                _ => "the connection was not restored in time",
            };
            Err(Error::new(ErrorKind::Unavailable, "publish", why))
        })
    }

    /// Waits for a round trip, because a task that is written to a stalled connection can no longer be corrected.
    async fn probe(&self, queue: &str) -> Result<()> {
        let mut next = self.next_probe.lock().await;
        let Some(due) = *next else { return Ok(()) };
        let answer =
            if self.clock.now() < due { Ok(None) } else { self.transport.queue_info(queue).await };
        *next = match answer {
            Ok(_) => Some(self.clock.deadline(TRUSTED_TIME)),
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            Err(error) => next.filter(|_| error.is_retryable()),
        };
        Ok(())
    }

    fn aged(&self, mut envelope: Envelope, since: Instant) -> Envelope {
        let now = self.clock.now();
        if now - since > NEGLIGIBLE {
            envelope.delay = envelope.delay.saturating_sub(now - since);
        }
        let Envelope { message, delay, .. } = &mut envelope;
        let end = message.headers.get(headers::EXPIRES_AT).and_then(HeaderValue::as_int);
        if let Some((ttl, end)) = message.ttl.zip(end.and_then(DateTime::from_timestamp_millis)) {
            let rest = end + NEGLIGIBLE - self.clock.timestamp_after(*delay);
            match rest.to_std() {
                Ok(rest) if rest >= ttl => {}
                Ok(rest) => message.ttl = Some(rest.saturating_sub(NEGLIGIBLE)),
                Err(_over) => {
                    message.ttl = Some(Duration::ZERO);
                    // A worker could start such a task at the moment of its arrival. This time has passed on any clock.
                    message.headers.set(headers::START_BY, 0);
                }
            }
        }
        let due = (now - self.start).saturating_add(*delay).as_millis();
        message.headers.set(headers::SENT, format!("{}:{due}", self.id));
        envelope
    }
}

// `async_trait` would add an allocation to messages without a time to live.
impl Publisher for TtlPublisher {
    fn send<'s: 'f, 'f>(&'s self, envelope: Envelope) -> BoxFuture<'f, Result<Confirm>>
    where
        Self: 'f,
    {
        let message = &envelope.message;
        if message.ttl.is_none() || message.headers.get(headers::EXPIRES_AT).is_none() {
            return self.inner.send(envelope);
        }
        Box::pin(self.send_in_time(envelope))
    }

    /// No pattern sends tasks with it.
    fn send_batch<'s: 'f, 'f>(
        &'s self,
        envelopes: Vec<Envelope>,
    ) -> BoxFuture<'f, Result<Vec<Confirm>>>
    where
        Self: 'f,
    {
        self.inner.send_batch(envelopes)
    }

    fn flush<'s: 'f, 'f>(&'s self) -> BoxFuture<'f, Result<()>>
    where
        Self: 'f,
    {
        self.inner.flush()
    }
}
