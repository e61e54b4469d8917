use std::{borrow::Cow, fmt, time::Duration};

/// How a queue stores messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum QueueKind {
    /// On one node. Can be transient and exclusive.
    Classic,
    /// Replicated and durable, with a delivery limit.
    Quorum,
    /// An append-only log that consumers read without removing messages.
    Stream,
}

impl fmt::Display for QueueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        })
    }
}

/// What happens when a queue exceeds its maximum length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Overflow {
    /// The oldest message is dead-lettered or dropped.
    #[default]
    DropHead,
    /// The new message is rejected.
    RejectPublish,
}

impl fmt::Display for Overflow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DropHead => "drop-head",
            Self::RejectPublish => "reject-publish",
        })
    }
}

/// Where a queue sends messages that are rejected, expired, delivered too often or over its maximum
/// length.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DeadLetter {
    /// The exchange. The empty name is the default exchange.
    pub exchange: Cow<'static, str>,
    /// The routing key. Default: that of the message.
    pub routing_key: Option<Cow<'static, str>>,
}

impl DeadLetter {
    /// Sends dead letters to `exchange`.
    pub fn to(exchange: impl Into<Cow<'static, str>>) -> Self {
        Self { exchange: exchange.into(), routing_key: None }
    }

    /// Sets [`routing_key`](Self::routing_key).
    #[must_use]
    pub fn with_routing_key(mut self, key: impl Into<Cow<'static, str>>) -> Self {
        self.routing_key = Some(key.into());
        self
    }
}

impl fmt::Display for DeadLetter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.routing_key {
            Some(key) => write!(f, "exchange '{}' with key '{key}'", self.exchange),
            None => write!(f, "exchange '{}'", self.exchange),
        }
    }
}

/// The delay before a failed message is delivered again: `min` times the number of failures, up to
/// `max`.
///
/// Quorum queues of RabbitMQ 4.3 and later also apply it after crashes and lost connections;
/// elsewhere it applies to retries only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RetryDelay {
    /// The delay after the first failure, in whole milliseconds.
    pub min: Duration,
    /// The maximum delay, in whole milliseconds.
    pub max: Duration,
}

impl RetryDelay {
    /// Returns the delay after this number of failures.
    #[must_use]
    pub fn after(self, failures: u32) -> Duration {
        self.min.saturating_mul(failures).min(self.max)
    }
}

impl fmt::Display for RetryDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} per failure, up to {:?}", self.min, self.max)
    }
}

/// A queue to declare.
///
/// # Example
///
/// ```
/// use std::time::Duration;
/// use postrider_core::{DeadLetter, Queue, QueueKind};
///
/// let queue = Queue::durable("invoices")
///     .with_delivery_limit(5)
///     .with_message_ttl(Duration::from_secs(3600))
///     .with_dead_letter(DeadLetter::to("dead_letter_exchange"));
/// assert_eq!(queue.kind, QueueKind::Quorum);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Queue {
    /// The name, at most 255 bytes.
    pub name: Cow<'static, str>,
    /// How the queue stores messages.
    pub kind: QueueKind,
    /// Whether the queue survives a broker restart.
    pub durable: bool,
    /// Whether the queue can be used only by the connection that declared it, and is deleted with
    /// it.
    pub exclusive: bool,
    /// Whether the queue is deleted with its last consumer.
    pub auto_delete: bool,
    /// The time to live of messages, in whole milliseconds. Default: unlimited.
    pub message_ttl: Option<Duration>,
    /// How long the queue exists without consumers, in whole milliseconds. Default: unlimited.
    pub expires: Option<Duration>,
    /// The maximum number of ready messages. Default: unlimited.
    pub max_length: Option<u64>,
    /// The maximum size of ready message bodies in bytes. Default: unlimited.
    pub max_length_bytes: Option<u64>,
    /// What happens at the maximum length. [`with_max_length`](Self::with_max_length) has the default.
    pub overflow: Overflow,
    /// Where dead letters go. Default: they are dropped.
    pub dead_letter: Option<DeadLetter>,
    /// Whether the queue keeps a dead letter until a dead-letter queue has stored it. Kept messages count toward the
    /// maximum length. Needs a quorum queue with [`dead_letter`](Self::dead_letter) and [`Overflow::RejectPublish`].
    /// Default: false; dead letters without a destination are dropped.
    pub at_least_once_dead_letters: bool,
    /// How often a message can fail before it is dead-lettered: with limit N it is delivered at
    /// most N + 1 times. Quorum queues only. Default: 20; `None` is unlimited.
    pub delivery_limit: Option<u32>,
    /// The delay of retries that have none of their own. Quorum queues only. Default: none.
    pub retry_delay: Option<RetryDelay>,
    /// The maximum priority. Classic queues only; quorum queues always have priorities. Default:
    /// none.
    pub max_priority: Option<u8>,
    /// Whether only one consumer receives messages while the others are on standby. Default: false.
    pub single_active_consumer: bool,
    /// Whether the transport may replace this exclusive queue if its name is still locked after a lost connection, as on
    /// a node that is down. The name must be unique, for example by a random ID. Default: false.
    ///
    /// The replacement has the same bindings and consumers, and another name on the broker. The transport still accepts
    /// and reports the declared name, and substitutes the new one in the `reply_to` of the messages that it publishes.
    /// Other clients cannot reach the queue by its former name.
    pub replaceable: bool,
}

impl Queue {
    /// The default delivery limit of quorum queues, as in RabbitMQ.
    pub const DEFAULT_DELIVERY_LIMIT: u32 = 20;

