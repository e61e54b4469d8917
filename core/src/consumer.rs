use std::{
    borrow::Cow,
    fmt,
    ops::RangeInclusive,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::{
    StreamExt,
    stream::{BoxStream, Stream},
};

use crate::{Delivery, Error, ErrorKind, Result, check_name};

/// RabbitMQ takes the milliseconds as a 32-bit number.
const TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(49 * 24 * 3_600);

/// The position from which a stream queue is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamStart {
    /// Only messages published from now on.
    Next,
    /// The oldest retained message.
    First,
    /// The last chunk that was written. It may contain several messages.
    Last,
    /// The message at this offset, or the next retained one.
    Offset(u64),
    /// The first message at or after this time, in whole seconds. Earlier messages of its chunk may
    /// be delivered, too.
    Time(DateTime<Utc>),
}

/// Options of a consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerOptions {
    /// The maximum number of unsettled deliveries. Default: 200. Zero is an error.
    pub prefetch: u16,
    /// Lets the transport raise the prefetch up to this number while deliveries are acknowledged quickly. It returns the
    /// surplus when they become slow. PostgreSQL, SQLite and NATS do so, and RabbitMQ 4.3 for quorum queues. Default: none.
    pub max_prefetch: Option<u16>,
    /// The name shown by the broker's tools. Default: generated.
    pub name: Option<Cow<'static, str>>,
    /// Whether the queue can have no other consumer. Default: false.
    pub exclusive: bool,
    /// Where to start reading a stream. After a lost connection, the consumer continues from the
    /// first unsettled message. Default: [`StreamStart::Next`].
    pub start: Option<StreamStart>,
    /// The consumer timeout: how long a delivery from a quorum queue may stay unsettled before it is
    /// [revoked](crate::Revocation), from 1 second to 49 days. Time in the prefetch counts. Default: that of the queue or
    /// the broker, 30 minutes in RabbitMQ.
    ///
    /// It needs RabbitMQ 4.3, PostgreSQL, SQLite or the in-memory broker. On others, consuming fails with [`ErrorKind::Unsupported`].
    pub timeout: Option<Duration>,
}

impl Default for ConsumerOptions {
    fn default() -> Self {
        Self {
            prefetch: 200,
            max_prefetch: None,
            name: None,
            exclusive: false,
            start: None,
            timeout: None,
        }
    }
}

impl ConsumerOptions {
    /// Sets [`prefetch`](Self::prefetch).
    #[must_use]
    pub const fn with_prefetch(mut self, deliveries: u16) -> Self {
        self.prefetch = deliveries;
        self
    }

    /// Sets [`max_prefetch`](Self::max_prefetch).
    #[must_use]
    pub const fn with_max_prefetch(mut self, deliveries: u16) -> Self {
        self.max_prefetch = Some(deliveries);
        self
    }

    /// Sets [`name`](Self::name).
    #[must_use]
    pub fn with_name(mut self, name: impl Into<Cow<'static, str>>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets [`exclusive`](Self::exclusive).
    #[must_use]
    pub const fn exclusive(mut self) -> Self {
        self.exclusive = true;
        self
    }

    /// Sets [`timeout`](Self::timeout).
    #[must_use]
    pub const fn with_timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Checks the options. For transports.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for a prefetch of zero or a timeout out of range, and those of [`check_name`].
    pub fn check(&self) -> Result<()> {
        check_name("consume", self.name.as_deref().unwrap_or_default())?;
        if self.prefetch == 0 {
            let why = "the prefetch is 0; set at least 1";
            return Err(Error::new(ErrorKind::Invalid, "consume", why));
        }
        if let Some(timeout) = self.timeout.filter(|timeout| !TIMEOUTS.contains(timeout)) {
            let why = format!("the consumer timeout is {timeout:?}; set 1 second to 49 days");
            return Err(Error::new(ErrorKind::Invalid, "consume", why));
        }
        Ok(())
    }

    /// Sets [`start`](Self::start).
    #[must_use]
    pub const fn starting_at(mut self, start: StreamStart) -> Self {
        self.start = Some(start);
        self
    }
}

/// A stream of deliveries from one queue.
///
/// It continues after a lost connection, and ends when the transport is closed or with an error.
///
/// Dropping the consumer returns prefetched messages to the queue. Received deliveries can still be
/// settled.
pub struct Consumer(BoxStream<'static, Result<Delivery>>);

impl Consumer {
    /// Creates a consumer from a stream that stops it when dropped. For transports.
    pub fn new(deliveries: impl Stream<Item = Result<Delivery>> + Send + 'static) -> Self {
        Self(deliveries.fuse().boxed())
    }

    /// Receives the next delivery. Returns `None` when the consumer has ended.
    ///
    /// Cancellation safe: no delivery is lost.
    ///
    /// # Errors
    ///
    /// The reason why the consumer ended, for example
    /// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the queue was deleted.
    pub async fn recv(&mut self) -> Option<Result<Delivery>> {
        self.0.next().await
    }
}

impl Stream for Consumer {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}
