//! Limits by key over all instances.
//!
//! - Each key of a limit has a *bucket*: an item with its [usage], which workers change by compare-and-swap.
//! - A task that gets no [permit] is [parked] in the *line* of its bucket and queue, and acknowledged.
//! - Workers [drain] a line straight from the store. In the queue, a task would hold its permit while it waits behind
//!   others.

mod admission;
mod buckets;
mod definition;
mod drain;
mod due;
mod lines;
mod parked;
mod permit;
mod resumed;
mod rules;
mod usage;

pub use self::definition::Limit;
pub(super) use self::{
    admission::{Limited, Limiter},
    due::resume_parked,
    permit::Permit,
    rules::Rules,
};
