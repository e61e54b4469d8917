//! The names of message headers.

/// The conversation of a request. The correlation ID of a request identifies only the call.
pub const CONVERSATION_ID: &str = "postrider-conversation-id";
/// The [version](crate::version) of a message, unless it is 1 or in the envelope of an event.
pub const VERSION: &str = "postrider-version";
/// The trace, by W3C Trace Context.
pub const TRACEPARENT: &str = "traceparent";
/// Data of tracing systems, by W3C Trace Context.
pub const TRACESTATE: &str = "tracestate";
/// Values of the application that travel with a trace, by W3C Baggage.
pub const BAGGAGE: &str = "baggage";

/// The [`ErrorClass`](crate::ErrorClass) of an error reply or a dead letter.
pub const ERROR_CLASS: &str = "postrider-error-class";
/// The error code of a dead letter, or of the reply to a command or query.
pub const ERROR_CODE: &str = "postrider-error-code";
/// The error message of a dead letter.
pub const ERROR_MESSAGE: &str = "postrider-error-message";
/// How often a dead letter was delivered.
pub const ATTEMPTS: &str = "postrider-attempts";
/// How many of the [`ATTEMPTS`] of a dead letter were retries within one delivery. Missing if none was.
pub(crate) const LOCAL_RETRIES: &str = "postrider-local-retries";
/// How often a message has failed in an adopted or provisioned queue, or before it was postponed. Consumers remove it.
pub const RETRIES: &str = "postrider-retries";
/// When a postponed message is due, in milliseconds since 1970. Consumers remove it.
pub const POSTPONED_UNTIL: &str = "postrider-postponed-until";

/// Equals [`POSTPONED_UNTIL`] if the broker delays the copy until then. Consumers remove it.
pub(crate) const DELAYED_UNTIL: &str = "postrider-delayed-until";
/// How long a message has waited for a consumer with a handler, in milliseconds. Consumers remove it.
pub const WAITED_MS: &str = "postrider-waited-ms";
/// Since when a message has waited for a handler, in milliseconds since 1970. Consumers remove it.
pub(crate) const UNHANDLED_SINCE: &str = "postrider-unhandled-since";
/// How many more consumers such a message visits before it is set aside. Consumers remove it.
pub(crate) const VISITS: &str = "postrider-visits";
/// When the time to live of a task ends, in milliseconds since 1970. It counts only while the message has a time to live.
pub const EXPIRES_AT: &str = "postrider-expires-at";
/// In a task with a time to live: an ID of its publisher, and when that has sent it by its monotonic clock.
pub(crate) const SENT: &str = "postrider-sent";
/// When a task was due in its queue, if that is later than its timestamp. In milliseconds since 1970.
pub(crate) const READY_AT: &str = "postrider-ready-at";
/// In a unique task that a submitter without a store has sent straight to its queue: its delay in milliseconds. Consumers remove
/// it, so no copy has it.
pub(crate) const OWN_CLOCK: &str = "postrider-own-clock";
/// As [`EXPIRES_AT`], for the copy of a task. A copy has no time to live. Consumers remove it.
pub const START_BY: &str = "postrider-start-by";
/// The host on which a dead letter failed last.
pub const HOST: &str = "postrider-host";
/// The original queue of a dead letter.
pub const ORIGIN_QUEUE: &str = "postrider-origin-queue";
/// The original exchange of a dead letter; empty for a queue.
pub const ORIGIN_EXCHANGE: &str = "postrider-origin-exchange";
/// The original routing key of a dead letter.
pub const ORIGIN_KEY: &str = "postrider-origin-key";
/// When a dead letter first failed, in RFC 3339; missing if unknown.
pub const FIRST_FAILED_AT: &str = "postrider-first-failed-at";
/// When a message was dead-lettered, in RFC 3339.
pub const DEAD_LETTERED_AT: &str = "postrider-dead-lettered-at";
/// The key that is blocked by a dead letter of an ordered subscription.
pub const BLOCKED_KEY: &str = "postrider-blocked-key";
/// The number of a dead letter among those that block the same key, from 0.
pub const BLOCKED_NUMBER: &str = "postrider-blocked-number";
/// Identifies the requests of one drain of several keys. The body of the first request lists all of those keys.
pub(crate) const DRAIN_ID: &str = "postrider-drain-id";

