//! One delivery of a stored task in a worker, from its start until it is settled.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Escaped, Headers, Result, sync::lock};
use tokio::runtime::Handle;

use super::{
    StoredStatus,
    edit::copy_of,
    line::Sequel,
    presence::ActiveRuns,
    record::{Holder, Outcome, Output, Record},
    records::{Records, Versioned},
    republisher::Republisher,
    settling::{Attempt, Settled, after_outage},
};
use crate::{
    background::boxed,
    codec::{Body, Codec, CodecError, Limits},
    consumer::{
        CompleteKey, Context, Disposition, DurableKey, ProgressCallback, Received, StoreWait,
        StoredRun, TaskResult,
    },
    error::{ErrorClass, HandlerError, class_of, codes},
    message::{headers, line_of},
    work_queue::{cancellation::CancelledTasks, report},
};

/// How long a delivery waits after another one of its task has taken over.
const SECOND_DELIVERY_DELAY: Duration = Duration::from_secs(60);

/// What all runs of a worker share.
#[derive(Debug)]
pub(super) struct Shared {
    /// When the worker has started.
    pub(super) started_at: DateTime<Utc>,
    pub(super) records: Records,
    pub(super) runs: Arc<ActiveRuns>,
    pub(super) cancelled: Arc<CancelledTasks>,
    pub(super) max_result_bytes: usize,
    pub(super) republisher: Republisher,
}

/// If it is dropped before it is settled, the task is recorded as queued.
#[derive(Debug)]
pub(in crate::work_queue) struct Run(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    id: String,
    holder: Holder,
    codec: Codec,
    wait: StoreWait,
    /// The record as this run has last seen it, which saves a read.
    known: Mutex<Option<Versioned>>,
    /// Set until a start is stored that was [left to the next commit](Run::start_unrecorded).
    unrecorded: Mutex<Option<Versioned>>,
    /// Whether that start was not stored, for example because the task was edited first. A delivery from its queue then decides.
    is_overtaken: AtomicBool,
    /// Set for a handed command.
    sequel: Mutex<Option<Arc<Sequel>>>,
    /// The record in its last commit, if that has included the sequel.
    ending: Arc<Mutex<Option<Versioned>>>,
    envelope: Arc<Envelope>,
    queue: Arc<str>,
    /// Those before this attempt.
    failures: u32,
    checkpoint: Mutex<Option<Bytes>>,
    /// That of this attempt.
    error: Mutex<Option<HandlerError>>,
    progress: Mutex<Option<String>>,
    is_settled: AtomicBool,
    is_withdrawn: AtomicBool,
    is_duplicate: Arc<AtomicBool>,
}

/// Repeats an operation while the store fails. Only damaged data is the fault of the task.
pub(super) async fn patiently<T, F>(
    wait: &mut StoreWait,
    operation: impl Fn() -> F,
) -> Result<T, HandlerError>
where
    F: Future<Output = Result<T>>,
{
    loop {
        match operation().await {
            Ok(output) => return Ok(output),
            Err(error) if class_of(&error) == ErrorClass::Invalid => return Err(error.into()),
            Err(error) => wait.after(HandlerError::outage(error.to_string())).await?,
        }
    }
}

/// Returns how to settle a task after an error of [`patiently`].
pub(super) fn give_up(error: HandlerError) -> Disposition {
    if error.is_released() { Disposition::Release } else { Disposition::DeadLetter(error) }
}

/// Extracts the result from the final report of a completed task.
pub(super) fn outcome(codec: Codec, report: &[u8], max_bytes: usize) -> Outcome {
    let body = report::result_of(codec, report).map_err(|error| unencodable(&error))?;
    body.map(|body| Output::within(codec, body, max_bytes)).transpose()
}

fn unencodable(error: &CodecError) -> HandlerError {
    let code = match error {
        CodecError::TooLarge { .. } => codes::RESULT_TOO_LARGE,
        _ => codes::RESULT_UNSENDABLE,
    };
    HandlerError::invalid(format!("the result cannot be encoded: {error}")).with_code(code)
}

impl Run {
    pub(super) fn new(
        shared: &Arc<Shared>,
        id: &str,
        received: &Received<'_>,
        codec: Codec,
        wait: StoreWait,
        assumed: Option<Versioned>,
    ) -> Self {
        Self(Arc::new(Inner {
            holder: shared.runs.add(),
            shared: Arc::clone(shared),
            id: id.to_owned(),
            codec,
            wait,
            known: Mutex::new(assumed),
            unrecorded: Mutex::default(),
            is_overtaken: AtomicBool::new(false),
            sequel: Mutex::default(),
            ending: Arc::default(),
            envelope: Arc::clone(received.envelope),
            queue: Arc::clone(&received.info.queue),
            failures: received.info.failures,
            checkpoint: Mutex::default(),
            error: Mutex::default(),
            progress: Mutex::default(),
            is_settled: AtomicBool::new(false),
            is_withdrawn: AtomicBool::new(false),
            is_duplicate: Arc::default(),
        }))
    }

