//! The part of a worker that decides whether a stored task starts.

use std::{future::pending, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{DeliveryInfo, ErrorKind, Escaped, HeaderValue, Message, Result, Transport};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Attendee, StoredStatus, debounce,
    keeper::{Keeper, Role},
    marks,
    presence::ActiveRuns,
    record::Record,
    records::{Records, Versioned},
    republisher::{Republisher, republish},
    run::{Run, Shared, give_up, patiently},
    step_task,
    unique_key::{self, Verdict},
};
use crate::{
    background::{self, Failures},
    codec::Codec,
    consumer::{Counters, Disposition, Obstacles, Received, StoreWait},
    error::{ErrorClass, HandlerError, codes},
    message::{headers, status_queue},
    store::{Store, Tenant},
    work_queue::{cancellation::CancelledTasks, report::Skipped, unique::wait_for_twin},
};

pub(in crate::work_queue) const DEFAULT_MAX_RESULT_BYTES: usize = 256 * 1024;

const DECLARE_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::work_queue) struct Recorder {
    shared: Arc<Shared>,
    tenant: Tenant,
    status_queue: String,
    attendee: Arc<Attendee>,
    /// Starts the keeper of a worker that has not expected stored tasks.
    demand: CancellationToken,
    _keeping: DropGuard,
    _watching: DropGuard,
}

/// What a worker does with a stored task.
#[derive(Debug)]
pub(in crate::work_queue) enum Begun {
    Run(Run),
    Skip(Skipped),
    Settle(Disposition),
}

impl Recorder {
    /// It uses neither the store nor the broker until the [demand](Counters::demand) for stored tasks.
    pub(in crate::work_queue) async fn start(
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
        queue: &str,
        cancelled: &Arc<CancelledTasks>,
        (counters, capacity): (&Arc<Counters>, u64),
        max_result_bytes: usize,
    ) -> Result<Self> {
        let (records, worker) = (Records::new(store, transport.env()), transport.env().new_id());
        let demand = counters.demand.stored.clone();
        let role = match demand.is_cancelled() {
            true => Some(Role::declare(transport, queue).await?),
            false => None,
        };
        let keeper = (Arc::clone(transport), records.clone(), queue.to_owned());
        let keeping = keep(keeper, role, demand.clone(), counters.obstacles.clone());
        let (runs, cancelled) = (Arc::new(ActiveRuns::new(worker)), Arc::clone(cancelled));
        let watching = Arc::clone(&runs).watch(records.clone(), Arc::clone(&cancelled));
        Ok(Self {
            attendee: Arc::new(Attendee::new(&records, worker, counters, capacity)),
            shared: Arc::new(Shared {
                records,
                runs,
                cancelled,
                max_result_bytes,
                republisher: Republisher::new(transport),
            }),
            tenant: Tenant::of(transport),
            status_queue: status_queue(queue),
            demand,
            _keeping: background::spawn(keeping),
            _watching: background::spawn(watching),
        })
    }

    pub(in crate::work_queue) fn attendee(&self) -> Arc<Attendee> {
        Arc::clone(&self.attendee)
    }

    /// Notes that a message is left to other workers.
    pub(in crate::work_queue) fn pass(&self, message: &Message, now: Instant) {
        if Self::is_stored(message) {
            self.attendee.pass(now);
        }
    }

    pub(in crate::work_queue) fn is_stored(message: &Message) -> bool {
        marks::stored_id(message).is_some()
    }

    /// Whether reports to this queue would only repeat what this worker records.
    pub(in crate::work_queue) fn replaces_reports_to(&self, queue: &str) -> bool {
        queue == self.status_queue
    }

