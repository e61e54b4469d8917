use std::{borrow::Cow, sync::Arc, time::Duration};

use postrider_core::{Env, Envelope, Error, ErrorKind, Publisher, Result, Transport, Verdict};
use serde::Serialize;

use super::{
    DEFAULT_PRIORITY, SubmitOptions, Task, TaskKey, Tasks, chain, expiry::set_ready_at, stored,
    topology::KnownQueues, tracker::Tracker, wire,
};
use crate::{
    codec::{Codec, Limits},
    consumer::{Bulk, Outgoing},
    error::PublishError,
    io::{Need, OutboxOnly, SentRoutes, TtlPublisher, naming_transport, to_outbox},
    message::{MessageId, Naming, RouteKind, headers, random_id},
    middleware::{
        Defaults, InstrumentedPublisher, PublisherMiddleware, around_publisher, before_commit,
    },
    store::{Changes, Store, Tenant, with_clock_of},
    telemetry, version,
};

const MAX_HANDLES: usize = 10_000;

/// Submits tasks. Clones share one publisher.
///
/// Prefer the client `Postrider`. Its method `work_queue` returns this type.
#[derive(Debug, Clone)]
pub struct WorkQueue {
    pub(super) inner: Arc<Inner>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) transport: Arc<dyn Transport>,
    options: WorkQueueBuilder,
    /// That of the store, if it has one.
    pub(super) clock: Env,
    pub(super) publisher: InstrumentedPublisher,
    /// Set if the broker can record stored tasks itself.
    pub(super) direct: Option<stored::Direct>,
    pub(super) has_middleware: bool,
    middleware: Vec<Arc<dyn PublisherMiddleware>>,
    pub(super) naming: Naming,
    pub(super) limits: Limits,
    pub(super) max_handles: usize,
    pub(super) tracker: tokio::sync::Mutex<Option<Arc<Tracker>>>,
    codec: Codec,
    pub(super) tenant: Tenant,
    pub(super) stored: Option<Tasks>,
    pub(super) places: stored::Places,
    sent: Arc<SentRoutes>,
    pub(super) queues: Arc<KnownQueues>,
}

