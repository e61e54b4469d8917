//! Delay queues, for brokers that cannot delay messages.
//!
//! Delay queues hold a message for 125 ms, 250 ms, 500 ms and so on. A message passes those that add
//! up to its delay, and the broker moves it by dead-lettering. All messages of a queue wait equally long, so none waits
//! for another. The queues never expire, because RabbitMQ would delete them with their messages.
//!
//! # Example
//!
//! ```
//! use postrider_amqp::delay::{Counts, take_counts};
//! use postrider_core::Headers;
//!
//! // Counters are ignored unless the message was in a delay queue.
//! let mut headers = Headers::from_iter([("postrider-failures", 7)]);
//! assert_eq!(take_counts(&mut headers), Counts::default());
//! ```
//!
//! # Names and numbers
//!
//! The number of delay queues depends on the delays that are used.
//!
//! - **While they wait**, the messages for all queues share up to 29 queues `postrider.delay.shared.…`.
//! - **Once they are due**, they pass one queue `postrider.delay.queue.{name}.due` for each destination.
//! - **Without the permission to share, or in a provisioned topology**, each destination has up to 29 queues
//!   `postrider.delay.queue.{name}.…`.
//! - **An exchange** has up to 28 queues `postrider.delay.exchange.{name}.…`, and up to 64 more that its routing keys share.
//! - **An exclusive queue, or an auto-delete queue of the same transport**, has one classic queue
//!   `postrider.delay.queue.{name}.temporary-…` for each delay, until 20 minutes after its last message.
//!
//! On RabbitMQ 4.0 to 4.2, priorities of 5 and higher use a second set of delay queues.
//!
//! # Delayed retries
//!
//! A delayed retry can be a copy of the message. A copy carries its count of failures in a header, so the retry policy goes on
//! counting. Only the broker's delivery limit starts from zero.
//!
//! # Stray messages
//!
//! If a queue `….due` is deleted too early, its later messages go to `postrider.delay.shared.stray`. Each program that consumes
//! or delays messages checks for stray messages every 30 seconds. The program reports the missing queue as a problem, restores
//! the queue, and forwards the messages. If the shared queues are missing or forbidden, the program checks only once an hour. The
//! broker may log that check as an error.
//!
//! # Policies
//!
//! If a policy sets `message-ttl`, a message arrives early. A Postrider consumer logs a warning and delays the message again,
//! without counting an attempt. If the destination has no consumer, the same policy expires the message there.
//!
//! If a policy sets `expires`, the broker deletes the delay queues with their messages. A running publisher notices within 30
//! seconds: it logs an error, sends `TransportEvent::QueueVanished`, and declares the queues again.
//!
//! # Limits of the broker
//!
//! | while no delay queue can be created | result |
//! |---|---|
//! | a delayed task or event | is refused. In the outbox, it waits until the limit is lifted |
//! | a postponed message | circulates in its queue until its time, or until it can be delayed |
//! | a delayed retry | is requeued after up to 30 seconds, unless its queue delays it itself |

pub(crate) mod early;
pub(crate) mod headers;
pub(crate) mod levels;
pub(crate) mod queues;
pub(crate) mod retry;
pub(crate) mod strays;

pub use headers::{Counts, DELIVERY_TIME, FIRST_FAILED, take_count, take_counts, was_delayed};
pub use levels::topology;
