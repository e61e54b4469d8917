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

pub(crate) mod early;
pub(crate) mod headers;
pub(crate) mod levels;
pub(crate) mod queues;
pub(crate) mod retry;
pub(crate) mod strays;

pub use headers::{
    Counts, DELIVERY_TIME, FIRST_FAILED, remove_delay_deaths, take_count, take_counts,
    take_first_failed, was_delayed,
};
pub use levels::topology;
