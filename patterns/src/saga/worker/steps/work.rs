//! What an effect of a saga has to do.

use std::future::ready;

use chrono::{DateTime, Utc};
use serde_json::Value;

use crate::{
    error::HandlerError,
    saga::{
        engine::Engine,
        format::{Action, Call, StepId},
        function::StepClosure,
    },
};

pub(crate) enum Work {
    Call(Call),
    Run(StepClosure),
    Sleep(DateTime<Utc>),
    Undo(Call, Option<Box<Withdrawn>>),
    /// It runs whether the call was handled or not, but only after that call.
    LocalUndo(StepClosure, Option<Box<Withdrawn>>),
    /// The commit of its turn has done it.
    Done(Value),
    Nothing,
}

/// A call that failed, but may be handled later.
pub(super) struct Withdrawn {
    pub(crate) call: Call,
    pub(crate) key: String,
    pub(crate) started_at: DateTime<Utc>,
    /// Whether a handler has failed under an earlier key, and may have had an effect.
    pub(super) was_refused: bool,
}

impl Withdrawn {
    fn of(saga: &Engine, step: StepId) -> Option<Box<Self>> {
        let progress = saga.step(step);
        let Action::Call(call) = &progress.request.action else { return None };
        let (key, started_at) = (saga.info().last_call_key(step), progress.started_at);
        let was_refused = saga.info().holds.refusals.contains_key(&step);
        let is_open = !progress.has_succeeded && !saga.is_unsent(step);
        is_open.then(|| Box::new(Self { call: call.clone(), key, started_at, was_refused }))
    }
}

impl Work {
    pub(crate) fn of(saga: &mut Engine, step: StepId) -> Self {
        match &saga.step(step).request.action {
            Action::Call(call) => Self::Call(call.clone()),
            Action::Sleep(until) => Self::Sleep(*until),
            Action::Run(_) => {
                let closure = saga.execution().take_closure(step);
                Self::Run(closure.expect("each step is started once"))
            }
            action @ (Action::Child(_) | Action::Task(_)) => {
                Self::Done(saga.info().started_id(step, action).into())
            }
            Action::Signal(_) | Action::Publish(_) | Action::Event { .. } => Self::Nothing,
        }
    }

    pub(crate) fn undo(saga: &Engine, step: StepId) -> Self {
        let Some(undo) = saga.step(step).request.undo.clone().filter(|_| !saga.is_unsent(step))
        else {
            return Self::Nothing;
        };
        Self::Undo(undo, Withdrawn::of(saga, step))
    }

    pub(super) fn local_undo(saga: &mut Engine, step: StepId) -> Self {
        let (key, undo) = (saga.info().call_key(step), saga.execution().undo_closure(step));
        let closure: StepClosure = Box::new(move |_key_of_undo| match &undo {
            Some(undo) => undo(key.clone()),
            None => {
                let why = "the function of the saga is missing or has changed, and so does not create the undo";
                Box::pin(ready(Err(HandlerError::internal(why))))
            }
        });
        Self::LocalUndo(closure, Withdrawn::of(saga, step))
    }
}