    pub(super) fn holder(&self) -> Holder {
        self.0.holder
    }

    /// Changes the record, and returns it as it is afterwards.
    pub(super) async fn update(
        &self,
        wait: &mut StoreWait,
        change: impl Fn(Option<&Record>, DateTime<Utc>) -> Option<Record> + Sync,
    ) -> Result<Option<Record>, HandlerError> {
        self.0.update(wait, change).await
    }

    /// As [`update`](Self::update), and also returns the decision that goes with the record.
    pub(super) async fn decide<T: Send>(
        &self,
        wait: &mut StoreWait,
        decide: impl Fn(Option<&Record>, DateTime<Utc>) -> (Option<Record>, T) + Sync,
    ) -> Result<(Option<Record>, T), HandlerError> {
        let last = Mutex::new(None);
        let change = |record: Option<&Record>, now| {
            let (new, decision) = decide(record, now);
            *lock(&last) = Some(decision);
            new
        };
        let record = self.update(wait, change).await?;
        let decision = lock(&last).take().expect("an update calls its change");
        Ok((record, decision))
    }

    /// Starts a [handed](super::line) command. Its handler has no effect without its commit, so that can store the start too.
    /// `running` has the version of the stored record.
    pub(super) fn start_unrecorded(&self, running: Versioned, sequel: Arc<Sequel>) {
        *self.0.known() = Some(running.clone());
        *lock(&self.0.unrecorded) = Some(running);
        *lock(&self.0.sequel) = Some(sequel);
    }

    /// Gives the handler the checkpoint of a record.
    pub(super) fn continue_from(&self, record: &Record) {
        *lock(&self.0.checkpoint) = record.checkpoint.as_ref().map(|it| it.data.clone());
    }

    /// Returns a message that can take the place of the delivered one, with this number of failures.
    pub(super) fn successor(&self, failures: u32) -> Envelope {
        let Inner { envelope, queue, shared, .. } = &*self.0;
        let mut headers =
            Headers::from_iter((failures > 0).then_some((headers::RETRIES, failures)));
        if let Some(progress) = lock(&self.0.progress).clone() {
            headers.set(headers::PROGRESS, progress);
        }
        let broker = shared.republisher.transport.capabilities();
        envelope.message.republished_to_queue(queue, &envelope.address, headers, broker)
    }

    fn copy(&self, failures: u32) -> Option<Bytes> {
        let mut task = self.successor(failures);
        // The task has started in time.
        task.message.ttl = None;
        copy_of(&task)
    }

    pub(super) fn set_settled(&self) {
        self.0.is_settled.store(true, Ordering::Relaxed);
    }

    /// Takes back the start of a first delivery that no handler has seen, when it is [settled](Self::settle).
    pub(in crate::work_queue) fn withdraw(&self) {
        self.0.is_withdrawn.store(true, Ordering::Relaxed);
    }

    /// Lets the handler commit the result, and report its progress to the store as well as to `tracked`.
    pub(in crate::work_queue) fn attach(
        &self,
        context: Context,
        tracked: Option<ProgressCallback>,
    ) -> Context {
        let (runs, holder) = (Arc::clone(&self.0.shared.runs), self.0.holder);
        let progress: ProgressCallback = Arc::new(move |fraction, message| {
            runs.set_progress(holder, fraction, message);
            tracked.iter().for_each(|report| report(fraction, message));
        });
        let result = TaskResult {
            codec: self.0.codec,
            run: Arc::clone(&self.0) as _,
            is_duplicate: Arc::clone(&self.0.is_duplicate),
        };
        context.with_progress(Some(progress)).with_task_result(result)
    }

    /// Fails if the task was cancelled while it waited in a middleware, or for an attempt in this process.
    pub(in crate::work_queue) fn check(&self) -> Result<(), HandlerError> {
        if self.0.shared.cancelled.contains(&self.0.id) {
            return Err(HandlerError::new(ErrorClass::Cancelled, "the task was cancelled"));
        }
        Ok(())
    }