    fn new(name: Cow<'static, str>, kind: QueueKind) -> Self {
        Self {
            name,
            kind,
            durable: true,
            exclusive: false,
            auto_delete: false,
            message_ttl: None,
            expires: None,
            max_length: None,
            max_length_bytes: None,
            overflow: Overflow::default(),
            dead_letter: None,
            at_least_once_dead_letters: false,
            delivery_limit: None,
            retry_delay: None,
            max_priority: None,
            single_active_consumer: false,
            replaceable: false,
        }
    }

    /// Creates a quorum queue.
    pub fn durable(name: impl Into<Cow<'static, str>>) -> Self {
        Self::new(name.into(), QueueKind::Quorum).with_delivery_limit(Self::DEFAULT_DELIVERY_LIMIT)
    }

    /// Creates a durable classic queue.
    pub fn classic(name: impl Into<Cow<'static, str>>) -> Self {
        Self::new(name.into(), QueueKind::Classic)
    }

    /// Creates a transient, exclusive classic queue.
    pub fn exclusive(name: impl Into<Cow<'static, str>>) -> Self {
        let mut queue = Self::classic(name);
        queue.durable = false;
        queue.exclusive = true;
        queue
    }

    /// Creates a stream, which is read from a [`StreamStart`](crate::StreamStart). Settling removes
    /// no messages.
    ///
    /// After a lost connection, a consumer continues to read only if it has a `StreamStart`, or if its transport declared the stream.
    pub fn stream(name: impl Into<Cow<'static, str>>) -> Self {
        Self::new(name.into(), QueueKind::Stream)
    }

    /// Sets [`durable`](Self::durable) to false.
    #[must_use]
    pub fn transient(mut self) -> Self {
        self.durable = false;
        self
    }

    /// Sets [`auto_delete`](Self::auto_delete).
    #[must_use]
    pub fn auto_delete(mut self) -> Self {
        self.auto_delete = true;
        self
    }

    /// Sets [`replaceable`](Self::replaceable).
    #[must_use]
    pub fn replaceable(mut self) -> Self {
        self.replaceable = true;
        self
    }

    /// Sets [`message_ttl`](Self::message_ttl).
    #[must_use]
    pub fn with_message_ttl(mut self, ttl: Duration) -> Self {
        self.message_ttl = Some(ttl);
        self
    }

    /// Sets [`expires`](Self::expires).
    #[must_use]
    pub fn with_expires(mut self, unused: Duration) -> Self {
        self.expires = Some(unused);
        self
    }

    /// Sets [`max_length`](Self::max_length). A durable queue then rejects messages while it is full. To drop the oldest ones instead,
    /// call [`with_overflow`](Self::with_overflow) afterwards.
    #[must_use]
    pub fn with_max_length(mut self, messages: u64) -> Self {
        self.max_length = Some(messages);
        self.losing_nothing()
    }

    /// Sets [`max_length_bytes`](Self::max_length_bytes), and the overflow as [`with_max_length`](Self::with_max_length) does.
    #[must_use]
    pub fn with_max_length_bytes(mut self, bytes: u64) -> Self {
        self.max_length_bytes = Some(bytes);
        self.losing_nothing()
    }

    fn losing_nothing(self) -> Self {
        // A stream removes old segments, and has no other overflow.
        let keeps_messages = self.durable && self.kind != QueueKind::Stream;
        if keeps_messages { self.with_overflow(Overflow::RejectPublish) } else { self }
    }

    /// Sets [`overflow`](Self::overflow).
    #[must_use]
    pub fn with_overflow(mut self, overflow: Overflow) -> Self {
        self.overflow = overflow;
        self
    }

    /// Sets [`dead_letter`](Self::dead_letter).
    #[must_use]
    pub fn with_dead_letter(mut self, dead_letter: DeadLetter) -> Self {
        self.dead_letter = Some(dead_letter);
        self
    }

    /// Sets [`at_least_once_dead_letters`](Self::at_least_once_dead_letters), and the overflow that it needs.
    #[must_use]
    pub fn with_at_least_once_dead_letters(mut self) -> Self {
        self.at_least_once_dead_letters = true;
        self.with_overflow(Overflow::RejectPublish)
    }

    /// Sets [`delivery_limit`](Self::delivery_limit).
    #[must_use]
    pub fn with_delivery_limit(mut self, failures: u32) -> Self {
        self.delivery_limit = Some(failures);
        self
    }

    /// Removes [`delivery_limit`](Self::delivery_limit): a message that crashes its consumer is
    /// redelivered forever.
    #[must_use]
    pub fn without_delivery_limit(mut self) -> Self {
        self.delivery_limit = None;
        self
    }

    /// Sets [`retry_delay`](Self::retry_delay).
    #[must_use]
    pub fn with_retry_delay(mut self, min: Duration, max: Duration) -> Self {
        self.retry_delay = Some(RetryDelay { min, max });
        self
    }

    /// Sets [`max_priority`](Self::max_priority).
    #[must_use]
    pub fn with_max_priority(mut self, highest: u8) -> Self {
        self.max_priority = Some(highest);
        self
    }

    /// Sets [`single_active_consumer`](Self::single_active_consumer).
    #[must_use]
    pub fn single_active_consumer(mut self) -> Self {
        self.single_active_consumer = true;
        self
    }
}

/// The message and consumer counts of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueInfo {
    /// The number of messages ready for delivery.
    pub ready: u64,
    /// The number of unsettled deliveries, if the broker reports it.
    pub unsettled: Option<u64>,
    /// The number of delayed messages, if the broker reports it.
    pub delayed: Option<u64>,
    /// The number of consumers.
    pub consumers: u32,
}

impl QueueInfo {
    /// Creates counts without optional values.
    #[must_use]
    pub const fn new(ready: u64, consumers: u32) -> Self {
        Self { ready, unsettled: None, delayed: None, consumers }
    }
}
