//! Decides whether a task from the queue runs or is parked.

use std::{
    any::Any,
    sync::{Arc, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Delivery, DeliveryInfo, Envelope, ErrorKind, Escaped, Result, Transport};
use tokio::{
    sync::{Mutex, Notify},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    Rules,
    buckets::Buckets,
    further::Further,
    lines::{Lines, NewLines},
    parked::{Parked, Parking},
    permit::Permit,
    rules::Bucket,
};
use crate::{
    consumer::{Disposition, HandlerRunner, Inlet, MiddlewareStack, Process, Received},
    error::HandlerError,
    store::{Changes, Lane, Store, Tenant, kinds::LIMIT_LINE, with_clock_of},
    work_queue::processor::TaskProcessor,
};

/// The delay of a task if the store refuses its limit or its parking, for example because the disk is full.
const REFUSAL_DELAY: Duration = Duration::from_secs(5);

/// What was decided when a parked task was resumed: its permit if it has a limit, or why it is dead-lettered.
pub(super) type Admission = Result<Option<Permit>, HandlerError>;

/// The admission of a resumed task, until its first attempt takes it.
pub(super) struct Admitted(pub(super) std::sync::Mutex<Option<Admission>>);

impl Admitted {
    fn take(received: &Received<'_>) -> Option<Admission> {
        let Self(admission) = received.stored?.admission.downcast_ref()?;
        admission.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The limits of a running worker. It also has one without limits, to run the tasks that an earlier deploy has parked.
#[derive(Debug)]
pub(in crate::work_queue) struct Limiter {
    pub(super) rules: Rules,
    pub(super) buckets: Arc<Buckets>,
    pub(super) parking: Parking,
    pub(super) delivery_limit: u32,
    pub(super) stopping: CancellationToken,
    /// Held by the one drain that waits for a handler, so that all lines together take turns with the queue.
    pub(super) queueing: Mutex<()>,
    /// Held by the one running task that may have crashed its process.
    pub(super) suspect: Arc<Mutex<()>>,
    pub(super) suspect_settled: Arc<Notify>,
}

impl Limiter {
    /// `queue` has no prefix, so that parked tasks can be given to another tenant.
    pub(in crate::work_queue) fn new(
        rules: Rules,
        store: Option<&Arc<dyn Store>>,
        transport: &Arc<dyn Transport>,
        (queue, delivery_limit): (&str, u32),
    ) -> Option<(Arc<Self>, NewLines)> {
        let store = store?;
        let (lines, new_lines) = Lines::new(queue);
        let buckets = Buckets::new(Arc::clone(store), with_clock_of(store, transport.env()), lines);
        let parking = Parking::new(&buckets, Lane::new(Tenant::of(transport), queue));
        let (stopping, queueing, suspect, suspect_settled) = Default::default();
        let limiter = Self {
            rules,
            buckets,
            parking,
            delivery_limit,
            stopping,
            queueing,
            suspect,
            suspect_settled,
        };
        Some((Arc::new(limiter), new_lines))
    }

    /// Whether tasks wait in a line.
    pub(super) async fn has_line(&self, line: &str) -> Result<bool> {
        let Buckets { lines, store, .. } = &*self.buckets;
        Ok(lines.is_active(line) || store.item(LIMIT_LINE, line).await?.is_some())
    }

    /// Returns `None` if the task must be parked. It has at least one of `limits`.
    async fn try_admit(&self, limits: &[Bucket], line: &str) -> Result<Option<Permit>> {
        let (buckets, bucket, further) = (&self.buckets, &limits[0], &limits[1..]);
        // No task overtakes those that wait. A busy bucket also serves a line faster, because it grants many permits at once.
        if self.has_line(line).await? || buckets.is_contended(bucket.id) {
            return Ok(None);
        }
        if let Some(branch) = buckets.lines.branch(limits)
            && self.has_line(&branch).await?
        {
            return Ok(None);
        }
        let turn = buckets.open_for(bucket).await?;
        if turn.usage.share(line, bucket.limit.bounds) == 0 {
            return Ok(None);
        }
        let granted = async {
            match Further::open(buckets, further, false).await? {
                Ok(further) => further.grant((turn, bucket), 1, Changes::new()).await,
                Err(_full) => Ok(Vec::new()),
            }
        };
        match granted.await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
            permits => Ok(permits?.pop()),
        }
    }

    /// Returns `None` if the task was parked. `parked` keeps its key between attempts.
    async fn admit_or_park(
        &self,
        limits: &[Bucket],
        received: &Received<'_>,
        parked: &mut Option<Parked>,
    ) -> Result<Option<Permit>> {
        let task = match parked {
            Some(task) => task,
            None => {
                let line = self.buckets.lines.of(limits[0].id);
                if let Some(permit) = self.try_admit(limits, &line).await? {
                    return Ok(Some(permit));
                }
                parked.insert(self.parking.record(&line, received)?)
            }
        };
        self.parking.park(task).await.map(|()| None)
    }

    async fn admit(
        &self,
        limits: &[Bucket],
        task: &Received<'_>,
        middleware: &MiddlewareStack,
    ) -> Result<Permit, Disposition> {
        let (mut wait, mut parked) = (middleware.store_wait(), None);
        loop {
            let error = match self.admit_or_park(limits, task, &mut parked).await {
                Ok(permit) => return permit.ok_or(Disposition::Parked),
                Err(error) => error,
            };
            match wait.after(error.into()).await {
                Ok(()) => {}
                Err(error) if error.is_released() => return Err(Disposition::Release),
                Err(error) => {
                    tracing::error!(
                        queue = %task.info.queue, error = %Escaped(&error),
                        "the store has refused a limited task; it is postponed"
                    );
                    return Err(Disposition::Postpone(REFUSAL_DELAY));
                }
            }
        }
    }

    async fn process(&self, inner: &TaskProcessor, received: &Received<'_>) -> Disposition {
        let _stop_waits = self.buckets.tasks.token();
        let admission = match Admitted::take(received) {
            Some(admission) => admission,
            // It must neither use up a start nor be parked.
            None if inner.is_expired(received) => Ok(None),
            None => match self.rules.buckets_of(received.envelope, inner, &self.parking.lane) {
                Ok(buckets) if !buckets.is_empty() => {
                    match self.admit(&buckets, received, &inner.middleware).await {
                        Ok(permit) => Ok(Some(permit)),
                        Err(disposition) => return inner.not_started(received, disposition),
                    }
                }
                other => other.map(|_| None),
            },
        };
        match admission {
            Ok(permit) => inner.attempt(received, permit).await,
            Err(error) => Disposition::DeadLetter(error),
        }
    }
}

/// Puts the limits in front of a processor.
pub(in crate::work_queue) struct Limited {
    pub(in crate::work_queue) inner: TaskProcessor,
    pub(in crate::work_queue) limiter: Option<Arc<Limiter>>,
}

impl Limited {
    /// Returns the processor of a worker's inlet.
    pub(super) fn behind(inlet: &Inlet) -> &TaskProcessor {
        &(inlet.process() as &dyn Any)
            .downcast_ref::<Self>()
            .expect("only workers have limits")
            .inner
    }
}

#[async_trait]
impl Process for Limited {
    async fn process(&self, received: &Received<'_>) -> Disposition {
        match &self.limiter {
            // Boxed, because this future is part of that of each delivery.
            Some(limiter) if !limiter.rules.is_empty() || received.stored.is_some() => {
                Box::pin(limiter.process(&self.inner, received)).await
            }
            _ => self.inner.attempt(received, None).await,
        }
    }

    fn expiry(&self, delivery: &Delivery) -> Option<Instant> {
        self.inner.expiry.of(delivery, &self.inner.clock)
    }

    async fn dead_lettered(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) {
        self.inner.report_dead_letter(envelope, info, error).await;
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        Some(&self.inner.handler_runner)
    }

    fn middleware(&self) -> Option<&MiddlewareStack> {
        Some(&self.inner.middleware)
    }

    fn stopping(&self) {
        self.inner.middleware.stop();
    }

    fn stop_inlet(&self) {
        self.limiter.iter().for_each(|limiter| limiter.stopping.cancel());
    }
}
