//! The methods of the client for events, requests and commits.

use serde::Serialize;

use super::{Postrider, TaskId};
use crate::{
    CallOptions, Changes, Error, ErrorKind, Event, HandlerError, PublishError, Request, Result,
    RpcError, SubmitOptions, Task,
    core::Headers,
    message::{MessageId, entity_tag, headers},
    pubsub::EventSet,
    rpc::{Completion, SentTo},
    saga::StepCommit,
    store::check_entity_id,
};

impl Postrider {
    /// Publishes an event, and waits until the broker has stored it. If the future is dropped, it may have been published.
    ///
    /// # Errors
    ///
    /// As [`EventBus::publish`](crate::EventBus::publish).
    pub async fn publish<E: EventSet>(&self, event: &E) -> Result<MessageId, PublishError> {
        let bus = self.event_bus().await?;
        match &self.cause {
            Some(context) => bus.publish_any_from(context, event).await,
            None => bus.publish_any(event).await,
        }
    }

    /// Publishes an event again, under the ID that a failed call has [given to it](PublishError::partly_sent). Subscriptions
    /// that [deduplicate](crate::middleware::Deduplicate) then handle it once.
    ///
    /// # Errors
    ///
    /// As [`publish`](Self::publish), and [`Invalid`](crate::ErrorKind::Invalid) if the ID is no UUID.
    pub async fn publish_with_id<E: EventSet>(
        &self,
        event: &E,
        id: &MessageId,
    ) -> Result<(), PublishError> {
        self.event_bus().await?.publish_with_id(event, id, self.cause.as_ref()).await
    }