    /// Stores the result of the handler. Call it before any middleware marks the message as handled, because the handler
    /// would not run again after a crash. Fails for a result that cannot be stored.
    pub(in crate::work_queue) async fn save(
        &self,
        report: Option<&Result<Bytes, CodecError>>,
    ) -> Result<(), HandlerError> {
        let outcome = match report {
            Some(Ok(report)) => Ok(outcome(self.0.codec, report, self.0.shared.max_result_bytes)?),
            Some(Err(error)) => return Err(unencodable(error)),
            None => Ok(None),
        };

        // The handler of a handed command succeeds only if its last commit has.
        if let Some(done) = lock(&self.0.ending).take() {
            lock(&self.0.sequel).iter().for_each(|sequel| sequel.set_committed());
            *self.0.known() = Some(done);
            self.set_settled();
            return Ok(());
        }
        let mut wait = self.0.wait.clone().outlasting_stop();
        let is_handed = lock(&self.0.sequel).is_some();
        let may_end = |record: &&Record| {
            !is_handed || record.holder == Some(self.0.holder) || record.status.is_final()
        };
        let complete =
            |record: Option<&Record>, now| record.filter(may_end)?.complete(&outcome, now);
        if self.update(&mut wait, complete).await?.is_some_and(|it| !it.status.is_final()) {
            return Err(HandlerError::postpone(Duration::ZERO));
        }
        self.set_settled();
        Ok(())
    }

    /// Records how the message is going to be settled, and corrects that if the task has ended otherwise.
    pub(in crate::work_queue) async fn settle(&self, disposition: Disposition) -> Disposition {
        if self.0.is_settled.load(Ordering::Relaxed) {
            return Disposition::Ack;
        }
        let run = &*self.0;
        Box::pin(run.record_start()).await;
        let disposition = match disposition {
            Disposition::Retry(_) | Disposition::DeadLetter(_)
                if run.is_overtaken.load(Ordering::Relaxed) =>
            {
                Disposition::Postpone(Duration::ZERO)
            }
            other => other,
        };
        let settle = |record: Option<&Record>, now| {
            let error = lock(&run.error).clone();
            let attempt = Attempt {
                disposition: &disposition,
                holder: run.holder,
                failures: run.failures,
                error,
                is_duplicate: run.is_duplicate.load(Ordering::Relaxed),
                is_withdrawn: run.is_withdrawn.load(Ordering::Relaxed),
                is_cancelled: run.shared.cancelled.contains(&run.id),
                copy: &|failures| self.copy(failures),
            };
            attempt.settle(record, now)
        };
        let mut wait = run.wait.clone();
        let settled = match self.decide(&mut wait, settle).await {
            Ok((_, settled)) => settled,
            Err(error) => return give_up(error),
        };
        self.set_settled();
        match settled {
            Settled::Completed => Disposition::Ack,
            Settled::Cancelled => {
                run.shared.cancelled.add(&run.id);
                disposition
            }
            Settled::Open if wait.has_waited() => after_outage(disposition),
            Settled::Open => disposition,
        }
    }

    /// Records that the message of a cancelled task is acknowledged, although it was [settled](Self::settle) as waiting.
    pub(in crate::work_queue) async fn drop_cancelled(&self) -> Result<(), Disposition> {
        let cancel = |record: Option<&Record>, now| record?.end(StoredStatus::Cancelled, now);
        self.update(&mut self.0.wait.clone(), cancel).await.map(drop).map_err(give_up)
    }

    /// Returns the final report for the handle of a task that is also tracked.
    pub(in crate::work_queue) fn report(&self) -> Result<Bytes, CodecError> {
        let known = self.0.known();
        let record = known.as_ref().map(|known| &known.record);
        let attempt = record.map_or(1, |record| record.attempt);
        match record.and_then(|record| record.result.as_ref()) {
            Some(result) => report::encode_with_result(self.0.codec, attempt, &result.body),
            None => report::encode_done::<()>(self.0.codec, Limits::default(), attempt, None),
        }
    }
}

