//! The steps that link a saga to other sagas, to tasks and to events. Each is sent by the commit of its turn, and so only once.

use std::fmt::Display;

use super::{
    handle::Saga,
    journal::Action,
    payload::{Payload, first_name},
    step::{Step, decode},
    typed::{SagaInput, TaskStep},
};
use crate::{error::HandlerError, pubsub::Event};

impl Saga {
    /// Runs another saga, and returns its result. Any service with the same store and tenant can have its function.
    ///
    /// To undo the step, the child undoes its own steps, also if it has succeeded. A child that has passed its pivot
    /// runs to its end, and its effects remain.
    pub fn child<I: SagaInput>(&self, input: &I) -> Step<'_, Result<I::Output, HandlerError>> {
        Step::send(self, Action::Child, Payload::child(input), input, decode)
    }

    /// Submits a stored task, and returns its result. It waits for a worker without a time limit, and has the limits and
    /// retries of that worker, which needs the same store.
    ///
    /// To undo the step, the saga cancels the task and waits for its end. The effect of a task that has succeeded remains,
    /// unless the step has an [undo](Step::undo_run). A task that has failed is cancelled too, so that no redrive runs it.
    pub fn task<T: TaskStep>(&self, task: &T) -> Step<'_, Result<T::Value, HandlerError>> {
        Step::send(self, Action::Task, Payload::task(task), task, decode)
    }

    /// Publishes an event through the outbox. It is published also if the saga is undone later.
    pub fn publish<E: Event>(&self, event: &E) -> Step<'_, Result<(), HandlerError>> {
        Step::send(self, Action::Publish, Payload::event(event), event, decode)
    }

    /// Waits for the next event of this type with this [key](Event::aggregate_id). Each saga receives each event once, in order.
    /// Of several steps that wait for the same key, the earliest gets the next event.
    ///
    /// The service must [expect](super::Sagas::expect_event) the type. It states how long an event is kept, so the event may have
    /// arrived before this step, and even before the saga. The only error is an event that cannot be decoded.
    pub fn event<E: Event>(&self, key: impl Display) -> Step<'_, Result<E, HandlerError>> {
        Step::new(
            self,
            Ok(Action::Event { name: first_name::<E>().to_owned(), key: key.to_string() }),
            decode,
        )
    }
}
