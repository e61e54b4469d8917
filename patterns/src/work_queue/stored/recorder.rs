//! The part of a worker that decides whether a stored task starts.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use postrider_core::{DeliveryInfo, Escaped, HeaderValue, Message, Result, Transport};
use tokio_util::sync::DropGuard;

use super::{
    StoredStatus,
    keeper::{Keeper, Role},
    marks,
    presence::ActiveRuns,
    record::Record,
    records::{Records, Versioned},
    run::{Run, Shared, give_up, patiently},
    unique_key,
};
use crate::{
    background,
    codec::Codec,
    consumer::{Disposition, StoreWait},
    error::{ErrorClass, HandlerError, codes},
    message::{headers, status_queue},
    store::{Store, Tenant},
    work_queue::{cancellation::CancelledTasks, report::Skipped},
};

pub(in crate::work_queue) const DEFAULT_MAX_RESULT_BYTES: usize = 256 * 1024;

#[derive(Debug)]
pub(in crate::work_queue) struct Recorder {
    shared: Arc<Shared>,
    tenant: Tenant,
    status_queue: String,
    _keeper: Keeper,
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
    pub(in crate::work_queue) async fn start(
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
        queue: &str,
        cancelled: &Arc<CancelledTasks>,
        max_result_bytes: usize,
    ) -> Result<Self> {
        let records = Records::new(store, transport.env());
        let role = Role::declare(transport, queue).await?;
        let keeper = Keeper::start(transport, &records, queue, role);
        let runs = Arc::new(ActiveRuns::new(transport.env().new_id()));
        let cancelled = Arc::clone(cancelled);
        let watching = Arc::clone(&runs).watch(records.clone(), Arc::clone(&cancelled));
        Ok(Self {
            shared: Arc::new(Shared { records, runs, cancelled, max_result_bytes }),
            tenant: Tenant::of(transport),
            status_queue: status_queue(queue),
            _keeper: keeper,
            _watching: background::spawn(watching),
        })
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
        mut wait: StoreWait,
    ) -> Begun {
        let id = marks::stored_id(message).unwrap_or_default();
        let submitted = submitted.unwrap_or_else(|| self.shared.records.now());
        let fresh = Record::queued(message, &self.tenant, &info.queue, submitted);
        let is_first = !info.redelivered && info.attempt == 1 && fresh.redrives == 0;
        let is_cancelled = self.shared.cancelled.contains(id);
        let assumed =
            (is_first && !is_cancelled).then(|| Versioned { record: fresh.clone(), version: 1 });
        let run = Run::new(&self.shared, id, codec, wait.clone(), assumed);
        let start = |record: Option<&Record>, now| {
            // The record of a failed task may have been deleted before its redrive. Any other delivery may be that of a
            // task that has ended.
            let Some(record) = record else {
                return (fresh.redrives > 0 && !info.redelivered && !is_cancelled)
                    .then(|| fresh.running(info.attempt, Some(run.holder()), now));
            };
            if record.status.is_final() || record.has_cancellation || is_cancelled {
                return record.end(StoredStatus::Cancelled, now);
            }
            let is_dead =
                record.status == StoredStatus::Failed && record.redrives == fresh.redrives;
            if is_dead && info.redelivered {
                return None;
            }
            let running = record.running(info.attempt, Some(run.holder()), now);
            let Record { tenant, queue, redrives, .. } = fresh.clone();
            Some(Record { tenant, queue, redrives, ..running })
        };
        let started = async {
            let Some(record) = run.update(&mut wait, start).await? else { return Ok(None) };
            let key = message.headers.get(headers::UNIQUE_KEY).and_then(HeaderValue::as_text);
            let Some(key) = key.filter(|_| record.status == StoredStatus::Running) else {
                return Ok(Some(record));
            };
            if patiently(&mut wait, || unique_key::take(&self.shared.records, key, id, &record))
                .await?
            {
                return Ok(Some(record));
            }
            run.update(&mut wait, |record, now| record?.end(StoredStatus::Duplicate, now)).await
        };
        let begun = match started.await.map(|it| it.map(|record| (record.status, record.error))) {
            Err(error) => return Begun::Settle(give_up(error)),
            Ok(Some((StoredStatus::Running, _))) => return Begun::Run(run),
            Ok(Some((StoredStatus::Done, _))) => Begun::Skip(Skipped::Done(run.report())),
            Ok(Some((StoredStatus::Duplicate, _))) => Begun::Skip(Skipped::Duplicate),
            // Not acknowledged, because this may be the only copy: one that an earlier release has redriven.
            Ok(Some((_, Some(error)))) => Begun::Settle(Disposition::DeadLetter(error)),
            Ok(None) if !is_cancelled => Begun::Settle(Disposition::DeadLetter(not_stored())),
            Ok(_) => Begun::Skip(Skipped::Cancelled),
        };
        run.set_settled();
        begun
    }

    /// Records that a task was dead-lettered, if it is stored.
    pub(in crate::work_queue) async fn fail(
        &self,
        message: &Message,
        error: &HandlerError,
        wait: StoreWait,
    ) {
        let Some(id) = marks::stored_id(message) else { return };
        let fail = |record: &Record, now| record.fail(error, marks::redrives(message), now);
        let update = || self.shared.records.update(id, fail);
        if let Err(error) = patiently(&mut wait.limited(), update).await {
            tracing::warn!(error = %Escaped(&error), "failure of a task left to its status queue");
        }
    }
}

fn not_stored() -> HandlerError {
    let why = "the store of the worker has no record of this task: the task has ended and its retention is over, the \
               submitter has another store, or the store has lost data; redrive the task to run it anyway";
    HandlerError::new(ErrorClass::Rejected, why).with_code(codes::TASK_NOT_STORED)
}
