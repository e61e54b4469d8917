//! Names of 0.1.0. `docs/upgrading.md` lists their replacements.

#![allow(deprecated, reason = "old names refer to each other")]

// Not aliases, although only those can warn: they would conflict with `use postrider::core::*`.
pub use postrider_core::{
    Address, Binding, Capabilities, Confirm, Consumer, ConsumerOptions, DeadLetter, Delivery, Env,
    Envelope, Exchange, HeaderValue, Headers, Message, Plan, Publisher, PublisherExt,
    PublisherOptions, Queue, Replies, ReplyAddress, ReplyMode, ReplyOptions, StreamStart, Topology,
    TransportEvent, Verdict,
};
#[cfg(feature = "metrics")]
pub use postrider_patterns::Measure;
pub use postrider_patterns::{
    Announcement, Announcer, BatchOptions, CallHandle, CircuitBreaker, CircuitState, CodecError,
    ConcurrencyLimit, Config, ConfigPublisher, ContentHash, DEFAULT_PRIORITY, DeadLetterFilter,
    DeadLetterReport, DeadMessage, DeadReason, Death, Decision, Deduplicate, DomainError,
    EventBusBuilder, EventSet, EventVariant, Gap, Gather, Gathered, InMemoryInbox, InMemorySeen,
    Inbox, Jitter, KeyFailure, Limits, MessageId, NoTraceContext, Outcome, PartHealth, PartPlan,
    PartReport, PartState, Pick, Progress, PublisherMiddleware, RateLimit, RawEvent, Receipt,
    RedriveOptions, Registry, ReplyStream, RpcClientBuilder, RpcClientStats, RunStats, Saved, Seen,
    SeenClaim, SeenKey, ServiceDescription, ServiceHealth, ServiceMonitor, ServicePhase,
    ServicePlan, ServiceReport, StopReport, StreamOptions, StreamSenderBuilder, TaskError,
    TaskProgress, TaskState, TaskStatus, Trace, TraceContext, Transfer, Tries, UnknownEvents,
    WorkQueueBuilder, codes, consuming, dead_letter_route, dead_letter_topology, handler, headers,
    naming, resilience,
};

#[doc(hidden)]
#[deprecated(note = "`connect` reports an unsupported scheme")]
pub fn schemes() -> &'static [&'static str] {
    crate::connect::SCHEMES
}