impl WorkQueue {
    /// Creates a work queue with default options. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`WorkQueueBuilder::connect`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::builder(transport).connect().await
    }

    /// Returns a builder.
    pub fn builder(transport: &Arc<dyn Transport>) -> WorkQueueBuilder {
        WorkQueueBuilder {
            transport: Arc::clone(transport),
            max_handles: MAX_HANDLES,
            middleware: Vec::new(),
            store: None,
        }
    }

    /// Returns a builder with the options of this work queue. For the crate `postrider`.
    #[doc(hidden)]
    pub fn to_builder(&self) -> WorkQueueBuilder {
        self.inner.options.clone()
    }

    /// Declares a queue as its first task would.
    pub(crate) async fn declare(&self, queue: &str) -> Result<()> {
        self.inner.queues.declare(queue).await
    }

    /// Submits a task and waits until the broker has stored it. Declares the queue if it does not exist.
    ///
    /// Not cancellation safe: if the future is dropped, the task may have been submitted.
    ///
    /// Prefer `Postrider::submit`.
    ///
    /// # Errors
    ///
    /// [`PublishError`]. After [`ErrorKind::Unknown`] the task may have been submitted.
    pub async fn submit<T: Task>(&self, task: &T) -> Result<MessageId, PublishError> {
        self.submit_with(task, SubmitOptions::default()).await
    }

    /// Submits a task with options. Otherwise like [`submit`](Self::submit).
    ///
    /// Prefer `Postrider::submit_with`.
    ///
    /// # Errors
    ///
    /// As [`submit`](Self::submit), [`ErrorKind::Unsupported`] if the broker does not support the delay or
    /// priority, and [`ErrorKind::Invalid`] for contradicting options. For a [stored](SubmitOptions::stored) task also
    /// the errors of the store, and [`ErrorKind::Invalid`] if the work queue has none.
    pub async fn submit_with<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<MessageId, PublishError> {
        let mut options = options.of_task(task);
        let outgoing = self.inner.outgoing((T::QUEUE, T::TYPE), task, &mut options).await?;
        let (id, envelope) = self.inner.envelope(task, &options)?;
        let submitted = if outgoing.as_ref().is_some_and(Outgoing::is_confirmed) {
            Ok(None)
        } else if options.merge.is_some() || options.retention.is_some() {
            Box::pin(self.inner.submit(T::QUEUE, envelope, &options)).await
        } else {
            // Encoding it again in a rare case is cheaper than a copy of each task.
            let again =
                || self.inner.envelope_as(Some(id.clone()), task, &options).ok().map(|(_, it)| it);
            self.inner.publish_or(T::QUEUE, envelope, again).await.map(|()| None)
        };
        let earlier = submitted.map_err(|error| PublishError::of_message(error, &id))?;
        outgoing.into_iter().for_each(Outgoing::confirm);
        Ok(earlier.unwrap_or(id))
    }

    /// As [`submit_with`](Self::submit_with), but takes the [queue](Task::QUEUE) and [type](Task::TYPE) of the task
    /// at run time. The header [`VERSION`](headers::VERSION) sets its version.
    ///
    /// Prefer `Postrider::submit_with` if the task has a Rust type.
    ///
    /// # Errors
    ///
    /// As [`submit_with`](Self::submit_with).
    pub async fn submit_named<P: Serialize + Sync>(
        &self,
        queue: &str,
        task_type: &str,
        params: &P,
        mut options: SubmitOptions,
    ) -> Result<MessageId, PublishError> {
        let outgoing = self.inner.outgoing((queue, task_type), params, &mut options).await?;
        let task_type = task_type.to_owned().into();
        let (id, envelope) = self.inner.named_envelope(None, queue, task_type, params, &options)?;
        let mut earlier = None;
        if !outgoing.as_ref().is_some_and(Outgoing::is_confirmed) {
            let submitted = self.inner.submit(queue, envelope, &options).await;
            earlier = submitted.map_err(|error| PublishError::of_message(error, &id))?;
        }
        outgoing.into_iter().for_each(Outgoing::confirm);
        Ok(earlier.unwrap_or(id))
    }

    /// Returns changes that submit a task after their commit; see [`outbox`](crate::outbox). Start a worker first: the
    /// task waits for its queue for 10 minutes. A delay counts from this call, so the time in the outbox is a part of it.
    ///
    /// Prefer `Postrider::submit_on_commit`, which can wait, and so also runs the publisher's middleware.
    ///
    /// # Errors
    ///
    /// As [`submit_with`](Self::submit_with), except the responses of the broker.
    pub fn outbox<T: Task>(
        &self,
        task: &T,
        options: &SubmitOptions,
    ) -> Result<Changes, PublishError> {
        self.outbox_with_id(task, options).map(|(_id, changes)| changes)
    }

    /// As [`outbox`](Self::outbox), and also returns the ID of the task. A [stored](SubmitOptions::stored) task is
    /// recorded by the same commit.
    ///
    /// Prefer `Postrider::submit_on_commit`.
    ///
    /// # Errors
    ///
    /// As [`outbox`](Self::outbox).
    pub fn outbox_with_id<T: Task>(
        &self,
        task: &T,
        options: &SubmitOptions,
    ) -> Result<(MessageId, Changes), PublishError> {
        let id = self.inner.new_id(options);
        let changes = self.outbox_as(id.clone(), task, &options.clone().of_task(task))?;
        Ok((id, changes))
    }

    /// For `Postrider::submit_on_commit`: as [`outbox_with_id`](Self::outbox_with_id), through the publisher's middleware.
    #[doc(hidden)]
    pub async fn on_commit<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<(MessageId, Changes), PublishError> {
        let options = options.of_task(task);
        let (id, envelope) = self.inner.envelope(task, &options)?;
        let mut changes = Changes::new();
        for envelope in self.inner.before_commit(envelope).await? {
            changes = changes.and(self.inner.changes(envelope, &options)?);
        }
        Ok((id, changes))
    }

    /// The ID of a stored task must be unique among all tenants.
    pub(crate) fn outbox_as<T: Task>(
        &self,
        id: MessageId,
        task: &T,
        options: &SubmitOptions,
    ) -> Result<Changes, PublishError> {
        let (_id, envelope) = self.inner.envelope_as(Some(id), task, options)?;
        Ok(self.inner.changes(envelope, options)?)
    }

    /// Submits tasks in order, and waits for all confirms at the end.
    ///
    /// Not cancellation safe: if the future is dropped, some tasks may have been submitted.
    ///
    /// Prefer `Postrider::submit_all`.
    ///
    /// # Errors
    ///
    /// The first failure. [`PublishError::partly_sent`] shows which tasks are stored, and has the IDs of all.
    pub async fn submit_all<'a, T: Task>(
        &self,
        tasks: impl IntoIterator<Item = &'a T, IntoIter: Send>,
    ) -> Result<Vec<MessageId>, PublishError> {
        self.submit_all_with(tasks, SubmitOptions::default()).await
    }

    /// Submits tasks with the same options. Otherwise like [`submit_all`](Self::submit_all). [Stored](SubmitOptions::stored)
    /// tasks are recorded in groups, which is much faster than one by one. Types that declare
    /// [`TaskKey::UntilStarted`] are submitted one by one.
    ///
    /// The tasks cannot have IDs of their own, but they can have [keys that their type declares](Task::declared_key).
    ///
    /// # Errors
    ///
    /// As [`submit_all`](Self::submit_all) and [`submit_with`](Self::submit_with).
    pub async fn submit_all_with<'a, T: Task>(
        &self,
        tasks: impl IntoIterator<Item = &'a T, IntoIter: Send>,
        options: SubmitOptions,
    ) -> Result<Vec<MessageId>, PublishError> {
        let options = options.of::<T>().requested_at(self.inner.clock.now());
        options.refuse_single()?;
        let tasks: Vec<_> = tasks.into_iter().collect();
        if tasks
            .iter()
            .any(|task| matches!(options.declared_key(*task), Some(TaskKey::UntilStarted(_))))
        {
            let mut ids = Vec::new();
            for task in tasks {
                match Box::pin(self.submit_with(task, options.clone())).await {
                    Ok(id) => ids.push(id),
                    Err(error) => return Err(error.after(ids.len(), ids)),
                }
            }
            return Ok(ids);
        }
        // The queue may have been deleted.
        self.inner.queues.forget(T::QUEUE);
        self.inner.queues.declare(T::QUEUE).await?;
        let (inner, cause) = (&*self.inner, options.cause.as_ref());
        if let Some(cause) = cause {
            super::once::recall(cause, &options).await?;
        }
        let contents = tasks.iter().map(|it| inner.content_of((T::QUEUE, T::TYPE), *it, &options));
        let bulk = Bulk::new(cause, contents, || random_id(inner.transport.env()));
        let envelopes = bulk.pending().map(|(index, id)| {
            let task = tasks[index];
            let keyed = options.declared_key(task).map(|_| options.clone().of_task(task));
            Ok(inner.envelope_as(Some(id.into()), task, keyed.as_ref().unwrap_or(&options))?.1)
        });
        let mut accepted = 0;
        let submitted = match options.retention {
            Some(_) => inner.submit_stored(T::QUEUE, envelopes, &options, &mut accepted).await,
            None => inner.publisher.publish_each(envelopes, &mut accepted).await,
        };
        bulk.end(accepted, submitted)
    }
}

