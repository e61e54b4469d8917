//! Programs with schedules, limits, stored tasks and PostgreSQL as the broker.
//!
//! This source is compiled with today's Postrider and with the releases since 0.1.2, so it uses only the API of 0.1.2. The tests call
//! `write` in one version and `resume` in the other, or run an [`instance`] of each. See `docs/store_format.md`.

pub mod broker;
pub mod instance;
pub mod service;
pub mod store;
pub mod support;
