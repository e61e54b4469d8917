//! Programs with schedules, limits, stored tasks and PostgreSQL as the broker.
//!
//! A release has written each fixture with `write`, and today's code calls `resume` on it. See `dev/releases/README.md`.

pub mod broker;
pub mod store;
pub mod support;
