//! Batch handlers of subscriptions.

use std::sync::Arc;

use super::{
    Event, Subscription,
    handler::{Handler, RegisteredHandler},
};
use crate::{
    consumer::{Batch, BatchLimits, Collector, Outcomes, Settings},
    error::HandlerError,
};

impl Subscription {
    /// Adds a handler that receives several events of one type at once, as [`Worker::on_batch`](crate::Worker::on_batch)
    /// describes.
    ///
    /// If the subscription is [ordered by key](Self::ordered_by_key), a batch has at most one event of each key. It does not
    /// wait for more events while later ones of a key are waiting.
    ///
    /// Ordered subscriptions have these further rules:
    ///
    /// - While an event waits behind another with the same key, batches start after only a millisecond.
    /// - The prefetches of all partitions together must be at least the size of a batch.
    /// - A lost connection has the same effect as a broker that takes the messages back.
    /// - After two crashes or lost connections, the subscription handles events one at a time, so that other keys can finish. Any
    ///   key that is still unfinished at the delivery limit is blocked, along with the key that causes the crashes.
    pub fn on_batch<E, F, Fut, O>(mut self, limits: BatchLimits, handler: F) -> Self
    where
        E: Event,
        F: Fn(Batch<E>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, HandlerError>> + Send + 'static,
        O: Outcomes,
    {
        let collector =
            Collector::new((&mut self.batching, &mut self.settings), E::TYPE, limits, handler);
        let handler: Handler = Arc::new(move |raw, context| {
            Box::pin(Arc::clone(&collector).handle(context, move |_| {
                raw.convert().map_err(|error| HandlerError::undecodable(&error))
            }))
        });
        self.handlers.extend(RegisteredHandler::of_set::<E, F>(&handler, true));
        self
    }

    /// `settings` are the final ones.
    pub(super) fn start_batches(&mut self, settings: Settings) {
        let is_ordered = self.partitions.is_some();
        let slots = self.batching.start(settings, &self.retry, &self.middleware, is_ordered);
        let Some(slots) = slots else { return };
        for single in self.handlers.iter_mut().filter(|it| !it.is_batched) {
            let (slots, inner) = (Arc::clone(&slots), Arc::clone(&single.handler));
            single.handler = Arc::new(move |event, context| {
                let handling = inner(event, context.clone());
                Box::pin(Arc::clone(&slots).run(context, handling))
            });
        }
    }
}
