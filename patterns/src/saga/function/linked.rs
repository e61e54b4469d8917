//! The steps that link a saga to other sagas, to tasks and to events. Each is sent by the commit of its turn, and so only once.

use std::{fmt::Display, panic::AssertUnwindSafe, sync::Arc};

use super::{
    handle::Saga,
    step::{Step, decode},
    typed::{SagaInput, TaskStep},
};
use crate::{
    error::HandlerError,
    pubsub::Event,
    saga::format::{Action, Payload, Route, check_id, first_name},
    work_queue::SubmitOptions,
};

impl Saga {
    /// Runs another saga, and returns its result. Any service with the same store and tenant can have its function.
    ///
    /// To undo the step, the child undoes its own steps, also if it has succeeded. A child that has passed its pivot
    /// runs to its end, and its effects remain.
    ///
    /// The child is also undone if the parent drops the step while it runs, or cannot decode its result. In the second case, the
    /// parent receives an error.
    ///
    /// A single child usually stays on the instance of its parent, which is faster. Concurrent ones spread over all instances.
    pub fn child<I: SagaInput>(&self, input: &I) -> Step<'_, Result<I::Output, HandlerError>> {
        Step::send(self, Action::Child, Payload::child(I::NAME, input), input, decode)
    }

    /// Submits a stored task, and returns its result. It waits for a worker without a time limit, and has the limits and
    /// retries of that worker, which needs the same store.
    ///
    /// To undo the step, the saga cancels the task and waits for its end. The effect of a task that has succeeded remains,
    /// unless the step has an [undo](Step::undo_run). A task that has failed is cancelled too, so that no redrive runs it.
    /// A redrive then returns it to the dead letters. If the step has returned the error but was not undone, a redrive runs the
    /// task, and the result of the step stays.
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
    /// The service must [expect](crate::saga::Sagas::expect_event) the type. It states how long an event is kept, so the event may have
    /// arrived before this step, and even before the saga. The only error is an event that cannot be decoded, as after a change
    /// of its type. If the function returns that error, the saga is [held](Step::hold_failures) for six days.
    ///
    /// If several services keep the same event, the longest duration applies to all. A child also gets the events since the start
    /// of its parent's run, unless it is detached. It gets no expired event that its parent or one of the last 32 children may have
    /// used. For 30 days after an event has expired, a wait that has missed it is reported as a problem.
    pub fn event<E: Event>(&self, key: impl Display) -> Step<'_, Result<E, HandlerError>> {
        Step::new(
            self,
            Ok(Action::Event { name: first_name::<E>().to_owned(), key: key.to_string() }),
            decode,
        )
    }
}

impl<T> Step<'_, T> {
    /// Sets the ID of a [child](Saga::child), so that other programs can signal and read it. Default: one that begins with the
    /// ID of its parent, unless that is longer than 900 bytes. A child that has started keeps its ID if the code changes.
    ///
    /// If a stored saga has the ID, the step is rejected with the code [`SAGA_EXISTS`](crate::codes::SAGA_EXISTS). A
    /// [detached](Self::detached) step instead does nothing if that saga has the same function and input, and is stuck otherwise.
    ///
    /// The step fails if it is no child, and with [`Invalid`](crate::ErrorClass::Invalid) if the ID is empty or exceeds 1,019 bytes. A
    /// detached step cannot return an error, so its saga is stuck.
    pub fn id(self, id: impl Display) -> Self {
        let (id, is_wrong) =
            (id.to_string(), self.action().is_some_and(|it| !matches!(it, Action::Child(_))));
        let step = self.unless(is_wrong, "only a child can be given an ID");
        if let Err(reason) = check_id(&id) {
            return step.failing(HandlerError::invalid(reason));
        }
        step.with(|request| {
            if let Action::Child(child) = &mut request.action {
                child.id = Some(id);
            }
        })
    }

    /// Sets the priority, delay, time to live, headers or retention of a [task](Saga::task). Changing them needs no patch.
    ///
    /// The step fails if it is no task, or if the options have an ID or a unique key. The saga is stuck if the broker does not
    /// support an option.
    pub fn options(mut self, options: SubmitOptions) -> Self {
        let is_wrong = self.action().is_some_and(|it| !matches!(it, Action::Task(_)));
        let is_shared = options.unique.is_some() || options.refuse_single().is_err();
        if let Route::Task { options: own, .. } = &mut self.parts.route {
            *own = Some(Arc::new(AssertUnwindSafe(options)));
        }
        let route = self.parts.route.clone();
        self.unless(is_wrong, "only a task has options")
            .unless(
                is_shared,
                "the task of a step is its own, so it can have no ID, unique key or debounce",
            )
            .with(|request| {
                if let Action::Task(task) = &mut request.action {
                    task.route = route;
                }
            })
    }
}
