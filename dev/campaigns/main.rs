//! Kills services, brokers and databases under load, and checks that no work is lost.

mod cluster;
#[path = "../../examples/tests/common/mod.rs"]
mod common;
mod crash;
mod jobs;
mod nats;
mod outcomes;
mod sagas;

// The processes of the shop look for its services here.
use crash::services;
