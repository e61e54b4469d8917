//! Makes the instances of a service reachable for the tools of operators, through the broker.

mod agent;
pub(crate) mod catalogue;
mod pauses;
pub(crate) mod wire;

pub(super) use self::{agent::Agent, pauses::Pauses};
