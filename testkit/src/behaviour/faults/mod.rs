//! Faults during traffic.
//!
//! Most scenarios publish and consume numbered messages: accepted messages must be received, unknown ones may be, and
//! only redeliveries may be duplicates.

mod alarm;
mod batches;
mod confirms;
mod connection_loss;
mod consumers;
mod deletion;
pub(super) mod half_open;
mod network;
mod partial_failure;
mod permissions;
mod restart;
mod topology_recovery;
mod traffic;

use super::Behaviour;

pub(super) fn behaviours() -> Vec<Behaviour> {
    [
        connection_loss::behaviours(),
        topology_recovery::behaviours(),
        partial_failure::behaviours(),
        half_open::behaviours(),
        restart::behaviours(),
        network::behaviours(),
        alarm::behaviours(),
        deletion::behaviours(),
        permissions::behaviours(),
        consumers::behaviours(),
        confirms::behaviours(),
        batches::behaviours(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