    /// Records that the [stored](Self::is_stored) task runs, unless it must not.
    pub(in crate::work_queue) async fn begin(
        &self,
        message: &Message,
        info: &DeliveryInfo,
        (codec, submitted): (Codec, Option<DateTime<Utc>>),
        received: &Received<'_>,
        mut wait: StoreWait,
    ) -> Begun {
        self.demand.cancel();
        let expires = received.expires;
        let id = marks::stored_id(message).unwrap_or_default();
        let submitted = submitted.unwrap_or_else(|| self.shared.records.now());
        let fresh = Record::queued(message, &self.tenant, &info.queue, submitted);
        let is_first =
            !info.redelivered && info.attempt == 1 && fresh.redrives == 0 && fresh.generation == 0;
        let is_cancelled = self.shared.cancelled.contains(id);
        // The search for lost tasks changes the version of a parked one.
        let assumed = (is_first && !is_cancelled && received.stored.is_none())
            .then(|| Versioned { record: fresh.clone(), version: 1 });
        let run = Run::new(&self.shared, id, received, codec, wait.clone(), assumed);
        // The handler of an earlier delivery may still run, and a saga undoes its task as soon as that has ended. If the
        // worker has vanished, the saga ends the task.
        let is_stopping = |it: &Record| {
            step_task::is_step(id)
                && it.status == StoredStatus::Running
                && it.holder.is_some()
                && it.has_cancellation
        };
        let is_replaced = |it: &Record| !it.status.is_final() && it.is_outdated(message);
        let needs_successor = |it: &Record| failures_of_successor(it, received).is_some();
        let start = |record: Option<&Record>, now| {
            // The record of a failed task may have been deleted before its redrive. Any other delivery may be that of a
            // task that has ended.
            let Some(record) = record else {
                return (fresh.redrives > 0 && !info.redelivered && !is_cancelled)
                    .then(|| fresh.running(info.attempt, Some(run.holder()), now));
            };
            if is_stopping(record) || is_replaced(record) {
                return None;
            }
            if record.status.is_final() || record.has_cancellation || is_cancelled {
                return record.end(StoredStatus::Cancelled, now);
            }
            let is_dead =
                record.status == StoredStatus::Failed && record.redrives == fresh.redrives;
            if (is_dead && info.redelivered && !record.is_lost()) || needs_successor(record) {
                return None;
            }
            let running = record.running(info.attempt, Some(run.holder()), now);
            let Record { tenant, queue, redrives, excerpt, generation, .. } = fresh.clone();
            let checkpoint = record.checkpoint_for(&received.envelope.message);
            Some(Record { tenant, queue, redrives, excerpt, generation, checkpoint, ..running })
        };
        let mut has_to_wait = false;
        let mut replacement = None;
        let started = async {
            let Some(record) = run.update(&mut wait, start).await? else { return Ok(None) };
            if is_replaced(&record) {
                replacement = Some(Disposition::Ack);
                return Ok(None);
            }
            if needs_successor(&record) {
                let replace = || self.replace_message(&run, id, received);
                replacement = Some(Box::pin(patiently(&mut wait, replace)).await?);
                return Ok(None);
            }
            run.continue_from(&record);
            if is_stopping(&record) && record.holder != Some(run.holder()) {
                has_to_wait = true;
                return Ok(Some(record));
            }
            let key = message.headers.get(headers::UNIQUE_KEY).and_then(HeaderValue::as_text);
            let may_run = || async {
                match key {
                    _ if record.status != StoredStatus::Running => Ok(Verdict::Run),
                    Some(key) => unique_key::take(&self.shared, key, id, &record, expires).await,
                    None => debounce::take_turn(&self.shared.records, message, id, &record).await,
                }
            };
            let verdict = patiently(&mut wait, may_run).await?;
            has_to_wait = verdict == Verdict::Wait;
            if verdict != Verdict::Skip {
                return Ok(Some(record));
            }
            run.update(&mut wait, |record, now| record?.end(StoredStatus::Duplicate, now)).await
        };
        let started = started.await;
        if let Some(disposition) = replacement {
            run.set_settled();
            return Begun::Settle(disposition);
        }
        if has_to_wait {
            let age = (self.shared.records.now() - submitted).to_std().unwrap_or_default();
            return Begun::Settle(run.settle(wait_for_twin(age)).await);
        }
        let begun = match started.map(|it| it.map(|record| (record.status, record.error))) {
            Err(error) => return Begun::Settle(give_up(error)),
            Ok(Some((StoredStatus::Running, _))) => return Begun::Run(run),
            Ok(Some((StoredStatus::Done, _))) => Begun::Skip(Skipped::Done(run.report())),
            Ok(Some((StoredStatus::Duplicate, _))) => Begun::Skip(Skipped::Duplicate),
            // Not acknowledged, because this may be the only copy: one that an earlier release has redriven.
            Ok(Some((_, Some(error)))) => Begun::Settle(Disposition::DeadLetter(error)),
            // It has ended long ago. As a dead letter, it could be redriven after its undo.
            Ok(None) if step_task::is_step(id) && info.redelivered && fresh.redrives == 0 => {
                Begun::Skip(Skipped::Duplicate)
            }
            Ok(None) if !is_cancelled => Begun::Settle(Disposition::DeadLetter(not_stored())),
            Ok(_) => Begun::Skip(Skipped::Cancelled),
        };
        run.set_settled();
        begun
    }

