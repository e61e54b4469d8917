use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Once, PoisonError},
};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use postrider_core::{DeliveryInfo, Env, Envelope, Escaped, HeaderValue, Message};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    cancellation::CancelledTasks,
    report::{self, TaskEvent},
    reporter::{ReportOutcome, Reporter, Reports},
    stored::{Begun, Recorder, Run},
    unique::{self, Refusal},
    wire::{self, Head},
};
use crate::{
    codec::{Codec, CodecError, Limits},
    consumer::{
        Context, Count, Counters, Disposition, HandlerRunner, MAX_HOLD, MiddlewareStack, Process,
        PutBack, catch_panic,
    },
    decoder::{Decoding, Foreign},
    error::{HandlerError, codes},
    idempotency::{ClaimGuard, IdempotencyStore},
    message::headers,
    middleware::complete_key,
};

#[derive(Debug, Clone)]
pub(super) struct HandlerOptions {
    codec: Codec,
    /// The parameters, if a decoder has read them.
    params: Option<Bytes>,
    limits: Limits,
    is_tracked: bool,
}

/// The encoded parameters of a task.
pub(super) struct Params {
    codec: Codec,
    /// Set if a decoder has read them. Otherwise they are in the message.
    decoded: Option<Bytes>,
    limits: Limits,
}

impl Params {
    pub(super) fn decode<T: DeserializeOwned>(&self, context: &Context) -> Result<T, HandlerError> {
        let task = match &self.decoded {
            Some(params) => self.codec.read(params, self.limits),
            None => wire::decode_params(self.codec, self.limits, &context.message().body),
        };
        task.map_err(|error| HandlerError::undecodable(&error))
    }
}

/// The final report, if the task is tracked.
type EncodedResult = Option<Result<Bytes, CodecError>>;

pub(super) type Handler = Arc<
    dyn Fn(HandlerOptions, Context) -> BoxFuture<'static, Result<EncodedResult, HandlerError>>
        + Send
        + Sync,
>;

pub(super) fn handler<T, R, F, Fut>(handler: F) -> Handler
where
    T: DeserializeOwned + Send + 'static,
    R: Serialize + Send + Sync + 'static,
    F: Fn(T, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
{
    undecoded_handler(move |params, context| {
        let handling = params.decode(&context).map(|task| handler(task, context));
        async { handling?.await }
    })
}

pub(super) fn undecoded_handler<R, F, Fut>(handler: F) -> Handler
where
    R: Serialize + Send + Sync + 'static,
    F: Fn(Params, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |HandlerOptions { codec, params, limits, is_tracked }, context: Context| {
        let handler = Arc::clone(&handler);
        Box::pin(async move {
            let attempt = context.attempt();
            let result = handler(Params { codec, decoded: params, limits }, context).await?;
            Ok(is_tracked.then(|| report::encode_done(codec, limits, attempt, Some(&result))))
        })
    })
}

pub(super) struct TaskProcessor {
    pub(super) handlers: HashMap<&'static str, Handler>,
    pub(super) decoding: Decoding,
    pub(super) shares_queue: bool,
    pub(super) put_back: PutBack,
    pub(super) limits: Limits,
    pub(super) middleware: MiddlewareStack,
    pub(super) handler_runner: HandlerRunner,
    pub(super) env: Env,
    pub(super) counters: Arc<Counters>,
    pub(super) reports: Arc<Reports>,
    pub(super) cancelled_tasks: Arc<CancelledTasks>,
    pub(super) recorder: Option<Recorder>,
    pub(super) idempotency_store: Arc<dyn IdempotencyStore>,
    pub(super) lacks_store: Once,
    pub(super) _listening: DropGuard,
}

