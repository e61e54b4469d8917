//! Limits by key over all instances.
//!
//! - Each key of a limit has a *bucket*: an item with its [usage], which workers change by compare-and-swap.
//! - A task that gets no [permit] is [parked] in the *line* of its bucket and queue, and acknowledged.
//! - Workers [drain] a line straight from the store. In the queue, a task would hold its permit while it waits behind
//!   others.
//! - With several limits, the line is that of the first. The [further] ones are asked when it is the task's turn.
//!   If one of them has no permit for the task's key, the task moves to a *branch*: a line for all of its keys together.

mod admission;
mod buckets;
mod client;
mod definition;
mod drain;
mod due;
mod further;
mod lines;
mod parked;
mod permit;
mod resumed;
mod rules;
mod usage;
mod wrong_clock;

pub(crate) use self::parked::parked_envelope;
pub(super) use self::{
    admission::{Limited, Limiter},
    due::resume_parked,
    parked::visit_parked,
    permit::Permit,
    rules::Rules,
};
pub use self::{
    client::{ParkedPage, ParkedTask, ParkedTasks},
    definition::Limit,
};