/// The time before a retry in an error reply, in milliseconds.
pub const RETRY_AFTER_MS: &str = "postrider-retry-after-ms";
/// The [`DomainError`](crate::DomainError) of an error reply: JSON as text, MessagePack as bytes.
pub const ERROR_DETAIL: &str = "postrider-error-detail";
/// Identifies repeated requests. Default: the message ID.
pub const IDEMPOTENCY_KEY: &str = "postrider-idempotency-key";
/// In a request with an idempotency key: a hash of its input.
pub(crate) const FINGERPRINT: &str = "postrider-fingerprint";
/// True in a command whose key was derived by the handler that sends it. Only its success is stored.
pub(crate) const DERIVED_KEY: &str = "postrider-derived-key";
/// What the failed attempts of a task or event have sent, and which handlers have succeeded.
pub(crate) const PROGRESS: &str = "postrider-progress";
/// The client that set the idempotency key. Others do not share it.
pub const CALLER: &str = "postrider-caller";
/// The server that sent the reply to a request to all servers.
pub const INSTANCE: &str = "postrider-instance";

/// The [tag](crate::SubmitOptions::with_tag) of a stored task.
pub const TAG: &str = "postrider-tag";
/// The key of a unique task.
pub const UNIQUE_KEY: &str = "postrider-unique-key";
/// In a task that was submitted by one with its unique key: its depth in that chain, `:`, and the ID of the first task.
pub(crate) const UNIQUE_CHAIN: &str = "postrider-unique-chain";
/// In a kept command: the aggregate that it changes.
pub const AGGREGATE_ID: &str = "postrider-aggregate-id";
/// In a command to an entity: the type of that entity.
pub const ENTITY_TYPE: &str = "postrider-entity-type";
/// In a kept command that keeps its order: a hash of its entity.
pub const LINE: &str = "postrider-line";
/// In a request or a task that is a step or an undo, or that was sent for one: the ID of its saga.
pub const SAGA_ID: &str = "postrider-saga-id";
/// In an undo that is a command to the same ID as its step: the entity type of that step.
pub const UNDONE_ENTITY: &str = "postrider-undone-entity";
/// In an undo that must save nothing: `unsaved` if its step has saved nothing, or `unknown`.
pub const UNDONE_STEP: &str = "postrider-undone-step";
/// In an error reply: `orderly` or `failed`, if a handler may have run for the same request before.
pub const EARLIER_RUNS: &str = "postrider-earlier-runs";
/// In a kept command: its metadata, as the text of JSON.
pub const METADATA: &str = "postrider-metadata";
/// In a debounced task: the hash of its key, and a number that is higher in later tasks with that key.
pub(crate) const DEBOUNCED: &str = "postrider-debounced";
/// The scheduled time of a task from a schedule that was [set at run time](crate::Schedules::set), in milliseconds since 1970.
pub const TICK: &str = "postrider-tick";
/// Marks a [stored](crate::SubmitOptions::stored) task, with the text `true`.
pub const STORED: &str = "postrider-stored";
/// How long a stored task is kept after its end, unless that is a week.
pub const RETENTION_SECONDS: &str = "postrider-retention-seconds";
/// How often a stored task was redriven.
pub const REDRIVES: &str = "postrider-redrives";
/// True in a stored task that a consumer has dead-lettered. A redrive has this header, and a duplicate lacks it.
pub(crate) const WAS_DEAD: &str = "postrider-was-dead";
/// In a stored task that was changed while it waited: a number that is higher in each later message of that task.
pub const GENERATION: &str = "postrider-generation";
/// How often a message was left to the other consumers of a [shared queue](crate::Worker::share_queue).
pub const PASSES: &str = "postrider-passes";
/// The slot of an event's key, from 0 to 63, as text.
pub const KEY_SLOT: &str = "postrider-key-slot";

/// The number of a chunk in a stream, or of a frame in a streamed reply, from 0.
pub const STREAM_SEQ: &str = "postrider-stream-seq";
/// The offset of a chunk in the payload, in bytes.
pub const STREAM_OFFSET: &str = "postrider-stream-offset";
/// The CRC-32C of the body of a chunk.
pub const STREAM_CRC32C: &str = "postrider-stream-crc32c";
/// How many frames of a streamed reply may be sent in total.
pub const STREAM_CREDIT: &str = "postrider-stream-credit";
/// The execution of the request that sent a frame.
pub const STREAM_RUN: &str = "postrider-stream-run";
/// Marks the last frame of a streamed reply.
pub const STREAM_END: &str = "postrider-stream-end";

/// How many routers, splitters and aggregators have forwarded a message.
pub const HOPS: &str = "postrider-hops";
/// The message ID of a part's parent.
pub const PART_OF: &str = "postrider-part-of";
/// The queue of a part's parent.
pub const PART_FROM: &str = "postrider-part-from";
/// The number of a part, from 0.
pub const PART: &str = "postrider-part";
/// The number of parts of the parent.
pub const PARTS: &str = "postrider-parts";
/// True in an aggregate that lacks parts.
pub const INCOMPLETE: &str = "postrider-incomplete";

/// The number of a message that a service registry sends to itself.
pub const ECHO: &str = "postrider-echo";
/// The version of a configuration value.
pub const CONFIG_VERSION: &str = "postrider-config-version";