impl Inner {
    /// Returns the ID of the earlier task that stands for this one, if any.
    pub(super) async fn submit(
        &self,
        queue: &str,
        envelope: Envelope,
        options: &SubmitOptions,
    ) -> Result<Option<MessageId>> {
        // Boxed, because this future is part of that of each submitted task.
        match (&options.merge, options.retention) {
            (Some(merge), _) => {
                return Box::pin(self.submit_merged(queue, envelope, merge, options.first_name))
                    .await;
            }
            (None, Some(_)) => {
                let tasks = [Ok(envelope)].into_iter();
                Box::pin(self.submit_stored::<Error>(queue, tasks, options, &mut 0)).await?;
            }
            (None, None) => self.publish(queue, envelope).await?,
        }
        Ok(None)
    }

    /// Runs the publisher's middleware for a task that a relay will publish. A stored task has one record, and so one message.
    pub(super) async fn before_commit(&self, task: Envelope) -> Result<Vec<Envelope>> {
        let is_stored = stored::Recorder::is_stored(&task.message);
        let mut tasks = before_commit(&*self.transport, &self.middleware, task).await?;
        if is_stored {
            tasks.truncate(1);
        }
        Ok(tasks)
    }

    fn changes(&self, task: Envelope, options: &SubmitOptions) -> Result<Changes> {
        match &options.merge {
            Some(merge) => self.postpone(task, (merge, options.first_name)),
            None => self.to_outbox(task),
        }
    }

