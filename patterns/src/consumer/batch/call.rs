//! One call of a batch handler.

use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::Escaped;
use tokio::{
    sync::{Notify, oneshot},
    time::sleep,
};

use super::{Batch, Outcomes};
use crate::{
    background::{Conflicts, stalls::handler_timeout},
    consumer::{Context, catch_panic},
    error::{ErrorClass, HandlerError},
};

/// Messages are taken from a consumer together, but their tasks end one after the other.
const DEPARTURE_TIME: Duration = Duration::from_millis(50);

type Decode<T> = Box<dyn Fn(&Context) -> Result<T, HandlerError> + Send + Sync>;
type AllOutcomes<R> = Result<Vec<Result<R, HandlerError>>, HandlerError>;

/// A message that waits for its outcome.
pub(super) struct Member<T, R> {
    pub(super) context: Context,
    /// Each call decodes again, because the handler consumes its items.
    pub(super) decode: Decode<T>,
    pub(super) outcome: oneshot::Sender<Result<R, HandlerError>>,
}

impl<T, R> Member<T, R> {
    pub(super) fn end(self, outcome: Result<R, HandlerError>) {
        let _has_departed = self.outcome.send(outcome);
    }

    /// Whether the message has returned to its queue.
    pub(super) fn has_departed(&self) -> bool {
        self.outcome.is_closed()
    }
}

/// How a call has ended. Except after `Failed`, all members have their outcome.
pub(super) enum Called<T, R> {
    Succeeded,
    /// The call shows nothing about the handler: no member was left, or it has put all of them off.
    Skipped,
    FailedAlone,
    Failed(Vec<Member<T, R>>, HandlerError),
}

pub(super) struct BatchHandler<T, R> {
    function: Box<dyn Fn(Batch<T>) -> BoxFuture<'static, AllOutcomes<R>> + Send + Sync>,
    /// Notified after a member has departed.
    pub(super) departures: Notify,
}

impl<T: Send + 'static, R: Send + 'static> BatchHandler<T, R> {
    pub(super) fn new<F, Fut, O>(handler: F) -> Self
    where
        F: Fn(Batch<T>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, HandlerError>> + Send + 'static,
        O: Outcomes<R>,
    {
        let function = move |batch: Batch<T>| -> BoxFuture<'static, _> {
            let (size, handling) = (batch.len(), handler(batch));
            Box::pin(async move {
                let outcomes = handling.await?.into_vec(size);
                if outcomes.len() == size {
                    return Ok(outcomes);
                }
                Err(HandlerError::internal(format!(
                    "the batch handler returned {} outcomes for a batch of {size}; return one for each message",
                    outcomes.len()
                )))
            })
        };
        Self { function: Box::new(function), departures: Notify::new() }
    }

    /// If a member departs, the handler is dropped as that of a single message would be, and called again for the others.
    ///
    /// After a conflict it is called again for all, because another commit is the likely cause.
    pub(super) async fn call(
        &self,
        mut members: Vec<Member<T, R>>,
        limit: Option<Duration>,
        conflicts: &mut Conflicts,
    ) -> Called<T, R> {
        let result = loop {
            let batch;
            (members, batch) = decode(members).await;
            if members.is_empty() {
                return Called::Skipped;
            }
            let result = tokio::select! {
                biased;
                () = self.departure(&members) => None,
                result = self.run(batch, limit) => Some(result),
            };
            let pause = match result {
                None => DEPARTURE_TIME,
                Some(Err(error)) if error.class() == ErrorClass::Conflict => {
                    match conflicts.next_delay(members[0].context.env()) {
                        Some(delay) => delay,
                        None => break Err(error),
                    }
                }
                Some(result) => break result,
            };
            sleep(pause).await;
        };
        let error = match result {
            Ok(outcomes) => {
                members.into_iter().zip(outcomes).for_each(|(member, it)| member.end(it));
                return Called::Succeeded;
            }
            Err(error) => error,
        };
        let is_put_off = error.is_released() || error.postponed().is_some() || error.is_outage();
        if !is_put_off && members.len() > 1 {
            let (queue, size) = (members[0].context.queue(), members.len());
            tracing::warn!(queue, size, error = %Escaped(&error), "batch failed");
            return Called::Failed(members, error);
        }
        members.into_iter().for_each(|member| member.end(Err(error.clone())));
        if is_put_off { Called::Skipped } else { Called::FailedAlone }
    }

    async fn run(&self, batch: Batch<T>, limit: Option<Duration>) -> AllOutcomes<R> {
        let only = (batch.len() == 1).then(|| batch.contexts()[0].clone());
        let handling = catch_panic(async { (self.function)(batch).await });
        let Some(limit) = limit else { return handling.await };
        handler_timeout(limit, handling).await.unwrap_or_else(|| {
            // The contexts of a larger batch are used again.
            only.iter().for_each(Context::cancel);
            Err(HandlerError::timed_out(limit))
        })
    }

    async fn departure(&self, members: &[Member<T, R>]) {
        loop {
            let departed = self.departures.notified();
            if members.iter().any(Member::has_departed) {
                return;
            }
            departed.await;
        }
    }
}

/// Returns the members that can be handled, and their batch. The others receive their error.
async fn decode<T, R>(members: Vec<Member<T, R>>) -> (Vec<Member<T, R>>, Batch<T>) {
    let (mut kept, mut items) =
        (Vec::with_capacity(members.len()), Vec::with_capacity(members.len()));
    for member in members.into_iter().filter(|member| !member.has_departed()) {
        let (context, decode) = (&member.context, &member.decode);
        let item = if context.is_cancelled() {
            Err(HandlerError::new(ErrorClass::Cancelled, "cancelled before its batch"))
        } else {
            catch_panic(async { decode(context) }).await
        };
        match item {
            Ok(item) => {
                context.restart_sends();
                items.push(item);
                kept.push(member);
            }
            Err(error) => member.end(Err(error)),
        }
    }
    let contexts = kept.iter().map(|member| member.context.clone()).collect();
    (kept, Batch::new(items, contexts))
}
