//! What a saga function sees: its handle, its steps, and the state that they share with its execution.

mod attempt;
pub(super) mod comparison;
pub(super) mod definition;
mod forward;
mod handle;
mod linked;
mod signalling;
mod signals;
mod state;
pub(super) mod step;
mod stuck;
pub(super) mod typed;
mod typed_handle;
mod waker;

pub use self::{
    attempt::Attempt,
    definition::{SagaFunction, StepClosure},
    forward::Forward,
    handle::Saga,
    signals::SignalReply,
    step::Step,
    stuck::StuckReason,
    typed::{SagaId, SagaInput, SagaWithStatus, Signal, TaskStep},
    typed_handle::SagaOf,
};
pub(crate) use self::{
    comparison::Shapes,
    definition::UndoClosure,
    state::{Shared, State, Told, Turn},
    waker::Relay,
};
