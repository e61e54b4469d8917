//! The error codes that Postrider sets.

/// The service has no such method.
pub const UNKNOWN_METHOD: &str = "UNKNOWN_METHOD";
/// The method replies with a stream, not a single value.
pub const STREAM_REQUIRED: &str = "STREAM_REQUIRED";
/// The parameters of a request do not fit its method.
pub const INVALID_PARAMS: &str = "INVALID_PARAMS";
/// Parts of a message cannot be represented, such as an ID that is not UTF-8.
pub const MALFORMED: &str = "MALFORMED";
/// A body cannot be decoded.
pub const UNDECODABLE: &str = "UNDECODABLE";
/// A message has passed the [time of expiry](crate::decoder::Decoded::expires) that its decoder has read, or a stored task
/// its time to live.
pub const EXPIRED: &str = "EXPIRED";
/// The worker has no handler for the type of a task.
pub const UNKNOWN_TASK: &str = "UNKNOWN_TASK";
/// The subscription has no handler for the type of an event.
pub const UNKNOWN_EVENT: &str = "UNKNOWN_EVENT";
/// An event has a key, but its subscription is neither `ordered_by_key` nor `unordered`.
pub const ORDER_NOT_CHOSEN: &str = "ORDER_NOT_CHOSEN";
/// No handler reads the [version](crate::version) of a message.
pub const UNKNOWN_VERSION: &str = "UNKNOWN_VERSION";
/// A command or query needs an event that this release cannot decode. It has had no effect.
pub const UNREADABLE_ENTITY: &str = "UNREADABLE_ENTITY";
/// No rule of a router matches the message.
pub const NO_ROUTE: &str = "NO_ROUTE";
/// Evaluating the rules of a router exceeds its limit.
pub const TOO_COSTLY: &str = "TOO_COSTLY";
/// A message was forwarded by too many routers.
pub const TOO_MANY_HOPS: &str = "TOO_MANY_HOPS";
/// A message lacks the key that selects its partition or group.
pub const NO_KEY: &str = "NO_KEY";
/// A message to split or to deduplicate has no ID.
pub const NO_ID: &str = "NO_ID";
/// A message has too many parts.
pub const TOO_MANY_PARTS: &str = "TOO_MANY_PARTS";
/// The group of a part stayed incomplete.
pub const INCOMPLETE: &str = "INCOMPLETE";
/// A task succeeded, but its result cannot be sent.
pub const RESULT_UNSENDABLE: &str = "RESULT_UNSENDABLE";
/// The result of a stored task exceeds [its limit](crate::Worker::max_result_bytes).
pub const RESULT_TOO_LARGE: &str = "RESULT_TOO_LARGE";
/// The broker has dead-lettered a stored task, because its queue was full or a consumer rejected it.
pub const DEAD_LETTERED: &str = "DEAD_LETTERED";
/// The message of a stored task is no longer in its queue, for example after a purge or a restore. There is no dead letter,
/// and the task may have run.
pub const MESSAGE_LOST: &str = "MESSAGE_LOST";
/// The store of the worker has no record of a stored task. The task runs if it is redriven.
pub const TASK_NOT_STORED: &str = "TASK_NOT_STORED";
/// An earlier event of the same key was dead-lettered.
pub const KEY_BLOCKED: &str = "KEY_BLOCKED";
/// An event or a stored task reached the delivery limit after crashes.
pub const DELIVERY_LIMIT: &str = "DELIVERY_LIMIT";
/// A handler or decoder panicked.
pub const PANIC: &str = "PANIC";
/// A handler exceeded its timeout.
pub const HANDLER_TIMEOUT: &str = "HANDLER_TIMEOUT";
/// A handler exceeded the consumer timeout of the broker.
pub const CONSUMER_TIMEOUT: &str = "CONSUMER_TIMEOUT";
/// A middleware returned the message to its queue.
pub const RELEASED: &str = "RELEASED";
/// A handler has [postponed](crate::HandlerError::postpone) a request or a step.
pub const POSTPONED: &str = "POSTPONED";
/// A middleware refused a request, or delayed it until its deadline.
pub const NOT_HANDLED: &str = "NOT_HANDLED";
/// A middleware accepted a request without calling its method.
pub const NO_REPLY: &str = "NO_REPLY";
/// The caller has [withdrawn](crate::RpcClient::withdraw) the request.
pub const WITHDRAWN: &str = "WITHDRAWN";
/// An undo has saved nothing, because its step had not. It counts as done.
pub const NOTHING_TO_UNDO: &str = "NOTHING_TO_UNDO";
/// An undo has saved nothing, because it is unknown whether its step has had an effect. Its saga is stuck.
pub const UNDO_IN_DOUBT: &str = "UNDO_IN_DOUBT";
/// A failure of the saga is [held](crate::saga::Sagas::hold_failures). The saga may still succeed.
pub const SAGA_HELD: &str = "SAGA_HELD";
/// A signal has come after the end of its saga.
pub const SAGA_ENDED: &str = "SAGA_ENDED";
/// The program lacks a store or a state that its handler needs.
pub const NOT_CONFIGURED: &str = "NOT_CONFIGURED";
/// An idempotency key was used before, for another target or with another input.
pub const KEY_REUSED: &str = "KEY_REUSED";
/// The entity of a command was erased after that command, and so was its reply.
pub const ERASED: &str = "ERASED";
/// The function of `decide_in` has violated a constraint of a table.
pub const CONSTRAINT_VIOLATED: &str = "CONSTRAINT_VIOLATED";
/// The function `clear` of a projection has failed.
pub const NOT_CLEARED: &str = "NOT_CLEARED";
/// Another saga has the same ID.
pub const SAGA_EXISTS: &str = "SAGA_EXISTS";

/// The saga has ended without reading the signal.
pub const SIGNAL_UNREAD: &str = "SIGNAL_UNREAD";

/// Another entity holds the [unique value](crate::event_sourcing::Unique) that a decision has reserved.
pub const TAKEN: &str = "TAKEN";
/// A decision has sent a task or a saga with an ID that another one has.
pub const ID_IN_USE: &str = "ID_IN_USE";
