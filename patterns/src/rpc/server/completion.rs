use std::{fmt, mem};

use postrider_core::Headers;
use serde::Serialize;
use tokio::time::sleep;

use super::{method::encode, request_mark};
use crate::{
    background::{CommitCount, Conflicts},
    codec::{Body, Codec},
    consumer::{CompleteKey, Context, Format, KeySource},
    error::{EarlierRuns, ErrorClass, HandlerError, codes},
    idempotency::Joins,
    store::{Aftermath, Changes, step_saves},
    version,
};

/// Records that a message was handled, in the transaction of its handler. [`Context::completion`] returns it.
pub struct Completion {
    context: Context,
    /// `None` if the message has no idempotency key.
    complete: Option<CompleteKey>,
    /// Set for a stored task.
    result: Option<(Codec, CompleteKey)>,
}

impl fmt::Debug for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Completion").field("context", &self.context).finish_non_exhaustive()
    }
}

impl Completion {
    /// Returns the changes that record the reply. They are empty if the message has no idempotency key, because it is
    /// then handled each time it arrives. Events have the reply `()`. That of a
    /// [stored](crate::SubmitOptions::stored) task is its result.
    ///
    /// # Errors
    ///
    /// - [`Internal`](ErrorClass::Internal) if the reply cannot be encoded
    /// - [`Transient`](ErrorClass::Transient) if the request was withdrawn, or another server has taken it over
    /// - [`Invalid`](ErrorClass::Invalid) if the result of a stored task cannot be encoded, or is
    ///   [too large](crate::Worker::max_result_bytes)
    pub fn reply<R: Serialize>(&self, reply: &R) -> Result<Changes, HandlerError> {
        let Some((codec, complete)) = &self.result else { return self.complete_key(reply) };
        let result = complete(Some((Body::new(*codec, codec.encode(reply)?), Headers::new())))?;
        Ok(self.complete_key(reply)?.and(result.unwrap_or_default()))
    }

    fn complete_key<R: Serialize>(&self, reply: &R) -> Result<Changes, HandlerError> {
        let Some(complete) = &self.complete else { return Ok(Changes::new()) };
        let encode = |format: Format| {
            let mut headers = Headers::new();
            version::header::write(&mut headers, format.version);
            request_mark::write(&mut headers, &self.context);
            encode(format, &self.context, reply).map(|body| (body, headers))
        };
        complete(self.context.reply_format().map(encode).transpose()?)?.ok_or_else(claim_lost)
    }
}

fn claim_lost() -> HandlerError {
    HandlerError::transient(
        "the request was withdrawn, or another process has taken it over; repeat it to receive the result",
    )
}