impl TaskProcessor {
    pub(super) fn head(
        &self,
        message: &Message,
        foreign: Option<&Foreign>,
    ) -> Result<Head, HandlerError> {
        let Some(foreign) = foreign else {
            let has_handler = |name: &str| self.handlers.contains_key(name);
            let head = wire::decode_head(message, self.limits, has_handler);
            return head.map_err(|error| HandlerError::undecodable(&error));
        };
        let task_type = Some(foreign.message_type.clone());
        Ok(Head { codec: foreign.codec(), task_type, submitted: message.timestamp })
    }

    fn reporter(
        &self,
        message: &Message,
        foreign: Option<&Foreign>,
        info: &DeliveryInfo,
        codec: Codec,
    ) -> Option<Reporter> {
        let (message, queue) = match foreign {
            Some(foreign) => (&foreign.envelope.message, foreign.report_queue.as_deref()),
            None => (message, message.reply_to.as_deref()),
        };
        let is_recorded =
            |queue: &&str| self.recorder.iter().any(|it| it.replaces_reports_to(queue));
        let queue = queue.filter(|queue| !is_recorded(queue));
        self.reports.reporter(message.message_id.as_deref(), queue, info, codec)
    }

    async fn handle_unknown(
        &self,
        task_type: &str,
        received: &Envelope,
        info: &DeliveryInfo,
    ) -> Disposition {
        if self.shares_queue {
            return self.put_back.pass(received, info).await;
        }
        let why = format!("no handler for tasks of type '{task_type}'");
        Disposition::DeadLetter(HandlerError::unsupported(why).with_code(codes::UNKNOWN_TASK))
    }

    /// Returns the parameters of a decoded task that can start, or otherwise how to settle it.
    async fn params_when_due(
        &self,
        foreign: &Foreign,
        received: &Envelope,
        info: &DeliveryInfo,
    ) -> Result<Bytes, Disposition> {
        let now = self.env.timestamp();
        let start = foreign.not_before.map_or(now, |time| time.max(now));
        let (_, params) = foreign.data_at(start).map_err(Disposition::DeadLetter)?;
        let wait = (start - now).to_std().unwrap_or_default();
        if wait > MAX_HOLD {
            return Err(self.put_back.delay(received, info, wait).await);
        }
        if !wait.is_zero() {
            sleep(wait).await;
        }
        Ok(params)
    }

    /// Records the start of a stored task, or returns how to settle one that must not run.
    async fn begin_stored(
        &self,
        message: &Message,
        info: &DeliveryInfo,
        head: (Codec, Option<DateTime<Utc>>),
        reporter: Option<&Reporter>,
    ) -> Result<Option<Run>, Disposition> {
        if !Recorder::is_stored(message) {
            return Ok(None);
        }
        let Some(recorder) = &self.recorder else {
            self.lacks_store.call_once(|| {
                tracing::warn!(
                    queue = %info.queue,
                    "stored tasks reach a worker without a store, which ignores their cancellation; set Worker::store"
                );
            });
            return Ok(None);
        };
        // Boxed, because this future is part of that of each delivery.
        Err(
            match Box::pin(recorder.begin(message, info, head, self.middleware.store_wait())).await
            {
                Begun::Run(run) => return Ok(Some(run)),
                Begun::Done(report) => self.report_again(reporter, report).await,
                Begun::Cancelled => {
                    self.skip(reporter, TaskEvent::Cancelled, Count::Cancelled).await
                }
                Begun::Duplicate => {
                    self.skip(reporter, TaskEvent::Duplicate, Count::Duplicates).await
                }
                Begun::Settle(disposition) => disposition,
            },
        )
    }

    async fn skip(
        &self,
        reporter: Option<&Reporter>,
        event: TaskEvent<'_>,
        count: Count,
    ) -> Disposition {
        if let Some(reporter) = reporter
            && reporter.report_end(event).await == ReportOutcome::Closed
        {
            return Disposition::Release;
        }
        self.counters.add(count);
        Disposition::Ack
    }