    /// Publishes events in order, and returns their IDs. It is much faster than a loop, because it waits for the broker only at
    /// the end. If the future is dropped, some may have been published.
    ///
    /// # Errors
    ///
    /// As [`EventBus::publish_all`](crate::EventBus::publish_all).
    pub async fn publish_all<'a, E: Event>(
        &self,
        events: impl IntoIterator<Item = &'a E>,
    ) -> Result<Vec<MessageId>, PublishError> {
        let events = events.into_iter().collect();
        self.event_bus().await?.publish_list(events, self.cause.as_ref()).await
    }

    /// Returns changes that publish an event if they are [committed](Self::commit). A running [service](Self::service) with the
    /// same store sends it. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`EventBus::outbox`](crate::EventBus::outbox), and those of the publisher's middleware.
    pub async fn publish_on_commit<E: Event>(&self, event: &E) -> Result<Changes, PublishError> {
        self.outbox_bus().on_commit(event, self.cause.as_ref()).await
    }

    /// Calls the service that the type of the request names, and waits for its reply. Dropping the future cancels the call.
    ///
    /// # Errors
    ///
    /// As [`RpcClient::call`](crate::RpcClient::call).
    pub async fn call<R: Request>(&self, request: &R) -> Result<R::Reply, RpcError> {
        // Not through `call_with`, because each layer copies the large future of a call.
        let (service, client) = (const { R::SENT_TO.service() }, self.rpc_client().await?);
        client.call_with(service, request, self.nested(CallOptions::default())).await
    }

    /// As [`call`](Self::call), with a timeout, an idempotency key or other options.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    pub async fn call_with<R: Request>(
        &self,
        request: &R,
        options: CallOptions,
    ) -> Result<R::Reply, RpcError> {
        let service = const { R::SENT_TO.service() };
        self.rpc_client().await?.call_with(service, request, self.nested(options)).await
    }

    /// Sends a command to an aggregate, and waits for its result. If the future is dropped, it may still be handled.
    ///
    /// # Errors
    ///
    /// As [`CommandBus::send`](crate::cqrs::CommandBus::send).
    pub async fn send<C: Request>(
        &self,
        aggregate_id: &str,
        command: &C,
    ) -> Result<C::Reply, RpcError> {
        self.send_with(aggregate_id, command, CallOptions::default()).await
    }

    /// As [`send`](Self::send), with options. The idempotency key is the ID of the command.
    ///
    /// A key that this type has used for another entity, or with another input, is refused with
    /// [`KEY_REUSED`](crate::error::codes::KEY_REUSED).
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send).
    pub async fn send_with<C: Request>(
        &self,
        aggregate_id: &str,
        command: &C,
        options: CallOptions,
    ) -> Result<C::Reply, RpcError> {
        const { assert_command(C::SENT_TO) };
        let options = match self.before_send().await? {
            Some((name, value)) => options.with_header(name, value),
            None => options,
        };
        let metadata = self.metadata.as_deref();
        self.command_bus()
            .await?
            .send_with(aggregate_id, command, &metadata, self.nested(options))
            .await
    }

    /// Sends a command that waits until its service runs, and returns the ID by which to read its [result](Self::result). If the
    /// future is dropped, it may have been sent.
    ///
    /// The command needs the option `kept`. It travels as a stored task, so it is retried.
    ///
    /// With the option `entity`, it runs after the kept commands that were sent to this entity before, of any type. Any failure
    /// but a refusal holds up the later ones. It waits in the store until a running [service](Self::service) publishes it. Other commands have
    /// no order, and [`send`](Self::send) does not wait for kept ones.
    ///
    /// # Errors
    ///
    /// As [`submit`](Self::submit).
    pub async fn send_kept<C: Request + Task>(
        &self,
        aggregate_id: &str,
        command: &C,
    ) -> Result<TaskId<C>, PublishError> {
        self.send_kept_with(aggregate_id, command, SubmitOptions::default()).await
    }

    /// As [`send_kept`](Self::send_kept), with [metadata](SubmitOptions::with_metadata), an ID or other options of a task.
    ///
    /// A command with an entity cannot have a delay, `debounce` or `unique_until_started`, unless it is
    /// [unordered](SubmitOptions::unordered).
    ///
    /// # Errors
    ///
    /// As [`submit_with`](Self::submit_with). [`Invalid`](crate::ErrorKind::Invalid) if a command with an entity has an unusable ID or
    /// a tag, or has a delay and is not [unordered](SubmitOptions::unordered).
    pub async fn send_kept_with<C: Request + Task>(
        &self,
        aggregate_id: &str,
        command: &C,
        options: SubmitOptions,
    ) -> Result<TaskId<C>, PublishError> {
        let options = self.as_command::<C>(aggregate_id, options)?;
        let Some(entity_type) = line_type::<C>(&options) else {
            return self.submit_with(command, options).await;
        };
        let options = self.sent_now(options).await?;
        Ok(self
            .outbox_queue()?
            .submit_in_line(entity_type, aggregate_id, command, options)
            .await?
            .into())
    }

    /// Returns changes that [send a kept command](Self::send_kept) if they are [committed](Self::commit). Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`submit_on_commit`](Self::submit_on_commit).
    pub async fn send_kept_on_commit<C: Request + Task>(
        &self,
        aggregate_id: &str,
        command: &C,
        options: SubmitOptions,
    ) -> Result<(TaskId<C>, Changes), PublishError> {
        let options = self.as_command::<C>(aggregate_id, options)?;
        let Some(entity_type) = line_type::<C>(&options) else {
            return self.submit_on_commit(command, options).await;
        };
        let (id, changes) = self
            .outbox_queue()?
            .outbox_in_line(entity_type, aggregate_id, command, options)
            .await?;
        Ok((id.into(), changes))
    }

    fn as_command<C: Request>(
        &self,
        aggregate_id: &str,
        mut options: SubmitOptions,
    ) -> Result<SubmitOptions> {
        const { assert_kept::<C>() };
        if let Some(metadata) =
            self.metadata.as_deref().filter(|_| options.headers.get(headers::METADATA).is_none())
        {
            options = options.with_metadata(metadata)?;
        }
        if let Some(entity_type) = C::ENTITY_TYPE {
            check_entity_id(entity_type, aggregate_id)?;
            if options.tag.is_some() {
                let why = "a command with an entity has that entity as its tag, so that an erasure finds it; remove `with_tag`";
                return Err(Error::new(ErrorKind::Invalid, "submit", why));
            }
            options = options
                .with_tag(entity_tag(entity_type, aggregate_id))
                .with_header(headers::ENTITY_TYPE, entity_type);
        }
        Ok(self.caused(options).with_header(headers::AGGREGATE_ID, aggregate_id.to_owned()))
    }

    /// Sends a query, and waits for its answer. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`QueryBus::ask`](crate::cqrs::QueryBus::ask).
    pub async fn ask<Q: Request>(&self, query: &Q) -> Result<Q::Reply, RpcError> {
        self.ask_with(query, CallOptions::default()).await
    }

    /// As [`ask`](Self::ask), with options.
    ///
    /// # Errors
    ///
    /// As [`ask`](Self::ask).
    pub async fn ask_with<Q: Request>(
        &self,
        query: &Q,
        options: CallOptions,
    ) -> Result<Q::Reply, RpcError> {
        const { assert_query(Q::SENT_TO) };
        self.query_bus().await?.ask_with(query, self.nested(options)).await
    }

    /// Commits all changes or none. If the future is dropped, they may have been committed.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store) and [`Store::commit`](crate::Store::commit).
    pub async fn commit(&self, changes: Changes) -> Result<()> {
        self.store()?.commit(changes).await
    }

    /// Commits changes together with the reply or result of the handler or [local step](super::LocalStep::step) that has
    /// received this client, so that a repeat has no second effect. Returns `reply`, for the function to return. If the future
    /// is dropped, they may have been committed.
    ///
    /// Call it last. The message counts as handled from then on, so later work is lost if it fails or the process crashes. Put
    /// such work into `changes`, with [`submit_on_commit`](Self::submit_on_commit).
    ///
    /// # Errors
    ///
    /// As [`reply_on_commit`](Self::reply_on_commit) and [`commit`](Self::commit).
    pub async fn commit_reply<R: Serialize>(
        &self,
        changes: Changes,
        reply: R,
    ) -> Result<R, HandlerError> {
        let completed = self.completion().await?.reply(&reply)?;
        self.commit(completed.and(changes)).await?;
        Ok(reply)
    }

    /// Returns the changes with which [`commit_reply`](Self::commit_reply) records a reply, for a transaction of another
    /// driver than sqlx. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - those of [`Context::completion`](crate::Context::completion), in a handler
    /// - [`Invalid`](crate::ErrorClass::Invalid) if JSON cannot represent the result of a step
    /// - [`Rejected`](crate::ErrorClass::Rejected) in the undo of a step that has saved nothing. Return it, and the undo
    ///   counts as done
    /// - [`Unsupported`](crate::ErrorClass::Unsupported) for a client that is neither [within](Self::within) a handler nor the
    ///   argument of a step
    pub async fn reply_on_commit<R: Serialize>(&self, reply: &R) -> Result<Changes, HandlerError> {
        self.completion().await?.reply(reply)
    }

    /// It does not hold the reply, so that the futures of its callers are `Send` for a reply that is not `Sync`.
    pub(super) async fn completion(&self) -> Result<Recorder<'_>, HandlerError> {
        match (&self.step, &self.cause) {
            (Some(step), _) => Ok(Recorder::Step(step)),
            (None, Some(context)) => context.completion().await.map(Recorder::Message),
            (None, None) => Err(HandlerError::unsupported(
                "`commit_reply` needs the client of a message or a step; take a `Postrider` as an argument of the handler or of \
                 the function of `saga.step`, or call `within`",
            )),
        }
    }

    /// Keeps a saga from losing sight of a step or an undo that saves through another handler. Returns a header for the message.
    pub(super) async fn before_send(&self) -> Result<Option<(&'static str, &'static str)>> {
        crate::idempotency::before_send(self.store_if_any()).await
    }

    /// Names the saga in a call or a task that is sent for one of its steps.
    pub(super) fn name_saga(&self, sent: &mut Headers) {
        let saga = self.cause.as_ref().and_then(|it| it.message().headers.get(headers::SAGA_ID));
        if let Some(saga) = saga {
            sent.set(headers::SAGA_ID, saga.clone());
        }
    }

    fn nested(&self, mut options: CallOptions) -> CallOptions {
        self.name_saga(&mut options.headers);
        options.parent = options.parent.or_else(|| self.cause.clone());
        options
    }
}

/// Records the reply of a message, or the result of a step.
pub(super) enum Recorder<'a> {
    Message(Completion),
    Step(&'a StepCommit),
}

impl Recorder<'_> {
    pub(super) fn reply(self, reply: &impl Serialize) -> Result<Changes, HandlerError> {
        match self {
            Self::Message(completion) => completion.reply(reply),
            Self::Step(step) => step.reply(reply),
        }
    }
}

pub(super) const fn assert_command(receiver: SentTo) {
    assert!(
        matches!(receiver, SentTo::CommandBus | SentTo::Any),
        "this request is not a command; derive `Command` for it"
    );
}

pub(super) const fn assert_kept<C: Request>() {
    assert!(C::IS_KEPT_COMMAND, "this is not a kept command; add `kept` to its `#[command(…)]`");
}

/// Returns the type of the entity if the command must keep its order.
fn line_type<C: Request>(options: &SubmitOptions) -> Option<&'static str> {
    C::ENTITY_TYPE.filter(|_| !options.is_unordered)
}

pub(super) const fn assert_query(receiver: SentTo) {
    assert!(
        matches!(receiver, SentTo::QueryBus | SentTo::Any),
        "this request is not a query; derive `Query` for it"
    );
}
