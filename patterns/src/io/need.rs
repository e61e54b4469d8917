//! What each pattern needs from its transport. `docs/brokers.md` has the result for each broker.

use postrider_core::{
    Capabilities,
    Capability::{
        self, Bindings, DeadLettering, HeadersExchanges, LengthLimits, QueueCounts,
        SingleActiveConsumers, TemporaryQueues,
    },
    Error, ErrorKind, Result, Transport,
};

use super::exchange_watch::innermost;

/// A queue whose failed messages go to a dead-letter queue of limited size.
const DEAD_LETTERS: &[Capability] = &[DeadLettering, LengthLimits];

/// A queue for each instance, which drops old broadcasts.
const BROADCASTS: &[Capability] = &[TemporaryQueues, Bindings, LengthLimits];

/// Broadcasts, and a durable queue that is read without emptying it.
const RETAINED_BROADCASTS: &[Capability] = &[TemporaryQueues, Bindings, LengthLimits, QueueCounts];

/// Partitions, and counts to find the queues of another ordering.
const PARTITIONS: &[Capability] = &[QueueCounts, Bindings, HeadersExchanges, SingleActiveConsumers];

/// The capabilities without which a pattern would lose messages, or fail after its start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Need {
    /// The subject of the error message.
    pattern: &'static str,
    always: &'static [Capability],
    /// Arguments of its durable queues. On a broker without `topology`, an operator configures those queues.
    to_declare: &'static [Capability],
}

impl Need {
    pub(crate) const WORK_QUEUE: Self = Self::declaring("a work queue", DEAD_LETTERS);
    pub(crate) const WORKER: Self = Self::declaring("a worker", DEAD_LETTERS);
    pub(crate) const TRACKING: Self = Self::new("tracking a task", &[TemporaryQueues]);
    pub(crate) const CANCELLING: Self = Self::new("cancelling a task", BROADCASTS);
    pub(crate) const TASK_NOTICES: Self = Self::new(
        "the status queue of stored tasks",
        &[QueueCounts, Bindings, HeadersExchanges, DeadLettering, LengthLimits],
    );

    pub(crate) const EVENTS: Self = Self::bindings("publishing an event");
    pub(crate) const SUBSCRIPTION: Self = Self::declaring("a subscription", DEAD_LETTERS);
    pub(crate) const ORDERED_SUBSCRIPTION: Self =
        Self { to_declare: DEAD_LETTERS, ..Self::new("an ordered subscription", PARTITIONS) };
    pub(crate) const EPHEMERAL_SUBSCRIPTION: Self =
        Self::new("an ephemeral subscription", BROADCASTS);
    pub(crate) const MIGRATION: Self =
        Self { pattern: "a migration", ..Self::ORDERED_SUBSCRIPTION };
    pub(crate) const EVENT_TAP: Self =
        Self::new("a tap of events", &[TemporaryQueues, Bindings, DeadLettering, LengthLimits]);

    pub(crate) const RPC_CLIENT: Self = Self::new("an RPC client", &[TemporaryQueues]);
    pub(crate) const RPC_SERVER: Self = Self::new("an RPC server", BROADCASTS);
    pub(crate) const GATHERING: Self = Self::new("gathering replies", &[QueueCounts]);
    pub(crate) const BUS_HANDLER: Self =
        Self::declaring("a command or query handler", &[LengthLimits]);
    pub(crate) const PUBLISHED_RESULTS: Self =
        Self::new("receiving published results", &[TemporaryQueues, Bindings]);
    pub(crate) const STANDBY: Self = Self::new("a standby queue", RETAINED_BROADCASTS);

    #[cfg(feature = "routing")]
    pub(crate) const ROUTING: Self = Self::declaring("routing", DEAD_LETTERS);
    #[cfg(feature = "routing")]
    pub(crate) const AGGREGATOR: Self =
        Self::declaring("an aggregator", &[DeadLettering, LengthLimits, SingleActiveConsumers]);

