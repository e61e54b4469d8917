//! Adds the commands and the rows of entities to a service.

use std::{fmt, sync::Arc};

use futures_util::future::BoxFuture;

use super::ServiceBuilder;
use crate::{
    Aggregate, Context, Entity, HandlerError, Postrider, Projection, Request, Result, Task,
    ViewRow, Worker,
};

/// A command to an entity, for [`ServiceBuilder::decide`]. The derive `Command` implements it if it has the option `entity`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a command to an entity",
    note = "add `entity = \"…\"` to its `#[command(…)]`, with the `TYPE` of the aggregate"
)]
pub trait EntityCommand: Request {
    /// The derive overrides it for a kept command, because no bound can ask whether a type is also a task.
    #[doc(hidden)]
    fn route<S: Clone + Send + Sync + 'static>(
        service: ServiceBuilder<S>,
        handler: EntityHandler<Self>,
    ) -> ServiceBuilder<S> {
        service.command(handler.into_function())
    }
}

pub(super) type Handling<C> = BoxFuture<'static, Result<<C as Request>::Reply, HandlerError>>;

/// For the derive `Command`.
#[doc(hidden)]
pub struct EntityHandler<C: Request> {
    function: Box<dyn Fn(C, Postrider, Context) -> Handling<C> + Send + Sync>,
    /// Whether it has no effect except for the commit with its reply.
    pub is_pure: bool,
}

impl<C: Request> EntityHandler<C> {
    pub fn into_function(
        self,
    ) -> impl Fn(C, Postrider, Context) -> Handling<C> + Send + Sync + 'static {
        self.function
    }
}

impl<C: Request> fmt::Debug for EntityHandler<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EntityHandler").field(&C::METHOD).finish()
    }
}

impl<S: Clone + Send + Sync + 'static> ServiceBuilder<S> {
    /// Adds the function that decides a command: it checks the entity, records events, and returns the reply. It needs a store.
    ///
    /// Postrider loads the entity, and commits the events together with the reply, so a repeated command has no second effect. If
    /// the function fails, nothing is saved, and a saga does not undo that command. An entity without events has its default state and the version 0.
    ///
    /// Commands for one entity take turns within a process. If another process saves first, the function runs again, until the
    /// deadline of the command. So it must have no other effects than those of [`on_commit`](crate::app::Effects::on_commit).
    ///
    /// If this release cannot decode an event of the entity, the command is left to other instances. After 5 seconds, `send` fails
    /// with the code [`UNREADABLE_ENTITY`](crate::error::codes::UNREADABLE_ENTITY). A kept command goes on waiting,
    /// unless it is [unordered](crate::SubmitOptions::unordered). Then the retry policy applies.
    ///
    /// The [module](crate::event_sourcing) has an example.
    pub fn decide<A, C, E>(
        self,
        decide: impl Fn(&mut Entity<A>, &C) -> Result<C::Reply, E> + Send + Sync + 'static,
    ) -> Self
    where
        A: Aggregate,
        C: EntityCommand,
        E: Into<HandlerError>,
    {
        const { assert_entity::<A, C>() };
        let decide = Arc::new(decide);
        self.entity_command::<C>(true, move |command, post, context| {
            let decide = Arc::clone(&decide);
            Box::pin(async move {
                let decide = |entity: &mut Entity<A>| decide(entity, &command).map_err(Into::into);
                post.entities::<A>()?.decide(C::METHOD, &context, decide).await
            })
        })
    }

    /// For the derive `Command`.
    #[doc(hidden)]
    pub fn pure_task<T: Task>(self, is_pure: bool) -> Self {
        if is_pure { self.worker(T::QUEUE, Worker::pure::<T>) } else { self }
    }

    pub(super) fn entity_command<C: EntityCommand>(
        mut self,
        is_pure: bool,
        handler: impl Fn(C, Postrider, Context) -> Handling<C> + Send + Sync + 'static,
    ) -> Self {
        if let Err(error) = self.parts.post.store() {
            self.parts.error.get_or_insert(error.with_context("command", C::METHOD));
        }
        C::route(self, EntityHandler { function: Box::new(handler), is_pure })
            .command_server(|server| server.atomic::<C>(is_pure))
    }

    /// Adds the projection that computes the rows `R`. It needs a store. Read them with [`Postrider::rows`].
    ///
    /// One instance of the service is active at a time. If another [version](ViewRow::VERSION) of the rows runs, the service
    /// [starts](crate::Service::max_catch_up) only when these have caught up.
    pub fn rows<R: ViewRow>(self) -> Self {
        let projection = self.parts.post.store().and_then(Projection::of_rows::<R>);
        self.add_projection(R::NAME, projection)
    }

    pub(super) fn add_projection(
        mut self,
        name: &'static str,
        projection: Result<Projection>,
    ) -> Self {
        match projection {
            Ok(projection) => self.parts.service = self.parts.service.projection(projection),
            Err(error) => {
                self.parts.error.get_or_insert(error.with_context("projection", name));
            }
        }
        self
    }
}

pub(super) const fn assert_entity<A: Aggregate, C: Request>() {
    assert!(
        matches!(C::ENTITY_TYPE, Some(name) if is_equal(name, A::TYPE)),
        "the `entity` of the command is not the `TYPE` of the aggregate that its function takes"
    );
}

const fn is_equal(one: &str, other: &str) -> bool {
    let mut index = 0;
    while index < one.len()
        && index < other.len()
        && one.as_bytes()[index] == other.as_bytes()[index]
    {
        index += 1;
    }
    index == one.len() && index == other.len()
}