    /// Returns the changes that submit a task, and record it if it is stored.
    pub(super) fn to_outbox(&self, mut envelope: Envelope) -> Result<Changes> {
        telemetry::write_current(&mut envelope.message);
        envelope.message.headers.remove(headers::OWN_CLOCK);
        let record = self.record(&envelope)?;
        let key = envelope.message.message_id.clone().unwrap_or_default();
        Ok(to_outbox(&*self.transport, &self.clock, &self.tenant, key, envelope)?.and(record))
    }

    pub(super) async fn publish(&self, queue: &str, envelope: Envelope) -> Result<()> {
        self.publish_or(queue, envelope.clone(), || Some(envelope)).await
    }

    /// Sends what `again` returns if the queue was deleted after it was declared.
    async fn publish_or(
        &self,
        queue: &str,
        envelope: Envelope,
        again: impl FnOnce() -> Option<Envelope>,
    ) -> Result<()> {
        self.queues.declare(queue).await?;
        let mut submitted = self.publisher.publish(envelope).await;
        if submitted.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unroutable)
            && let Some(envelope) = again()
        {
            self.queues.forget(queue);
            self.queues.declare(queue).await?;
            submitted = self.publisher.publish(envelope).await;
        }
        submitted.map_err(|error| {
            error.with_context("address", self.naming.task_address(queue).to_string())
        })
    }

    pub(super) fn envelope<T: Task>(
        &self,
        task: &T,
        options: &SubmitOptions,
    ) -> Result<(MessageId, Envelope), PublishError> {
        self.envelope_as(None, task, options)
    }

    fn new_id(&self, options: &SubmitOptions) -> MessageId {
        let own = || options.derived_id.unwrap_or_else(|| random_id(self.transport.env())).into();
        options.id.as_deref().map_or_else(own, Into::into)
    }

    fn envelope_as<T: Task>(
        &self,
        id: Option<MessageId>,
        task: &T,
        options: &SubmitOptions,
    ) -> Result<(MessageId, Envelope), PublishError> {
        let (id, mut envelope) =
            self.named_envelope(id, T::QUEUE, T::TYPE.into(), task, options)?;
        version::header::write(&mut envelope.message.headers, T::PARAMS_VERSION);
        if options.retention.is_some()
            && options.tag.is_none()
            && let Some(tag) = task.declared_tag()
        {
            envelope.message.headers.set(headers::TAG, tag);
        }
        Ok((id, envelope))
    }

    pub(super) fn named_envelope<P: Serialize>(
        &self,
        id: Option<MessageId>,
        queue: &str,
        task_type: Cow<'static, str>,
        params: &P,
        options: &SubmitOptions,
    ) -> Result<(MessageId, Envelope), PublishError> {
        options
            .check(self.transport.capabilities())
            .map_err(|error| naming_transport(error, &*self.transport))?;
        let env = &self.clock;
        let (id, now) = (id.unwrap_or_else(|| self.new_id(options)), env.timestamp());
        let priority = options.priority.unwrap_or(DEFAULT_PRIORITY);
        let body = wire::encode(self.codec, self.limits, &task_type, params, now, priority)?;
        let address = self.naming.task_address(queue);
        self.sent.add_in(Some(&body.content_type), RouteKind::Task, &task_type, &address);
        let mut message = body
            .into_message()
            .with_message_id(id.as_str().to_owned())
            .with_type(task_type)
            .with_timestamp(now)
            .with_priority(priority);
        message.headers = options.headers.clone();
        let mut delay = options.delay_from(|| self.transport.env().timestamp());
        if let Some(ttl) = options.ttl {
            let waited = options.since.map_or(Duration::ZERO, |since| env.now() - since);
            // The delay until a time is shorter already.
            let waited =
                if options.at.is_some() && !delay.is_zero() { Duration::ZERO } else { waited };
            let end = env.timestamp_after(delay.saturating_add(ttl)) - waited;
            delay = delay.saturating_sub(Duration::from_millis(waited.as_millis() as u64));
            message.headers.set(headers::EXPIRES_AT, end.timestamp_millis());
            message.ttl = Some(ttl);
        }
        if !delay.is_zero() {
            set_ready_at(&mut message, env.timestamp_after(delay));
        }
        if let Some(key) = &options.unique {
            message.headers.set(headers::UNIQUE_KEY, key.to_string());
            chain::continue_with(&mut message, options.cause.as_ref());
            if self.stored.is_none() {
                let millis = i64::try_from(delay.as_millis()).unwrap_or(i64::MAX);
                message.headers.set(headers::OWN_CLOCK, millis);
            }
        }
        if let Some(retention) = options.retention {
            stored::mark(&mut message, retention);
        }
        if let Some(tag) = &options.tag {
            message.headers.set(headers::TAG, tag.clone());
        }
        match &options.cause {
            Some(context) => context.mark_caused(&mut message),
            // A task without a cause starts a conversation.
            None => message.correlation_id = Some(id.as_str().to_owned().into()),
        }
        let envelope = Envelope::new(address, message).after(delay);
        Ok((id, envelope))
    }
}