impl Context {
    /// Lets a handler commit its effects together with its reply. A repeated request then receives this reply, even if
    /// the server has crashed right after the commit. A redelivered event or task has no second effect.
    ///
    /// Make that commit the last step. The handler never runs again after it, so a crash or an error would lose later work.
    ///
    /// Commit the changes of [`Completion::reply`] within 5 seconds, and return the same reply. Use the store of
    /// [`RpcServer::idempotent_with`](crate::RpcServer::idempotent_with), or of the middleware
    /// [`Deduplicate::durable`](crate::Deduplicate::durable) in subscriptions and workers. To write your own tables in
    /// this transaction, use `SqliteStore::transaction`, or the SQL function `postrider.commit` in PostgreSQL.
    ///
    /// A [stored](crate::SubmitOptions::stored) task needs no middleware: the changes record it as done with this result, in
    /// the store of its worker. Of all workers that hold the task, only one can commit them, and none after a cancellation.
    ///
    /// The commit fails with a conflict if another message has changed the same items first, or if another process has
    /// taken over the message. If the handler of a request returns this error, it runs again, until the deadline of the
    /// request. It gives up after 5 seconds, unless an entity of `Postrider::entities` keeps changing. To events and tasks, the retry policy applies.
    ///
    /// While the store is unavailable, the handlers of events and tasks wait here, and their timeout is paused. Requests fail
    /// at once.
    ///
    /// Cancellation safe.
    ///
    /// # Example
    ///
    /// ```
    /// use std::sync::Arc;
    /// use postrider::{
    ///     Context, HandlerError, RpcServer, Store,
    ///     store::{Expected, InMemoryStore, ItemChange},
    ///     with_state,
    /// };
    ///
    /// /// Takes an item from the stock, and returns how many are left.
    /// async fn take(store: Arc<dyn Store>, sku: String, context: Context) -> Result<u8, HandlerError> {
    ///     let stock = store.item("stock", &sku).await?;
    ///     let stock = stock.ok_or_else(|| HandlerError::not_found("no such item"))?;
    ///     let left = stock.data[0].checked_sub(1);
    ///     let left = left.ok_or_else(|| HandlerError::rejected("OUT_OF_STOCK", "none are left"))?;
    ///
    ///     let completion = context.completion().await?;
    ///     let taken = ItemChange::put("stock", sku, vec![left]).expect(Expected::Version(stock.version));
    ///     store.commit(completion.reply(&left)?.item(taken)).await?;
    ///     Ok(left)
    /// }
    ///
    /// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    /// let server = RpcServer::new("inventory")
    ///     .idempotent_with(&store)
    ///     .method_named("take", with_state(&store, take));
    /// # drop(server);
    /// ```
    ///
    /// # Errors
    ///
    /// [`Unsupported`](ErrorClass::Unsupported) if the message has no durable idempotency key, if its reply is a stream, or
    /// if several handlers of a subscription receive the event. [`Cancelled`](ErrorClass::Cancelled) if a stored task was
    /// cancelled or has been completed. [`Rejected`](ErrorClass::Rejected) in the undo of a saga's step that has saved nothing.
    /// Otherwise the errors of the store, or a [released](HandlerError::is_released) one if the wait for it has ended. Return
    /// that unchanged.
    pub async fn completion(&self) -> Result<Completion, HandlerError> {
        step_saves::before_result().map_err(Aftermath::refusal)?;
        let complete = match self.key_source() {
            Some(KeySource::Durable(key)) => {
                self.set_committing(true);
                CommitCount::note_reply();
                self.outside_timeout(key.read()).await?
            }
            Some(KeySource::Test) => None,
            None if self.task_result().is_some() => None,
            Some(KeySource::Shared) => {
                let why = "several handlers of the subscription receive this event, and a completion would skip the others; \
                           use a subscription for each";
                return Err(HandlerError::unsupported(why));
            }
            None => {
                let why = "only a message with a durable idempotency key can be committed with its effects; set \
                           RpcServer::idempotent_with, add the middleware Deduplicate::durable, or submit the task as stored to a \
                           worker with a store";
                return Err(HandlerError::unsupported(why).with_code(codes::NOT_CONFIGURED));
            }
        };
        let result = match self.task_result() {
            Some(task) => self.outside_timeout(task.run.read()).await?.map(|it| (task.codec, it)),
            None => None,
        };
        Ok(Completion { context: self.clone(), complete, result })
    }

    /// Call it between a conflict and the next run of a handler. It fails if that conflict has followed the commit of a reply.
    /// The server then sends that reply.
    pub(crate) async fn check_claim(&self) -> Result<(), HandlerError> {
        if let Some(KeySource::Durable(key)) = self.key_source()
            && self.idempotency_key().is_some()
            && self.is_committing()
            && let Some(complete) = key.read().await?
            && complete(None)?.is_none()
        {
            return Err(claim_lost());
        }
        Ok(())
    }
}

/// Runs a handler, and runs it again if the commit of its effects has failed with a conflict, but never after it has
/// committed its reply.
pub(super) async fn retry_conflicts<T, F>(
    context: &Context,
    run: impl Fn() -> F + Sync,
) -> Result<T, HandlerError>
where
    F: Future<Output = Result<T, HandlerError>>,
{
    let mut conflicts = Conflicts::new();
    let mut last_conflict = None;
    let mut last_versions = 0;
    let key = match context.key_source() {
        Some(KeySource::Durable(key)) => context.idempotency_key().map(|_| key),
        _ => None,
    };
    loop {
        context.set_committing(false);
        context.restart_sends();
        let joins = key.map(|_| Joins::default());
        let (outcome, commits) = Joins::run(joins.as_ref(), &run).await;
        let is_conflict = |error: &HandlerError| error.class() == ErrorClass::Conflict;
        if !outcome.as_ref().is_err_and(is_conflict) {
            return outcome;
        }
        let may_repeat = match &joins {
            Some(_) if context.is_committing() => true,
            Some(joins) => joins.may_repeat(commits, &mut last_conflict).await,
            // Without a key, only a later commit shows that the one with the reply has succeeded.
            None => context.is_committing() && commits.since_reply <= 1,
        };
        if !may_repeat {
            return outcome;
        }
        context.check_claim().await?;
        EarlierRuns::Orderly.note();
        // Such a conflict is not permanent.
        let versions = context.take_entity_versions();
        if mem::replace(&mut last_versions, versions) != versions && context.deadline().is_some() {
            conflicts.extend();
        }
        let is_in_time = |delay: &_| context.time_to_reply().is_none_or(|time| time > *delay);
        let Some(delay) = conflicts.next_delay(context.env()).filter(is_in_time) else {
            return outcome;
        };
        if context.cancellation().run_until_cancelled(sleep(delay)).await.is_none() {
            let why = "the request was cancelled after a conflict";
            return Err(HandlerError::new(ErrorClass::Cancelled, why));
        }
    }
}