impl Inner {
    fn known(&self) -> MutexGuard<'_, Option<Versioned>> {
        lock(&self.known)
    }

    /// Stores an unrecorded start, unless the record has changed.
    async fn record_start(&self) {
        let Some(Versioned { record, version }) = lock(&self.unrecorded).take() else { return };
        let commit = async {
            self.shared.records.store.commit(record.changes(&self.id, Some(version))?).await
        };
        let is_stored = commit.await.is_ok();
        self.is_overtaken.store(!is_stored, Ordering::Relaxed);
        *self.known() = is_stored.then_some(Versioned { record, version: version + 1 });
    }

    async fn update(
        &self,
        wait: &mut StoreWait,
        change: impl Fn(Option<&Record>, DateTime<Utc>) -> Option<Record> + Sync,
    ) -> Result<Option<Record>, HandlerError> {
        let Self { shared, id, .. } = self;
        let update = || {
            let known = self.known().take();
            shared.records.update_from(id, known, &change)
        };
        let current = patiently(wait, update).await?;
        self.known().clone_from(&current);
        Ok(current.map(|current| current.record))
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.0.shared.runs.remove(self.0.holder);
        if self.0.is_settled.load(Ordering::Relaxed) {
            return;
        }
        // A handler may be dropped outside of the runtime.
        let Ok(runtime) = Handle::try_current() else { return };
        let run = Arc::clone(&self.0);
        runtime.spawn(boxed(async move {
            let release = |record: &Record, now| {
                (record.holder == Some(run.holder)).then(|| record.waiting(StoredStatus::Queued, now))
            };
            if let Err(error) = run.shared.records.update(&run.id, release).await {
                tracing::debug!(error = %Escaped(&error), "interrupted task not recorded; its lease will expire");
            }
        }));
    }
}

#[async_trait]
impl DurableKey for Inner {
    async fn read(&self) -> Result<Option<CompleteKey>, HandlerError> {
        // The handler is about to change the record.
        let is_first = self.known().take().is_some();
        let (shared, id, codec) = (Arc::clone(&self.shared), self.id.clone(), self.codec);
        let mut current = lock(&self.unrecorded).clone().filter(|_| is_first);
        let (mut next_step, ending) = (None, Arc::clone(&self.ending));
        let sequel = lock(&self.sequel).clone().filter(|_| current.is_some());
        if let Some(sequel) = sequel {
            next_step = sequel.take().await;
        } else {
            Box::pin(self.record_start()).await;
            self.known().take();
            current = patiently(&mut self.wait.clone(), || shared.records.read(&id)).await?;
        }
        let is_open = |it: &Versioned| !it.record.status.is_final() && !it.record.has_cancellation;
        let Some(Versioned { record, version }) = current.filter(is_open) else {
            let why = "the task was cancelled, or has been completed already";
            return Err(HandlerError::new(ErrorClass::Cancelled, why));
        };
        if self.is_overtaken.load(Ordering::Relaxed) {
            return Err(HandlerError::postpone(Duration::ZERO));
        }
        if record.is_dead() && line_of(&self.envelope.message).is_some() {
            // A duplicate was dead-lettered during this run, and the next command may have started. A commit would be out of order.
            return Err(HandlerError::postpone(Duration::ZERO));
        }
        Ok(Some(Box::new(move |reply| {
            let within =
                |(body, _): (Body, _)| Output::within(codec, body.bytes, shared.max_result_bytes);
            let done = record.done(&Ok(reply.map(within).transpose()?), shared.records.now());
            let Some(next_step) = next_step.clone() else {
                return Ok(Some(done.changes(&id, Some(version))?));
            };
            // That step takes the place of the notice for the line.
            let changes = next_step.item(done.put(&id, Some(version))?);
            *lock(&ending) = Some(Versioned { record: done, version: version + 1 });
            Ok(Some(changes))
        })))
    }
}

#[async_trait]
impl StoredRun for Inner {
    fn checkpoint(&self) -> Option<Bytes> {
        lock(&self.checkpoint).clone()
    }

    async fn save_checkpoint(&self, data: Bytes) -> Result<(), HandlerError> {
        let is_own = |record: &Record| record.holder == Some(self.holder);
        let save = |record: Option<&Record>, _| {
            record.filter(|it| is_own(it) && !it.status.is_finished())?.with_checkpoint(
                &data,
                &self.envelope.message,
                self.failures,
            )
        };
        let record = self.update(&mut self.wait.clone(), save).await?;
        let Some(record) = record.filter(|it| !it.status.is_final() && !it.has_cancellation) else {
            return Err(HandlerError::new(
                ErrorClass::Cancelled,
                "the task was cancelled, or has been completed already",
            ));
        };
        if !is_own(&record) {
            return Err(HandlerError::postpone(SECOND_DELIVERY_DELAY));
        }
        *lock(&self.checkpoint) = Some(data);
        if self.wait.is_stopping() { Err(HandlerError::postpone(Duration::ZERO)) } else { Ok(()) }
    }

    fn note_conflict(&self) {
        lock(&self.ending).take();
    }

    fn note_failure(&self, error: &HandlerError, progress: Option<&str>) {
        *lock(&self.progress) = progress.map(str::to_owned);
        *lock(&self.error) = Some(error.clone());
    }
}