    /// Publishes the successor of a delivered message, and returns how to settle that.
    async fn replace_message(
        &self,
        run: &Run,
        id: &str,
        received: &Received<'_>,
    ) -> Result<Disposition> {
        let Shared { records, republisher, .. } = &*self.shared;
        while let Some(Versioned { record, version }) = records.read(id).await? {
            if record.is_outdated(&received.envelope.message) {
                return Ok(Disposition::Ack);
            }
            let Some(failures) = failures_of_successor(&record, received) else { break };
            let mut edit = record.edit.clone().unwrap_or_default();
            let now = records.now();
            edit.run_at.get_or_insert(now);
            let mut task = run.successor(failures);
            task.message.ttl.take_if(|_| record.started_at.is_some());
            let (next, task) = record.with_generation(task, &edit, now);
            // The store may have been moved to this tenant.
            let next = Record {
                tenant: self.tenant.clone(),
                queue: received.info.queue.to_string(),
                ..next
            };
            match republish(records, Some(republisher), (&next, version), task).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                published => return published.map(|()| Disposition::Ack),
            }
        }
        // The task has changed again, so its next delivery decides.
        Ok(Disposition::Postpone(Duration::ZERO))
    }

    /// Records that a task was dead-lettered, if it is stored.
    pub(in crate::work_queue) async fn fail(
        &self,
        message: &Message,
        error: &HandlerError,
        wait: StoreWait,
    ) {
        let Some(id) = marks::stored_id(message) else { return };
        let fail = |record: &Record, now| {
            record
                .fail(error, marks::redrives(message), now)
                .filter(|_| !record.is_outdated(message))
        };
        let update = || self.shared.records.update(id, fail);
        if let Err(error) = patiently(&mut wait.limited(), update).await {
            tracing::warn!(error = %Escaped(&error), "failure of a task left to its status queue");
        }
    }
}

/// Returns the failures of the message that must take the place of the delivered one, if any.
///
/// An edit may wait for it. Or a crash was counted although its attempt has moved the checkpoint, and only a new message has a
/// new count.
fn failures_of_successor(record: &Record, received: &Received<'_>) -> Option<u32> {
    let failures = received.info.failures;
    let is_suspect = received.stored.is_some_and(|it| it.is_suspect);
    let forgiven = record.failures_before_progress().filter(|it| *it < failures || is_suspect);
    let failures = forgiven.or(record.edit.as_ref().map(|_| failures));
    failures.filter(|_| !record.has_cancellation)
}

/// Runs a keeper from the `demand` on. `role` is known if the status queue was declared at the start.
async fn keep(
    (transport, records, queue): (Arc<dyn Transport>, Records, String),
    mut role: Option<Role>,
    demand: CancellationToken,
    obstacles: Obstacles,
) {
    demand.cancelled().await;
    let failures = Failures::default();
    while role.is_none() {
        role = failures.check("status queue not declared", Role::declare(&transport, &queue).await);
        if role.is_none() {
            sleep(DECLARE_PAUSE).await;
        }
    }
    let _keeper = role.map(|role| Keeper::start(&transport, &records, &queue, role, obstacles));
    pending::<()>().await;
}

fn not_stored() -> HandlerError {
    let why = "the store of the worker has no record of this task: the task has ended and its retention is over, the \
               submitter has another store, or the store has lost data; redrive the task to run it anyway";
    HandlerError::new(ErrorClass::Rejected, why).with_code(codes::TASK_NOT_STORED)
}
