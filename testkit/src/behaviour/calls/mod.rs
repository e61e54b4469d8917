//! Calls (RPC) on any transport. All behaviours run a second time with direct replies where the
//! broker supports them.

mod connection_loss;
mod gather;
mod half_open;
#[cfg(feature = "rabbitmq")]
pub(crate) mod hostile_traffic;
mod idempotency;
mod outcomes;
mod overload;
mod service;
mod shutdown;
mod streams;
mod unconfirmed;

use postrider_core::Capability::{Bindings, LengthLimits, QueueCounts, TemporaryQueues};

use super::{Behaviour, all_needing};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours: Vec<_> = [
        outcomes::behaviours(),
        idempotency::behaviours(),
        connection_loss::behaviours(),
        shutdown::behaviours(),
        half_open::behaviours(),
        overload::behaviours(),
        gather::behaviours(),
        streams::behaviours(),
        unconfirmed::behaviours(),
    ]
    .into_iter()
    .flatten()
    .collect();
    let behaviours =
        all_needing(&[TemporaryQueues, Bindings, QueueCounts, LengthLimits], behaviours);
    let direct: Vec<_> = behaviours.iter().map(Behaviour::direct).collect();
    behaviours.into_iter().chain(direct).collect()
}