    /// Sends the final report of a task that was completed before.
    async fn report_again(
        &self,
        reporter: Option<&Reporter>,
        report: Result<Bytes, CodecError>,
    ) -> Disposition {
        if let Some(reporter) = reporter
            && reporter.report_done(report).await == ReportOutcome::Closed
        {
            return Disposition::Release;
        }
        self.counters.add(Count::Replayed);
        Disposition::Ack
    }
}

impl Process for TaskProcessor {
    async fn process(
        &self,
        received: &Arc<Envelope>,
        info: &DeliveryInfo,
        cancellation: &CancellationToken,
    ) -> Disposition {
        let foreign = match self.decoding.read(received, self.limits) {
            Ok(foreign) => foreign,
            Err(error) => return Disposition::DeadLetter(error),
        };
        let envelope = foreign.as_ref().map_or(received, |foreign| &foreign.envelope);
        let message = &envelope.message;
        let Head { codec, task_type, submitted } = match self.head(message, foreign.as_ref()) {
            Ok(head) => head,
            Err(error) => return Disposition::DeadLetter(error),
        };
        let task_type = task_type.unwrap_or_default();
        let Some(handler) = self.handlers.get(&*task_type) else {
            return self.handle_unknown(&task_type, received, info).await;
        };
        let params = match &foreign {
            Some(foreign) => match self.params_when_due(foreign, received, info).await {
                Ok(params) => Some(params),
                Err(disposition) => return disposition,
            },
            None => None,
        };
        let reporter = self.reporter(message, foreign.as_ref(), info, codec);
        let id = message.message_id.as_deref();
        let stored =
            match self.begin_stored(message, info, (codec, submitted), reporter.as_ref()).await {
                Ok(stored) => stored,
                Err(disposition) => return disposition,
            };
        if stored.is_none() && id.is_some_and(|id| self.cancelled_tasks.contains(id)) {
            return self.skip(reporter.as_ref(), TaskEvent::Cancelled, Count::Cancelled).await;
        }
        let mut claim = match (unique_key(message), id) {
            (Some(key), Some(id)) if stored.is_none() => {
                let age = submitted.and_then(|time| (self.env.timestamp() - time).to_std().ok());
                let (store, queue) = (&*self.idempotency_store, &info.queue);
                let wait = self.middleware.store_wait();
                match unique::claim(store, queue, key, id, age.unwrap_or_default(), wait).await {
                    Ok(claim) => Some(claim),
                    Err(Refusal::Unavailable) => return Disposition::Release,
                    Err(Refusal::Completed(report)) => {
                        return self.report_again(reporter.as_ref(), Ok(report)).await;
                    }
                    Err(Refusal::Duplicate) => {
                        let event = TaskEvent::Duplicate;
                        return self.skip(reporter.as_ref(), event, Count::Duplicates).await;
                    }
                }
            }
            _ => None,
        };
        // Again, because the claim may have waited for the store.
        if claim.is_some() && id.is_some_and(|id| self.cancelled_tasks.contains(id)) {
            return self.skip(reporter.as_ref(), TaskEvent::Cancelled, Count::Cancelled).await;
        }
        if let Some(reporter) = &reporter {
            reporter.report(TaskEvent::Running);
        }
        let running_task = self.cancelled_tasks.enter();
        let context = |cancelled: &CancellationToken| {
            let (envelope, info) = (Arc::clone(envelope), info.clone());
            let context = Context::new(envelope, info, self.env.clone(), cancelled);
            let progress = reporter.as_ref().map(Reporter::progress);
            let context = match &stored {
                Some(run) => run.attach(context, progress),
                None => context.with_progress(progress),
            };
            running_task.start(&context);
            context
        };
        let is_tracked = reporter.is_some() || stored.is_some();
        let handler_options = HandlerOptions { codec, params, limits: self.limits, is_tracked };
        let result = Mutex::new(None);
        let attempt = |context: Context| {
            let (handler, result) = (Arc::clone(handler), &result);
            let saving = stored.as_ref().map(|run| (run, context.clone()));
            let options = handler_options.clone();
            let handling = catch_panic(async move { handler(options, context).await });
            async move {
                saving.iter().try_for_each(|(run, _)| run.check())?;
                let report = handling.await?;
                if let Some((run, context)) = saving {
                    Box::pin(context.outside_timeout(run.save(report.as_ref()))).await?;
                }
                *result.lock().unwrap_or_else(PoisonError::into_inner) = report;
                Ok(())
            }
        };
        let running =
            self.handler_runner.run(info, cancellation, &self.middleware, context, attempt);
        let disposition = match &mut claim {
            Some(claim) => claim.run(running).await,
            None => running.await,
        };
        let disposition = match &stored {
            Some(run) => Box::pin(run.settle(disposition)).await,
            None => disposition,
        };
        match disposition {
            Disposition::Ack => {
                let result = result.into_inner().unwrap_or_else(PoisonError::into_inner);
                // Middleware may complete a task without calling its handler.
                let report = |reporter: &Reporter| {
                    let result = result.or_else(|| stored.as_ref().map(Run::report));
                    result.unwrap_or_else(|| reporter.encode_without_result())
                };
                let report = reporter.as_ref().map(report);
                // Before the report, because the submitter may then submit another task with the key.
                if let Some(claim) = &mut claim {
                    let body = report.as_ref().and_then(|report| report.as_ref().ok().cloned());
                    let completion = id.zip(body).map(|(id, body)| unique::completion(id, body));
                    let wait = self.middleware.store_wait();
                    if let Err(error) = complete_key(claim, completion, wait).await {
                        tracing::warn!(
                            error = %Escaped(&error),
                            "unique key not stored; duplicates may be handled"
                        );
                    }
                }
                if let Some((reporter, report)) = reporter.as_ref().zip(report)
                    && reporter.report_done(report).await == ReportOutcome::Closed
                {
                    claim.into_iter().for_each(ClaimGuard::forget);
                    return Disposition::Release;
                }
                Disposition::Ack
            }
            Disposition::Retry(_) | Disposition::DeadLetter(_) | Disposition::Postpone { .. }
                if running_task.is_cancelled() =>
            {
                if let Some(run) = &stored
                    && let Err(disposition) = Box::pin(run.drop_cancelled()).await
                {
                    return disposition;
                }
                self.skip(reporter.as_ref(), TaskEvent::Cancelled, Count::Cancelled).await
            }
            Disposition::Retry(after) => {
                if let Some(reporter) = &reporter {
                    reporter.report(TaskEvent::Retrying);
                }
                Disposition::Retry(after)
            }
            postponed @ Disposition::Postpone { .. } => {
                if let Some(reporter) = &reporter {
                    reporter.report(TaskEvent::Postponed);
                }
                postponed
            }
            other => other,
        }
    }

    fn middleware(&self) -> Option<&MiddlewareStack> {
        Some(&self.middleware)
    }

    async fn dead_lettered(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) {
        let message = &envelope.message;
        if let Some(recorder) = self.recorder.as_ref().filter(|_| Recorder::is_stored(message)) {
            Box::pin(recorder.fail(message, error, self.middleware.store_wait())).await;
        }
        // The sender of a message that the decoder cannot read may not understand a report.
        let Ok(foreign) = self.decoding.read(envelope, self.limits) else { return };
        let codec = match &foreign {
            Some(foreign) => foreign.codec(),
            None => Codec::of(message.content_type.as_deref(), &message.body).unwrap_or_default(),
        };
        if let Some(reporter) = self.reporter(message, foreign.as_ref(), info, codec) {
            // The task is dead-lettered in any case.
            let _outcome = reporter.report_end(TaskEvent::Failed(error)).await;
        }
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        Some(&self.handler_runner)
    }
}

fn unique_key(message: &Message) -> Option<&str> {
    message.headers.get(headers::UNIQUE_KEY).and_then(HeaderValue::as_text)
}