/// Builds a [`WorkQueue`].
#[derive(Debug, Clone)]
#[must_use = "call connect"]
pub struct WorkQueueBuilder {
    transport: Arc<dyn Transport>,
    max_handles: usize,
    middleware: Vec<Arc<dyn PublisherMiddleware>>,
    store: Option<Arc<dyn Store>>,
}

impl WorkQueueBuilder {
    /// Sets the maximum number of handles of tracked tasks. Further tasks are rejected. Default: 10,000.
    pub fn max_handles(mut self, handles: usize) -> Self {
        self.max_handles = handles;
        self
    }

    /// Sets the store for [stored](SubmitOptions::stored) tasks. Other tasks do not use it. Default: none.
    pub fn store(mut self, store: &Arc<dyn Store>) -> Self {
        self.store = Some(Arc::clone(store));
        self
    }

    /// Adds a middleware to the publisher. The first one added is the outermost.
    pub fn with(mut self, middleware: impl PublisherMiddleware) -> Self {
        self.middleware.push(Arc::new(middleware));
        self
    }

    /// Opens a publisher. Queues are declared with their first task. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the transport lacks a capability, and errors of [`Transport::publisher`].
    pub async fn connect(self) -> Result<WorkQueue> {
        Need::WORK_QUEUE.check(&*self.transport)?;
        if let Some(store) = &self.store {
            crate::store::admit(store, &self.transport, crate::store::Use::Read).await?;
        }
        let mut publisher = TtlPublisher::open(&self.transport, &self.clock()).await?;
        if let Some(store) = self.store.as_ref().filter(|_| self.has_middleware()) {
            publisher = stored::CopyKeeper::around(publisher, store, self.transport.env());
        }
        // Middleware may drop or repeat a message, which must have one record in any case.
        let store = self.store.as_deref().filter(|_| !self.has_middleware());
        let direct = store.and_then(|it| stored::Direct::new(&self.transport, it, self.clock()));
        Ok(self.build(publisher, direct))
    }

    /// Creates a work queue that only fills the outbox, and so needs no broker now. For the crate `postrider`.
    #[doc(hidden)]
    pub fn for_outbox(self) -> Result<WorkQueue> {
        Need::WORK_QUEUE.check(&*self.transport)?;
        Ok(self.build(Arc::new(OutboxOnly), None))
    }

    fn has_middleware(&self) -> bool {
        !self.middleware.is_empty()
            || !Defaults::of(&self.transport).publisher_middleware.is_empty()
    }

    fn clock(&self) -> Env {
        let env = self.transport.env();
        self.store.as_ref().map_or_else(|| env.clone(), |it| with_clock_of(it, env))
    }

    fn build(self, publisher: Arc<dyn Publisher>, direct: Option<stored::Direct>) -> WorkQueue {
        let Defaults { naming, codec, limits, .. } = Defaults::of(&self.transport);
        let clock = self.clock();

        let publisher = around_publisher(&*self.transport, &self.middleware, publisher);
        let publisher =
            InstrumentedPublisher::new(publisher, &*self.transport, Verdict::into_result);
        WorkQueue {
            inner: Arc::new(Inner {
                options: self.clone(),
                clock,
                has_middleware: self.has_middleware(),
                tenant: Tenant::of(&self.transport),
                stored: self.store.map(|store| Tasks::new(&store).on(&self.transport)),
                places: stored::Places::default(),
                sent: SentRoutes::of(&self.transport),
                queues: KnownQueues::new(&self.transport, &naming),
                transport: self.transport,
                middleware: self.middleware,
                publisher,
                direct,
                naming,
                codec,
                limits,
                max_handles: self.max_handles,
                tracker: tokio::sync::Mutex::default(),
            }),
        }
    }
}
