//! What a saga function sees: its handle, its steps, and the state that they share with its execution.

mod attempt;
mod comparison;
mod definition;
mod forward;
mod handle;
mod linked;
mod local_inputs;
mod signalling;
mod signals;
mod state;
mod step;
mod stuck;
mod typed;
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
    comparison::{Shapes, match_turns, number_equal_steps},
    definition::{UndoClosure, encode_step_result},
    local_inputs::LocalInputs,
    state::{Shared, State, Told, Turn},
    step::MAX_HOLD_TIME,
    typed::assert_signal,
    waker::Relay,
};
