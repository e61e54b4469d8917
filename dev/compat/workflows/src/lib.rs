//! Programs with typed sagas, kept commands, messages without a handler, and SQLite as the broker.
//!
//! This source is compiled with today's Postrider and with the releases since 0.1.4, so it uses only the API of 0.1.4. The
//! tests call `write` in one version and `resume` in the other. See `docs/store_format.md`.

#![allow(deprecated, reason = "a released program keeps its names")]

mod api;
mod committed;
pub mod file;
mod log;
mod sagas;
pub mod store;
pub mod unhandled;
