//! The differences between versions of RabbitMQ.

use postrider_core::{Capabilities, Delay, ReplyMode};

/// RabbitMQ's default for `max_message_size`, in bytes.
const MAX_MESSAGE_SIZE: u64 = 16 * 1024 * 1024;

/// A version of RabbitMQ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The major version.
    pub major: u16,
    /// The minor version.
    pub minor: u16,
}

impl Version {
    /// Parses a version such as `4.3.6`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let major = parts.next()?.parse().ok()?;
        let minor = parts.next()?.parse().ok()?;
        Some(Self { major, minor })
    }

    /// Whether quorum queues distinguish failures from released deliveries, and have 32 priorities.
    #[must_use]
    pub const fn counts_failures_separately(self) -> bool {
        self.major > 4 || (self.major == 4 && self.minor >= 3)
    }

    /// Whether quorum queues can delay failed messages.
    #[must_use]
    pub const fn delays_retries(self) -> bool {
        self.counts_failures_separately()
    }

    /// Whether a consumer that exceeds the delivery acknowledgement timeout is cancelled. Earlier
    /// versions close its channel.
    #[must_use]
    pub const fn cancels_slow_consumers(self) -> bool {
        self.counts_failures_separately()
    }

    /// Whether the broker converts addresses of reply queues between AMQP 0.9.1 and AMQP 1.0.
    #[must_use]
    pub const fn converts_reply_addresses(self) -> bool {
        self.major > 4 || (self.major == 4 && self.minor >= 2)
    }

    /// Whether direct reply-to is supported over AMQP 1.0.
    #[must_use]
    pub const fn has_direct_replies(self) -> bool {
        self.converts_reply_addresses()
    }

    /// Whether quorum queues can dead-letter at least once. Earlier versions ignore the argument.
    pub(crate) const fn keeps_dead_letters(self) -> bool {
        self.major > 3 || (self.major == 3 && self.minor >= 10)
    }

    /// Whether the exclusive queues of an unreachable node remain, with their bindings, until it returns.
    pub(crate) const fn keeps_unreachable_queues(self) -> bool {
        self.major > 4 || (self.major == 4 && self.minor >= 2)
    }

    /// See [`Capabilities::drops_at_negative_limit`].
    pub(crate) const fn drops_at_negative_limit(self) -> bool {
        self.major < 4
    }

    /// The capabilities that both protocols support.
    #[must_use]
    pub fn capabilities(self) -> Capabilities {
        let mut capabilities = Capabilities::minimal();
        capabilities.topology = true;
        capabilities.delayed_publish = Delay::Queues;
        capabilities.delayed_retry = Delay::Queues;
        capabilities.priority_levels = match self.major {
            ..4 => 0,
            _ if self.counts_failures_separately() => 32,
            _ => 2,
        };
        capabilities.drops_at_negative_limit = self.drops_at_negative_limit();
        capabilities.delivery_limit = true;
        capabilities.uncounted_release = self.counts_failures_separately();
        capabilities.exact_attempts = false;
        capabilities.streams = true;
        capabilities.cluster = true;
        capabilities.max_message_size = Some(MAX_MESSAGE_SIZE);
        capabilities.reply_mode = ReplyMode::TemporaryQueue;
        capabilities.exclusive_consumers = true;
        capabilities.nested_headers = true;
        capabilities.reject_reason = false;
        capabilities
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_compares_versions() {
        let newest = Version::parse("4.3.6").unwrap();
        assert_eq!(newest, Version { major: 4, minor: 3 });
        assert!(newest.capabilities().uncounted_release);
        let older = Version::parse("4.0.5").unwrap();
        assert_eq!(older.capabilities().priority_levels, 2);
        assert!(older < newest);
        assert_eq!(Version::parse("4"), None);
        assert_eq!(Version::parse(""), None);
    }
}
