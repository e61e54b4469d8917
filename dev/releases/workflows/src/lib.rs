//! Programs with typed sagas, kept commands, messages without a handler, and SQLite as the broker.
//!
//! A release has written each fixture with `write`, and today's code calls `resume` on it. See `dev/releases/README.md`.

mod committed;
pub mod file;
mod log;
mod sagas;
pub mod store;
pub mod unhandled;
