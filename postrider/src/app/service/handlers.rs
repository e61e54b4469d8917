//! Adds each handler to the part that its message names.

use std::sync::Arc;

use futures_util::{FutureExt, TryFutureExt};

use super::ServiceBuilder;
use crate::{
    BatchLimits, Context, Event, HandlerError, Request, Task,
    app::{
        Handler, Postrider,
        arguments::{Extract, InBatch},
        messages::{assert_command, assert_kept, assert_query},
        returns::{BatchOutput, HandlerResult, IsBatch, Reply, TaskOutput, assert_output},
    },
    consumer::Outcomes,
    pubsub::EventSet,
    rpc::SentTo,
};

pub(super) type Value<H, P> = <<H as Handler<P>>::Output as HandlerResult>::Value;
type Item<H, P> = <<H as Handler<P>>::Message as IsBatch>::Item;

/// A handler, with the values for its arguments.
pub(super) struct Bound<H, S> {
    handler: H,
    post: Postrider,
    state: S,
}

impl<H, S> Bound<H, S> {
    pub(super) fn call<P, C>(
        &self,
        message: H::Message,
        mut scope: C,
    ) -> impl Future<Output = Result<Value<H, P>, HandlerError>> + Send + use<H, S, P, C>
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, C>,
        H::Output: HandlerResult,
    {
        let arguments = Extract::extract(&self.post, &self.state, &mut scope);
        self.handler.call(message, arguments).map(HandlerResult::into_result)
    }
}

impl<S: Clone + Send + Sync + 'static> ServiceBuilder<S> {
    /// Adds the [handler](Handler) of a task, to the [worker](Self::worker) of its queue.
    pub fn task<H, P: 'static, const O: bool>(self, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: Task,
        Value<H, P>: TaskOutput<H::Message, O>,
    {
        const { assert_output::<H::Message>(O) };
        let bound = self.bind(handler);
        let handler = move |task, context| bound.call(task, context);
        let reach = H::Arguments::TAKES.reach::<H>();
        self.worker(H::Message::QUEUE, |worker| {
            TaskOutput::add(worker, handler).reach::<H::Message>(reach)
        })
    }

    /// Adds a handler that takes a [`Batch`](crate::Batch) of tasks, as [`Worker::on_batch`](crate::Worker::on_batch) describes.
    pub fn batch<H, P: 'static, const O: bool>(self, limits: BatchLimits, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, InBatch>,
        H::Output: HandlerResult,
        H::Message: IsBatch<Item: Task>,
        Value<H, P>: BatchOutput<Item<H, P>, O>,
    {
        const { assert_output::<Item<H, P>>(O) };
        let bound = self.bind(handler);
        let handler = move |batch| bound.call(IsBatch::from_batch(batch), InBatch);
        self.worker(<Item<H, P>>::QUEUE, |worker| BatchOutput::add(worker, limits, handler))
    }

    /// Adds the handler of an event, to the [subscription](Self::subscription) `events`. If the event has a key, that must
    /// be [`ordered_by_key`](crate::Subscription::ordered_by_key) or [`unordered`](crate::Subscription::unordered).
    pub fn event<H, P: 'static>(self, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: EventSet,
        Value<H, P>: Reply<()>,
    {
        self.event_in("events", handler)
    }

    /// Adds the handler of an event to another subscription, which has its own queue, retries and order.
    pub fn event_in<H, P: 'static>(self, subscription: &str, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: EventSet,
        Value<H, P>: Reply<()>,
    {
        let bound = self.bind(handler);
        let handler = move |event, context| bound.call(event, context).map_ok(Reply::into_reply);
        self.subscription(subscription, |it| it.on_any(handler))
    }

    /// Adds a handler that takes a [`Batch`](crate::Batch) of events, to a subscription.
    pub fn event_batch<H, P: 'static>(
        self,
        subscription: &str,
        limits: BatchLimits,
        handler: H,
    ) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, InBatch>,
        H::Output: HandlerResult,
        H::Message: IsBatch<Item: Event>,
        Value<H, P>: Outcomes,
    {
        let bound = self.bind(handler);
        let handler = move |batch| bound.call(IsBatch::from_batch(batch), InBatch);
        self.subscription(subscription, |it| it.on_batch(limits, handler))
    }

    /// Adds the handler of a request, to the [server](Self::server) of the service that its type names, or else of this one.
    pub fn method<H, P: 'static>(self, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: Request,
        Value<H, P>: Reply<<H::Message as Request>::Reply>,
    {
        let named = const {
            match H::Message::SENT_TO {
                SentTo::Any => None,
                receiver => Some(receiver.service()),
            }
        };
        let (service, bound) = (named.unwrap_or(&self.parts.name).to_owned(), self.bind(handler));
        let handler =
            move |request, context| bound.call(request, context).map_ok(Reply::into_reply);
        let reach = H::Arguments::TAKES.reach::<H>();
        self.server(&service, |server| server.method(handler).reach::<H::Message>(reach))
    }

    /// Adds the handler of a command.
    pub fn command<H, P: 'static>(self, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: Request,
        Value<H, P>: Reply<<H::Message as Request>::Reply>,
    {
        const { assert_command(H::Message::SENT_TO) };
        const {
            assert!(
                !H::Message::IS_KEPT_COMMAND,
                "this command is kept; add its handler with `kept_command`"
            );
        };
        let bound = self.bind(handler);
        let handler =
            move |command, context| bound.call(command, context).map_ok(Reply::into_reply);
        let reach = H::Arguments::TAKES.reach::<H>();
        self.command_server(|server| server.method(handler).reach::<H::Message>(reach))
    }

    /// Adds the handler of a command with the option `kept`. It receives those of [`send`](Postrider::send) as a command
    /// does, and those of [`send_kept`](Postrider::send_kept) from the [worker](Self::worker) of the queue with its name.
    pub fn kept_command<H, P: 'static, const O: bool>(self, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: Request + Task,
        Value<H, P>: Reply<<H::Message as Request>::Reply> + TaskOutput<H::Message, O>,
    {
        const { assert_kept::<H::Message>() };
        const { assert_output::<H::Message>(O) };
        let for_tasks = Arc::new(self.bind(handler));
        let for_calls = Arc::clone(&for_tasks);
        let task = move |command, context| for_tasks.call(command, context);
        let call =
            move |command, context| for_calls.call(command, context).map_ok(Reply::into_reply);
        let reach = H::Arguments::TAKES.reach::<H>();
        self.worker(H::Message::QUEUE, |worker| {
            let worker = TaskOutput::add(worker, task).reach::<H::Message>(reach);
            worker.for_entity::<H::Message>(H::Message::ENTITY_TYPE)
        })
        .command_server(|server| server.method(call).reach::<H::Message>(reach))
    }

    /// Adds the handler of a query.
    pub fn query<H, P: 'static>(self, handler: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, Context>,
        H::Output: HandlerResult,
        H::Message: Request,
        Value<H, P>: Reply<<H::Message as Request>::Reply>,
    {
        const { assert_query(H::Message::SENT_TO) };
        let bound = self.bind(handler);
        let handler = move |query, context| bound.call(query, context).map_ok(Reply::into_reply);
        self.query_server(|server| server.method(handler))
    }

    pub(super) fn bind<H>(&self, handler: H) -> Bound<H, S> {
        Bound { handler, post: self.parts.post.clone(), state: self.state.clone() }
    }
}
