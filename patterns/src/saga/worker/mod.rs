//! Carries out what the [engine](super::engine) decides, with a store and a transport.
//!
//! An [`Instance`](instance::Instance) claims sagas and keeps their leases. Each claimed saga has a [`task`].

mod chosen_ids;
mod cleanup;
mod effects;
mod family;
mod instance;
mod intake;
mod load;
mod local;
mod presence;
mod requests;
mod running;
mod sagas;
mod sagas_handle;
mod sending;
mod slots;
mod start;
mod step_commits;
mod steps;
mod task;
mod verify;
mod watch;

pub(crate) use self::watch::SagaWatch;
pub use self::{
    running::RunningSagas, sagas::Sagas, sagas_handle::SagasHandle, step_commits::StepCommit,
};
