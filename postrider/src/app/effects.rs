//! The effects of a decision, which are committed together with its events.

use std::sync::Arc;

use super::{Postrider, messages::assert_kept};
use crate::{
    Aggregate, Changes, Entity, Error, ErrorKind, PublishError, Request, Result, SubmitOptions,
    Task, Unique,
    event_sourcing::UniqueValue,
    saga::{SagaId, SagaInput},
};

/// Adds [`on_commit`](Self::on_commit) to an [`Entity`]. It is in the prelude.
pub trait Effects<A: Aggregate> {
    /// Returns the effects of the current decision, to add one.
    fn on_commit(&mut self) -> OnCommit<'_, A>;
}

impl<A: Aggregate> Effects<A> for Entity<A> {
    fn on_commit(&mut self) -> OnCommit<'_, A> {
        OnCommit(self)
    }
}

/// Collects what is committed together with the events and the reply of a decision, or not at all. The decision need not record
/// an event.
///
/// Its methods do no I/O, and return no errors. If an effect is refused later, as a value that is taken, nothing is saved, and the
/// command fails with that error. A running [service](Postrider::service) sends the messages after the commit.
///
/// An erasure of the entity does not reach tasks and sagas, so seal their personal data.
#[derive(Debug)]
#[must_use = "add an effect"]
pub struct OnCommit<'a, A: Aggregate>(&'a mut Entity<A>);

impl<A: Aggregate> OnCommit<'_, A> {
    /// Submits a task.
    pub fn submit<T: Task>(self, task: T) {
        self.submit_with(task, SubmitOptions::default());
    }

    /// Submits a task with a time, an ID or other options. If a stored task has that ID, the command is rejected with `ID_IN_USE`.
    pub fn submit_with<T: Task>(self, task: T, options: SubmitOptions) {
        self.0.add_effect(("task", ""), task, move |post: Postrider, task: Arc<T>| {
            let options = options.clone();
            Box::pin(async move {
                check_id(&post, &options).await?;
                changes_of(post.submit_on_commit(&*task, options).await)
            })
        });
    }

    /// Sends a [kept command](Postrider::send_kept) to an entity, which can also be this one.
    pub fn send_kept<C: Request + Task>(self, aggregate_id: &str, command: C) {
        self.send_kept_with(aggregate_id, command, SubmitOptions::default());
    }

    /// As [`send_kept`](Self::send_kept), with options. A command with a delay or a time must be [unordered](SubmitOptions::unordered).
    pub fn send_kept_with<C: Request + Task>(
        self,
        aggregate_id: &str,
        command: C,
        options: SubmitOptions,
    ) {
        const { assert_kept::<C>() };
        let id = aggregate_id.to_owned();
        self.0.add_effect(
            ("command", aggregate_id),
            command,
            move |post: Postrider, command: Arc<C>| {
                let (id, options) = (id.clone(), options.clone());
                Box::pin(async move {
                    check_id(&post, &options).await?;
                    changes_of(post.send_kept_on_commit(&id, &*command, options).await)
                })
            },
        );
    }

    /// Starts a saga, unless it was started before, even if it has failed since. If its ID belongs to a saga with another input, the
    /// command is rejected with `ID_IN_USE`.
    pub fn start_saga<I: SagaInput>(self, id: impl Into<SagaId<I>>, input: I) {
        let id = id.into().as_str().to_owned();
        self.0.add_effect(("saga", &id.clone()), input, move |post: Postrider, input: Arc<I>| {
            let saga = post.saga::<I>(id.clone());
            Box::pin(async move { saga.start_on_commit(&input).await })
        });
    }

    /// Reserves a unique value for this entity, and frees the one that it has held under this name. It may reserve its own value again.
    ///
    /// The entity needs at least one event, stored or new.
    pub fn reserve<V: UniqueValue>(self, unique: &Unique<A, V>, value: &V) {
        self.0.claim(unique, Some(value));
    }

    /// Frees the unique value that this entity holds under this name, if it has one.
    pub fn release<V: UniqueValue>(self, unique: &Unique<A, V>) {
        self.0.claim(unique, None);
    }
}

/// The commit would report a used ID as a conflict, which the decision would repeat in vain.
async fn check_id(post: &Postrider, options: &SubmitOptions) -> Result<()> {
    let Some(id) = &options.id else { return Ok(()) };
    if post.tasks().await?.get(&id.clone().into()).await?.is_some() {
        return Err(Error::new(
            ErrorKind::Conflict,
            "submit",
            format!("a stored task has the ID '{id}' already"),
        ));
    }
    Ok(())
}

fn changes_of<I>(prepared: Result<(I, Changes), PublishError>) -> Result<Changes> {
    prepared.map(|(_, changes)| changes).map_err(|error| match error {
        PublishError::Transport(error) => error,
        other => {
            Error::new(ErrorKind::Invalid, "save", "a message of the decision cannot be encoded")
                .with_source(other)
        }
    })
}
