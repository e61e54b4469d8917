use std::fmt;

use crate::HeaderValue;

/// How messages are delayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Delay {
    /// By the broker, with millisecond precision.
    Native,
    /// By delay queues, in which messages expire after the delay.
    Queues,
    /// Not supported: publishing with a delay is an error.
    None,
}

/// How replies to requests are received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReplyMode {
    /// An exclusive queue with a fixed name. After a loss, it is locked until the broker notices.
    ///
    /// This is the default in memory and on SQLite, PostgreSQL and NATS. RabbitMQ supports it too. There, the queue
    /// keeps its name after a reconnect, unless the name is still locked.
    ExclusiveQueue,
    /// An exclusive queue with a new name on each connection, so a reconnect never waits for the old queue to be unlocked.
    ///
    /// This is the default on RabbitMQ, over both protocols.
    TemporaryQueue,
    /// Direct reply-to, without a queue. Replies are lost if they cannot be delivered immediately.
    ///
    /// It needs RabbitMQ 4.2 or later over AMQP 1.0, and is the default there if the topology is provisioned. The server gets no
    /// error for a lost reply. An RPC client has room for twice as many replies as its `max_in_flight`, at most 65,535.
    Direct,
}

/// A part of the model of queues and exchanges that a transport can lack. Read it with [`Capabilities::has`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Capability {
    /// Declaring queues, exchanges and bindings.
    Topology,
    /// Bindings that are known to exist.
    Bindings,
    /// Exclusive and auto-delete queues.
    TemporaryQueues,
    /// [`Transport::queue_info`](crate::Transport::queue_info).
    QueueCounts,
    /// Queues with a [single active consumer](crate::Queue::single_active_consumer).
    SingleActiveConsumers,
    /// Queues that [forward](crate::Queue::with_dead_letter) their rejected and expired messages.
    DeadLettering,
    /// Exchanges that route by [headers](crate::Exchange::headers).
    HeadersExchanges,
    /// Queues with a maximum number of messages or bytes.
    LengthLimits,
}

impl Capability {
    /// All of them. Later versions can have more.
    pub const ALL: &[Self] = &[
        Self::Topology,
        Self::Bindings,
        Self::TemporaryQueues,
        Self::QueueCounts,
        Self::SingleActiveConsumers,
        Self::DeadLettering,
        Self::HeadersExchanges,
        Self::LengthLimits,
    ];

    /// The name of its field in [`Capabilities`], which errors use.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Topology => "topology",
            Self::Bindings => "bindings",
            Self::TemporaryQueues => "temporary_queues",
            Self::QueueCounts => "queue_counts",
            Self::SingleActiveConsumers => "single_active_consumers",
            Self::DeadLettering => "dead_lettering",
            Self::HeadersExchanges => "headers_exchanges",
            Self::LengthLimits => "length_limits",
        }
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The features that a transport and its broker support.
///
/// Patterns emulate missing features, or fail at their start with [`Unsupported`](crate::ErrorKind::Unsupported).
/// A transport with [`topology`](Self::topology) has each [`Capability`], unless it sets the field to `Some(false)`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Whether queues, exchanges and bindings can be declared.
    pub topology: bool,
    /// Whether the bindings of a declared topology are known to exist; `None` if that follows from
    /// [`topology`](Self::topology). Read it with [`has_bindings`](Self::has_bindings).
    pub bindings: Option<bool>,
    /// [`Capability::TemporaryQueues`]; `None` if that follows from `topology`.
    pub temporary_queues: Option<bool>,
    /// [`Capability::QueueCounts`]; `None` if that follows from `topology`.
    pub queue_counts: Option<bool>,
    /// [`Capability::SingleActiveConsumers`]; `None` if that follows from `topology`.
    pub single_active_consumers: Option<bool>,
    /// [`Capability::DeadLettering`]; `None` if that follows from `topology`.
    pub dead_lettering: Option<bool>,
    /// [`Capability::HeadersExchanges`]; `None` if that follows from `topology`.
    pub headers_exchanges: Option<bool>,
    /// [`Capability::LengthLimits`]; `None` if that follows from `topology`.
    pub length_limits: Option<bool>,
    /// Whether an operator creates the queues and exchanges, although the broker supports [`topology`](Self::topology).
    /// Declaring then only checks that they exist, except exclusive and auto-delete ones.
    pub provisioned: bool,
    /// How published messages are delayed.
    pub delayed_publish: Delay,
    /// How retries are delayed.
    pub delayed_retry: Delay,
    /// The number of priorities of a quorum queue.
    pub priority_levels: u8,
    /// Whether quorum queues count failures and have a delivery limit.
    pub delivery_limit: bool,
    /// Whether releasing a delivery does not count toward the delivery limit.
    pub uncounted_release: bool,
    /// Whether [`DeliveryInfo::attempt`](crate::DeliveryInfo::attempt) is exact on classic queues.
    pub exact_attempts: bool,
    /// Whether stream queues are supported.
    pub streams: bool,
    /// The maximum body size in bytes; `None` if it is unlimited.
    pub max_message_size: Option<u64>,
    /// The most efficient reply mode. [`ReplyMode::ExclusiveQueue`] requires only
    /// [`topology`](Self::topology).
    pub reply_mode: ReplyMode,
    /// Whether a consumer can be exclusive.
    pub exclusive_consumers: bool,
    /// Whether all headers can be lists and maps, not only those that begin with `x-`.
    pub nested_headers: bool,
    /// Whether dead letters have the reason for the rejection in the header `postrider-reason`.
    pub reject_reason: bool,
    /// Whether queues can be [read without consuming them](crate::Transport::browser). Such a broker must also count
    /// [unsettled](crate::QueueInfo::unsettled) messages.
    pub browsing: bool,
    /// Whether a queue with the delivery limit -1 drops each message that returns to it, as on RabbitMQ 3.
    /// Later versions take -1 for no limit.
    pub drops_at_negative_limit: bool,
    /// Whether the broker can be a cluster, in which a classic queue is down with its node while the connection works.
    pub cluster: bool,
    /// For the patterns: set by the layer that holds their options, so that they notice a decorator that hides it.
    #[doc(hidden)]
    pub is_wrapped_in_options: bool,
    /// For the patterns: set for a broker in memory that a program has chosen by its URL. No durable store admits it.
    #[doc(hidden)]
    pub ends_with_process: bool,
}

