//! Handlers of several messages at once.
//!
//! Each message takes its ordinary path through decoding, middleware and retries. Its handler only adds it to the next
//! batch and waits for its outcome, so the consume loops do not know batches.

mod batching;
mod call;
mod collector;
mod items;
mod limits;
mod search;
mod suspects;

pub(crate) use self::{
    batching::{Batching, EarlyFlush, EarlyFlushGuard},
    collector::Collector,
};
pub use self::{
    items::{Batch, Outcomes},
    limits::BatchLimits,
};
