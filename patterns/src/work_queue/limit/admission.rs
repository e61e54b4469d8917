//! Decides whether a task from the queue runs or is parked.

use std::{cell::Cell, sync::Arc, time::Duration};

use postrider_core::{DeliveryInfo, Envelope, ErrorKind, Escaped, Result, Transport};
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use super::{
    Rules,
    gates::Gates,
    lines::{Lines, NewLines},
    parked::{Parked, Parking},
    permit::Permit,
    rules::Gate,
};
use crate::{
    consumer::{Disposition, HandlerRunner, MiddlewareStack, Outcome, Process},
    error::HandlerError,
    store::{Changes, Lane, Store, StoreFeature, Tenant, kinds::LIMIT_LINE},
    work_queue::{processor::TaskProcessor, queue::QueueLimits},
};

/// The delay of a task if the store refuses its limit or its parking, for example because the disk is full.
const REFUSAL_DELAY: Duration = Duration::from_secs(5);

/// What was decided when a parked task was resumed: its permit if it has a limit, or why it is dead-lettered.
pub(super) type Ticket = Result<Option<Permit>, HandlerError>;

tokio::task_local! {
    pub(super) static TICKET: Cell<Option<Ticket>>;
}

/// The limits of a running worker. It also has one without limits, to run the tasks that an earlier deploy has parked.
#[derive(Debug)]
pub(in crate::work_queue) struct Limiter {
    pub(super) rules: Rules,
    pub(super) gates: Arc<Gates>,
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
        (queue, queue_limits): (&str, QueueLimits),
    ) -> Option<(Arc<Self>, NewLines)> {
        let store = store.filter(|store| store.supports(StoreFeature::Tenants))?;
        let (lines, new_lines) = Lines::new(queue);
        let gates = Gates::new(Arc::clone(store), transport.env().clone(), lines);
        let parking =
            Parking::new(&gates, Lane::new(Tenant::of(transport), queue), queue_limits.ttl);
        let (delivery_limit, stopping) = (queue_limits.delivery_limit, CancellationToken::new());
        let (queueing, suspect, suspect_settled) = Default::default();
        let limiter = Self {
            rules,
            gates,
            parking,
            delivery_limit,
            stopping,
            queueing,
            suspect,
            suspect_settled,
        };
        Some((Arc::new(limiter), new_lines))
    }

    /// Returns `None` if the task must be parked.
    async fn try_admit(&self, gate: &Gate, line: &str) -> Result<Option<Permit>> {
        let gates = &self.gates;
        // No task overtakes those that wait. A busy gate also serves a line faster, because it grants many permits at once.
        if gates.lines.is_active(line)
            || gates.store.item(LIMIT_LINE, line).await?.is_some()
            || gates.is_contended(gate.id)
        {
            return Ok(None);
        }
        let turn = gates.open_for(gate).await?;
        if turn.usage.share(line, gate.limit.bounds) == 0 {
            return Ok(None);
        }
        match turn.grant(&gate.limit, 1, Changes::new()).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
            permits => Ok(permits?.pop()),
        }
    }

    /// Returns `None` if the task was parked. `parked` keeps its key between attempts.
    async fn admit_or_park(
        &self,
        gate: &Gate,
        (envelope, info): (&Envelope, &DeliveryInfo),
        parked: &mut Option<Parked>,
    ) -> Result<Option<Permit>> {
        let task = match parked {
            Some(task) => task,
            None => {
                let line = self.gates.lines.of(gate.id);
                if let Some(permit) = self.try_admit(gate, &line).await? {
                    return Ok(Some(permit));
                }
                parked.insert(self.parking.record(&line, envelope, info)?)
            }
        };
        self.parking.park(task).await.map(|()| None)
    }

    async fn admit(
        &self,
        gate: &Gate,
        task: (&Envelope, &DeliveryInfo),
        middleware: &MiddlewareStack,
    ) -> Result<Permit, Disposition> {
        let (mut wait, mut parked) = (middleware.store_wait(), None);
        loop {
            let error = match self.admit_or_park(gate, task, &mut parked).await {
                Ok(permit) => return permit.ok_or(Disposition::Parked),
                Err(error) => error,
            };
            match wait.after(error.into()).await {
                Ok(()) => {}
                Err(error) if error.is_released() => return Err(Disposition::Release),
                Err(error) => {
                    tracing::error!(
                        queue = %task.1.queue, error = %Escaped(&error),
                        "the store has refused a limited task; it is postponed"
                    );
                    return Err(Disposition::Postpone { delay: REFUSAL_DELAY, retries: 0 });
                }
            }
        }
    }

    async fn process(
        &self,
        inner: &TaskProcessor,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        abort: &CancellationToken,
    ) -> Disposition {
        let _stop_waits = self.gates.tasks.token();
        let ticket = TICKET.try_with(Cell::take).ok().flatten();
        let permit = match ticket {
            Some(ticket) => ticket,
            None => match self.rules.gate_of(envelope, inner, &self.parking.lane) {
                Ok(Some(gate)) => {
                    match self.admit(&gate, (envelope, info), &inner.middleware).await {
                        Ok(permit) => Ok(Some(permit)),
                        Err(disposition) => return disposition,
                    }
                }
                other => other.map(|_| None),
            },
        };
        match permit {
            Ok(Some(permit)) => permit.offer(inner.process(envelope, info, abort)).await,
            Ok(None) => inner.process(envelope, info, abort).await,
            Err(error) => inner.refuse(envelope, error).await,
        }
    }
}

/// Puts the limits in front of a processor.
pub(in crate::work_queue) struct Limited {
    pub(in crate::work_queue) inner: TaskProcessor,
    pub(in crate::work_queue) limiter: Option<Arc<Limiter>>,
}

impl Process for Limited {
    async fn process(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        abort: &CancellationToken,
    ) -> Disposition {
        match &self.limiter {
            // Boxed, because this future is part of that of each delivery.
            Some(limiter) if !limiter.rules.is_empty() || TICKET.try_with(|_| ()).is_ok() => {
                Box::pin(limiter.process(&self.inner, envelope, info, abort)).await
            }
            _ => self.inner.process(envelope, info, abort).await,
        }
    }

    async fn refuse(&self, envelope: &Arc<Envelope>, error: HandlerError) -> Disposition {
        self.inner.refuse(envelope, error).await
    }

    async fn dead_lettered(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) {
        self.inner.dead_lettered(envelope, info, error).await;
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        self.inner.handler_runner()
    }

    fn revoked(&self) {
        self.inner.revoked();
    }

    fn middleware(&self) -> Option<&MiddlewareStack> {
        self.inner.middleware()
    }

    fn stopping(&self) {
        self.limiter.iter().for_each(|limiter| limiter.stopping.cancel());
        self.inner.stopping();
    }

    fn settled(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        self.inner.settled(envelope, info, outcome);
    }
}
