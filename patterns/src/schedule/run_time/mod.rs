//! Schedules that are set at run time.
//!
//! The record of such a schedule also has its times and its task, and is due at its next tick. Instances claim only the due
//! ones, so their work and memory do not grow with the number of schedules.

mod runner;
mod stored;

pub(crate) use self::stored::{scheduled_envelope, visit_schedules};
pub(super) use self::{
    runner::Runner,
    stored::{Stored, StoredTask},
};