impl Capabilities {
    /// Only publishing and consuming.
    #[must_use]
    pub const fn minimal() -> Self {
        Self {
            topology: false,
            bindings: None,
            temporary_queues: None,
            queue_counts: None,
            single_active_consumers: None,
            dead_lettering: None,
            headers_exchanges: None,
            length_limits: None,
            provisioned: false,
            delayed_publish: Delay::None,
            delayed_retry: Delay::None,
            priority_levels: 0,
            delivery_limit: false,
            uncounted_release: false,
            exact_attempts: false,
            streams: false,
            max_message_size: None,
            reply_mode: ReplyMode::ExclusiveQueue,
            exclusive_consumers: false,
            nested_headers: false,
            reject_reason: false,
            browsing: false,
            drops_at_negative_limit: false,
            cluster: false,
            is_wrapped_in_options: false,
            ends_with_process: false,
        }
    }

    /// Returns the field of `capability`, or its default.
    #[must_use]
    pub fn has(&self, capability: Capability) -> bool {
        let field = match capability {
            Capability::Topology => None,
            Capability::Bindings => self.bindings,
            Capability::TemporaryQueues => self.temporary_queues,
            Capability::QueueCounts => self.queue_counts,
            Capability::SingleActiveConsumers => self.single_active_consumers,
            Capability::DeadLettering => self.dead_lettering,
            Capability::HeadersExchanges => self.headers_exchanges,
            Capability::LengthLimits => self.length_limits,
        };
        field.unwrap_or(self.topology)
    }

    /// Withdraws `capability`. Withdrawing `topology` also withdraws those that follow from it.
    #[must_use]
    pub const fn without(mut self, capability: Capability) -> Self {
        match capability {
            Capability::Topology => self.topology = false,
            Capability::Bindings => self.bindings = Some(false),
            Capability::TemporaryQueues => self.temporary_queues = Some(false),
            Capability::QueueCounts => self.queue_counts = Some(false),
            Capability::SingleActiveConsumers => self.single_active_consumers = Some(false),
            Capability::DeadLettering => self.dead_lettering = Some(false),
            Capability::HeadersExchanges => self.headers_exchanges = Some(false),
            Capability::LengthLimits => self.length_limits = Some(false),
        }
        self
    }

    /// Returns [`bindings`](Self::bindings), or its default.
    #[must_use]
    pub fn has_bindings(&self) -> bool {
        self.has(Capability::Bindings)
    }

    /// See [`nested_headers`](Self::nested_headers).
    pub(crate) fn supports_header(&self, name: &str, value: &HeaderValue) -> bool {
        let is_nested = matches!(value, HeaderValue::List(_) | HeaderValue::Map(_));
        !is_nested || self.nested_headers || name.starts_with("x-")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_capability_follows_from_topology_unless_it_is_withdrawn() {
        let full = Capabilities { topology: true, ..Capabilities::minimal() };
        for &withdrawn in Capability::ALL {
            assert!(full.has(withdrawn) && !Capabilities::minimal().has(withdrawn), "{withdrawn}");
            let rest = full.clone().without(withdrawn);
            for &other in Capability::ALL {
                let is_kept = other != withdrawn && withdrawn != Capability::Topology;
                assert_eq!(rest.has(other), is_kept, "{other} without {withdrawn}");
            }
        }
    }
}
