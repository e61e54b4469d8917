//! Tests whose results do not depend on the broker.

mod errors;
mod event_sourcing;
mod saga;
mod support;
mod takeover;
mod wire;