    pub(crate) const IDLE: Self = Self::new("running until idle", &[QueueCounts]);

    pub(crate) const SAGA_CALLS: Self = Self::new("a call of a saga", &[TemporaryQueues]);
    pub(crate) const SAGA_EVENTS: Self = Self::bindings("an event of a saga");
    /// All steps of a requested saga are calls.
    pub(crate) const SAGA_REQUESTS: Self =
        Self { pattern: "accepting sagas", to_declare: DEAD_LETTERS, ..Self::SAGA_CALLS };
    #[cfg(feature = "streaming")]
    pub(crate) const STREAM_SENDER: Self = Self::new("a stream sender", &[TemporaryQueues]);
    #[cfg(feature = "streaming")]
    pub(crate) const STREAM_RECEIVER: Self = Self::new("a stream receiver", &[TemporaryQueues]);
    pub(crate) const DISCOVERY: Self = Self::new("discovery", BROADCASTS);
    pub(crate) const CONFIGURATION: Self = Self::new("configuration", RETAINED_BROADCASTS);
    pub(crate) const OPERATIONS: Self = Self::new("operating services", RETAINED_BROADCASTS);
    pub(crate) const READING_DEAD_LETTERS: Self = Self::new("reading dead letters", &[QueueCounts]);
    pub(crate) const IMPORTING_DEAD_LETTERS: Self =
        Self::declaring("importing dead letters", &[LengthLimits]);

    /// A missing binding would lose messages without an error.
    pub(crate) const fn bindings(pattern: &'static str) -> Self {
        Self::new(pattern, &[Bindings])
    }

    const fn new(pattern: &'static str, always: &'static [Capability]) -> Self {
        Self { pattern, always, to_declare: &[] }
    }

    const fn declaring(pattern: &'static str, to_declare: &'static [Capability]) -> Self {
        Self { pattern, always: &[], to_declare }
    }

    fn missing(self, capabilities: &Capabilities) -> impl Iterator<Item = Capability> {
        let to_declare = if capabilities.topology { self.to_declare } else { &[] };
        self.always.iter().chain(to_declare).copied().filter(|it| !capabilities.has(*it))
    }

    pub(crate) fn is_met(self, capabilities: &Capabilities) -> bool {
        self.missing(capabilities).next().is_none()
    }

    /// Fails with [`ErrorKind::Unsupported`] and the names of the pattern, the transport and all missing capabilities.
    pub(crate) fn check(self, transport: &dyn Transport) -> Result<()> {
        if innermost(transport).capabilities().is_wrapped_in_options {
            let why = "a decorator of the transport hides its prefix, tenant or middleware; implement `Transport::inner` for it";
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        }
        let capabilities = transport.capabilities();
        let missing: Vec<_> = self.missing(capabilities).collect();
        let (noun, advice) = match missing[..] {
            [] => return Ok(()),
            [Bindings] if !capabilities.topology => (
                "capability",
                "create them with the broker's tools and, over AMQP 1.0, add `bindings=trusted` to the URL",
            ),
            [_] => ("capability", "use a transport that has it"),
            _ => ("capabilities", "use a transport that has them"),
        };
        let list = |show: fn(&Capability) -> String| {
            missing.iter().map(show).collect::<Vec<_>>().join(", ")
        };
        let why = format!(
            "{} needs {}, but the transport '{}' lacks the {noun} {}; {advice}",
            self.pattern,
            list(|it| it.name().replace('_', " ")),
            transport.messaging_system(),
            list(|it| format!("`{it}`")),
        );
        Err(Error::new(ErrorKind::Unsupported, "start", why))
    }
}

/// Adds the name of the transport to an error about an option that it does not support.
pub(crate) fn naming_transport(error: Error, transport: &dyn Transport) -> Error {
    match error.kind() {
        ErrorKind::Unsupported => error.with_context("transport", transport.messaging_system()),
        _ => error,
    }
}
