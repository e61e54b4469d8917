//! Adds saga functions, and the subscriptions that bring events to them.

use std::{sync::Arc, time::Duration};

use futures_util::TryFutureExt;

use super::{ServiceBuilder, handlers::Value};
use crate::{
    Context, Event, HandlerError, Saga, Subscription,
    app::{
        Handler, Postrider,
        arguments::{Extract, InSaga},
        local_steps::Surroundings,
        returns::{HandlerResult, SagaOutput},
    },
    saga::SagaInput,
};

pub(super) const AWAITED: &str = "saga_events";
const STARTING: &str = "saga_starts";

impl<S: Clone + Send + Sync + 'static> ServiceBuilder<S> {
    /// Adds the function of a saga, which takes a [`Saga`] or a [`SagaOf`](crate::saga::SagaOf), and its input. Its
    /// [local steps](crate::app::LocalStep) receive the state and the client.
    pub fn saga_fn<H, P: 'static>(mut self, function: H) -> Self
    where
        H: Handler<P, Future: Send>,
        H::Arguments: Extract<S, InSaga<H::Message>>,
        H::Output: HandlerResult,
        H::Message: SagaInput,
        Value<H, P>: SagaOutput<<H::Message as SagaInput>::Output>,
    {
        let bound = self.bind(function);
        let surroundings = Arc::new(Surroundings {
            post: self.parts.post.clone(),
            state: Box::new(self.state.clone()),
        });
        self.parts.saga_names.push(H::Message::NAME.to_owned());
        self.sagas(|sagas| {
            sagas.function(move |saga: Saga, input: H::Message| {
                saga.set_extension(Arc::clone(&surroundings) as _);
                bound.call(input, InSaga::new(saga)).map_ok(SagaOutput::into_output)
            })
        })
    }

    /// Lets sagas [wait](Saga::event) for events of this type. Each event is kept for `keep`, at most 366 days, for the steps
    /// that begin to wait after its arrival. Sagas that existed at its arrival get it for 7 more days.
    ///
    /// The events pass through the ordered [subscription](Self::subscription) `saga_events`. A deadline
    /// [waits](crate::Sagas::events_from) for those that were published before it.
    pub fn saga_event<E: Event>(mut self, keep: Duration) -> Self {
        let Self { parts, .. } = &mut self;
        let ordered = || Subscription::durable(&parts.name, AWAITED).ordered_by_key(1);
        parts.subscriptions.entry(AWAITED.to_owned()).or_insert_with(ordered);
        let post = parts.post.clone();
        let offer = move |event: E, context: Context| {
            let post = post.clone();
            async move { Ok(post.saga_client()?.offer_delivered_event(&event, &context, keep).await?) }
        };
        self.sagas(|sagas| sagas.expect_event::<E>()).subscription(AWAITED, |it| it.on(offer))
    }

    /// Starts a saga for each event of this type. The event is its input, and the key of the event is its ID.
    ///
    /// The events pass through the unordered [subscription](Self::subscription) `saga_starts`. A repeat does nothing. An event
    /// without a key becomes a dead letter, and so does an event if its key is the ID of a saga with another input.
    pub fn start_saga_on<E: Event + SagaInput>(self) -> Self {
        self.start_saga_with(|event: &E| {
            let why = || format!("'{}' has no key for the ID of its saga; add `key = field` to its `#[event(…)]`", E::TYPE);
            Ok(event.aggregate_id().ok_or_else(|| HandlerError::invalid(why()))?.into_owned())
        })
    }

    /// As [`start_saga_on`](Self::start_saga_on), but `id` returns the ID of the saga. Sagas of all types share their IDs, so
    /// use this to start several for one key, as with `|it: &Paid| format!("shipping-{}", it.order)`.
    pub fn start_saga_with_id<E: Event + SagaInput>(
        self,
        id: impl Fn(&E) -> String + Send + Sync + 'static,
    ) -> Self {
        self.start_saga_with(move |event| Ok(id(event)))
    }

    fn start_saga_with<E: Event + SagaInput>(
        self,
        id: impl Fn(&E) -> Result<String, HandlerError> + Send + Sync + 'static,
    ) -> Self {
        let id = Arc::new(id);
        self.event_in(STARTING, move |post: Postrider, event: E| {
            let id = id(&event);
            async move {
                post.saga(id?).start(&event).await?;
                Ok::<_, HandlerError>(())
            }
        })
        .subscription(STARTING, Subscription::unordered)
    }
}
