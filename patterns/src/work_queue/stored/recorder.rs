//! The part of a worker that decides whether a stored task starts.

use std::{future::pending, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{DeliveryInfo, ErrorKind, Escaped, Message, Result, Transport};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Attendee, StoredStatus, debounce,
    keeper::{Keeper, Role},
    line, marks,
    presence::ActiveRuns,
    record::Record,
    records::{Records, Versioned},
    republisher::{Republisher, republish},
    run::{Run, Shared, give_up, patiently},
    starting::{Delivery, Ending, Start},
    step_runs::StepRuns,
    unique_key::{self, Verdict},
};
use crate::{
    background::{self, Failures},
    codec::Codec,
    consumer::{Counters, Disposition, Obstacles, Received, StoreWait},
    error::HandlerError,
    idempotency::StepHandler,
    message::status_queue,
    store::{Changes, Store, Tenant, is_same},
    work_queue::{
        cancellation::CancelledTasks,
        report::Skipped,
        unique::{key_of, wait_for_twin},
    },
};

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
                started_at: records.now(),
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
        (codec, submitted, first_name, step): (
            Codec,
            Option<DateTime<Utc>>,
            &str,
            Option<StepHandler>,
        ),
        received: &Received<'_>,
        mut wait: StoreWait,
    ) -> Begun {
        self.demand.cancel();
        let expires = received.expires;
        let id = marks::stored_id(message).unwrap_or_default();
        let submitted = submitted.unwrap_or_else(|| self.shared.records.now());
        let mut fresh = Record::queued(message, &self.tenant, &info.queue, submitted);
        fresh.step = step.map(StepRuns::new);
        let is_first =
            !info.redelivered && info.attempt == 1 && fresh.redrives == 0 && fresh.generation == 0;
        let is_cancelled = self.shared.cancelled.contains(id);
        // The search for lost tasks changes the version of a parked one.
        let assumed = (is_first && !is_cancelled && received.stored.is_none())
            .then(|| Versioned { record: fresh.clone(), version: 1 });
        let run = Run::new(&self.shared, id, received, codec, wait.clone(), assumed);
        let age = (self.shared.records.now() - submitted).to_std().unwrap_or_default();
        let delivery = Delivery {
            id,
            message: &received.envelope.message,
            fresh: &fresh,
            holder: run.holder(),
            attempt: info.attempt,
            failures: received.info.failures,
            is_redelivered: info.redelivered,
            is_past_retention: age.as_secs() >= fresh.retention_seconds,
            is_suspect: received.stored.is_some_and(|stored| stored.is_suspect),
            is_cancelled,
        };
        if let Some(handed) = line::Handed::take(received)
            && is_first
            && key_of(message).is_none()
            && is_same(&handed.store, &self.shared.records.store)
            && let (Some(record), Start::Run) =
                delivery.start(Some(&handed.record.record), self.shared.records.now())
        {
            run.start_unrecorded(
                Versioned { record, version: handed.record.version },
                handed.sequel,
            );
            return Begun::Run(run);
        }
        let started = async {
            match run.decide(&mut wait, |record, now| delivery.start(record, now)).await? {
                (Some(record), Start::Run) => {
                    run.continue_from(&record);
                    let key = key_of(message).map(|key| (first_name, key));
                    let may_run = || async {
                        match key {
                            Some(key) => {
                                unique_key::take(&self.shared, key, (id, message), &record, expires)
                                    .await
                            }
                            None => {
                                debounce::take_turn(&self.shared.records, message, id, &record)
                                    .await
                            }
                        }
                    };
                    Ok(match patiently(&mut wait, may_run).await? {
                        Verdict::Run => Start::Run,
                        Verdict::Wait => Start::Wait,
                        Verdict::Skip => {
                            let skip = |record: Option<&Record>, now| {
                                record?.end(StoredStatus::Duplicate, now)
                            };
                            Start::End(delivery.ending(run.update(&mut wait, skip).await?.as_ref()))
                        }
                    })
                }
                (_, start) => Ok(start),
            }
        };
        let begun = match started.await {
            Err(error) => return Begun::Settle(give_up(error)),
            Ok(Start::Run) => return Begun::Run(run),
            Ok(Start::Wait) => {
                let age = (self.shared.records.now() - submitted).to_std().unwrap_or_default();
                return Begun::Settle(run.settle(wait_for_twin(message, age)).await);
            }
            Ok(Start::Outdated) => Begun::Settle(Disposition::Ack),
            Ok(start @ (Start::Replace | Start::Rejoin)) => {
                let replace = || async {
                    match start {
                        Start::Rejoin => self.rejoin(&run, &delivery).await,
                        _ => self.replace_message(&run, &delivery).await,
                    }
                };
                match Box::pin(patiently(&mut wait, replace)).await {
                    Ok(disposition) => Begun::Settle(disposition),
                    Err(error) => return Begun::Settle(give_up(error)),
                }
            }
            Ok(Start::End(Ending::Done)) => Begun::Skip(Skipped::Done(run.report())),
            Ok(Start::End(Ending::Duplicate)) => Begun::Skip(Skipped::Duplicate),
            Ok(Start::End(Ending::Cancelled)) => Begun::Skip(Skipped::Cancelled),
            Ok(Start::End(Ending::DeadLetter(error))) => {
                Begun::Settle(Disposition::DeadLetter(error))
            }
        };
        run.set_settled();
        begun
    }

    /// Publishes the successor of a delivered message, and returns how to settle that.
    async fn replace_message(&self, run: &Run, delivery: &Delivery<'_>) -> Result<Disposition> {
        let Shared { records, republisher, .. } = &*self.shared;
        while let Some(Versioned { record, version }) = records.read(delivery.id).await? {
            if record.is_outdated(delivery.message) {
                return Ok(Disposition::Ack);
            }
            let Some(failures) = delivery.failures_of_successor(&record) else { break };
            let mut edit = record.edit.clone().unwrap_or_default();
            let now = records.now();
            edit.run_at.get_or_insert(now);
            let mut task = run.successor(failures);
            task.message.ttl.take_if(|_| record.started_at.is_some());
            let (next, task) = record.with_generation(task, &edit, now);
            // The store may have been moved to this tenant.
            let next =
                Record { tenant: self.tenant.clone(), queue: delivery.fresh.queue.clone(), ..next };
            match republish(records, Some(republisher), (&next, version), task, Changes::new())
                .await
            {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                published => return published.map(|()| Disposition::Ack),
            }
        }
        // The task has changed again, so its next delivery decides.
        Ok(Disposition::Postpone(Duration::ZERO))
    }

    /// Returns a redriven command to its line, and returns how to settle its message.
    async fn rejoin(&self, run: &Run, delivery: &Delivery<'_>) -> Result<Disposition> {
        let records = &self.shared.records;
        loop {
            let (record, version) =
                records.read(delivery.id).await?.map(|it| (it.record, it.version)).unzip();
            let now = records.now();
            if delivery.start(record.as_ref(), now).1 != Start::Rejoin {
                return Ok(Disposition::Postpone(Duration::ZERO));
            }
            let Record { tenant, queue, redrives, excerpt, generation, .. } =
                delivery.fresh.clone();
            let queued =
                record.as_ref().unwrap_or(delivery.fresh).with_status(StoredStatus::Queued, now);
            let record = Record {
                tenant,
                queue,
                redrives,
                excerpt,
                generation,
                attempt: 0,
                expected_at: None,
                ..queued
            };
            match records.store.commit(line::rejoining(&run.successor(0), record, version)?).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed.map(|()| Disposition::Ack),
            }
        }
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
                .map(|failed| failed.with_marked_letter(true))
        };
        let update = || self.shared.records.update(id, fail);
        if let Err(error) = patiently(&mut wait.limited(), update).await {
            tracing::warn!(error = %Escaped(&error), "failure of a task left to its status queue");
        }
    }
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
