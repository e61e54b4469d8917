//! Tests whose results do not depend on the broker, and the table that compares the brokers.

mod brokers;
mod errors;
mod event_sourcing;
mod project;
mod repairs;
mod saga;
mod schedules;
#[cfg(feature = "sealed")]
mod sealed;
mod support;

mod wire;
