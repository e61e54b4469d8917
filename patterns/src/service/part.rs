//! The model of a part: its state before and after its start, and the order in which parts start and stop.

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Result, Transport};
use tokio_util::sync::CancellationToken;

use super::{plan::PartPlan, sampling::Work};
use crate::{
    consumer::{ConsumerPlan, Gauge, Running, StopReport},
    store::{Store, Tenant},
};

/// When a part starts and stops. Parts start in this order, after all of them have [declared](Part::declare).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Follows one type of entity. It may have to catch up before the other parts start.
    Projections,
    /// Handles messages or stored events.
    Consumers,
    /// Calls the consumers, and stops together with them.
    Sagas,
    /// Stops last, because handlers and sagas add messages to the outbox.
    Relays,
    /// Ends first, because requests in progress may need all other parts.
    Background,
}

impl Phase {
    pub(super) const STOP_ORDER: [&[Self]; 3] =
        [&[Self::Background], &[Self::Projections, Self::Consumers, Self::Sagas], &[Self::Relays]];
}

/// The name of a part that is only a relay.
pub(super) const RELAY: &str = "outbox";

pub(super) type Starting = BoxFuture<'static, Result<Box<dyn Started>>>;

/// A part before its start.
pub(super) trait Part: Send {
    fn name(&self) -> String;

    fn phase(&self) -> Phase {
        Phase::Consumers
    }

    fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan>;

    /// Offers a store of the service to a part that has none.
    fn set_default_store(&mut self, _store: &Arc<dyn Store>) {}

    /// Returns the outbox for which the part starts a relay.
    fn relayed_outbox(&self, _transport: &Arc<dyn Transport>) -> Option<(Arc<dyn Store>, Tenant)> {
        None
    }

    /// Leaves that outbox to another part.
    fn share_relay(&mut self) {}

    /// Whether it takes no new messages while the service finishes its requests.
    fn stops_early(&self) -> bool {
        false
    }

    /// Returns why an operator cannot pause the part.
    fn pause_refusal(&self) -> Option<&'static str> {
        Some(
            "only workers, durable subscriptions, routers, splitters, projections and schedulers can wait",
        )
    }

    /// Declares what must exist before any part publishes, because messages would be lost without it.
    fn declare(&self) -> BoxFuture<'static, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    /// Returns what the parts of later phases must wait for. It is polled after the start of this part.
    fn catching_up(&self) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }

    fn start(self: Box<Self>, transport: Arc<dyn Transport>) -> Starting;
}

/// Leaves each outbox to the last of its parts, which stops after the others. A part that is only a relay always runs.
pub(super) fn share_relays(parts: &mut [Box<dyn Part>], transport: &Arc<dyn Transport>) {
    let mut parts: Vec<_> = parts.iter_mut().rev().collect();
    parts.sort_by_key(|part| part.name() != RELAY);
    let mut relayed = Vec::<(Arc<dyn Store>, Tenant)>::new();
    for part in parts {
        let Some((store, tenant)) = part.relayed_outbox(transport) else { continue };
        if relayed.iter().any(|it| crate::store::is_same(&it.0, &store) && it.1 == tenant) {
            part.share_relay();
        }
        relayed.push((store, tenant));
    }
}

/// A part that runs. Dropping it stops it at once.
pub(super) trait Started: Send + Sync {
    fn gauges(&self) -> Vec<Gauge>;

    fn work(&self) -> Option<Work> {
        None
    }

    /// Returns the transport of its consumers, if that may differ from the service's.
    fn transport(&self) -> Option<Arc<dyn Transport>> {
        None
    }

    /// As [`Running::stop_early`], for a part that [stops early](Part::stops_early).
    fn stop_early(&mut self, _requests_ended: &CancellationToken) {}

    /// Stops at once when `abort` is cancelled.
    fn stop(
        self: Box<Self>,
        deadline: Duration,
        abort: &CancellationToken,
    ) -> BoxFuture<'_, StopReport>;
}

pub(super) struct RunningPart {
    pub(super) phase: Phase,
    pub(super) stops_early: bool,
    pub(super) plan: PartPlan,
    /// The stores that the part needs.
    pub(super) stores: Vec<Arc<dyn Store>>,
    pub(super) started: Box<dyn Started>,
}

impl RunningPart {
    pub(super) fn gauges(&self) -> Vec<Gauge> {
        let mut gauges = self.started.gauges();
        for gauge in gauges.iter_mut().filter(|gauge| self.plan.has_standby(&gauge.queue)) {
            // Another instance may be the active consumer.
            gauge.capacity = None;
        }
        gauges
    }
}

pub(super) fn starting<S: Started + 'static>(
    start: impl Future<Output = Result<S>> + Send + 'static,
) -> Starting {
    Box::pin(async move { Ok(Box::new(start.await?) as Box<dyn Started>) })
}

impl Started for Running {
    fn gauges(&self) -> Vec<Gauge> {
        vec![self.gauge()]
    }

    fn transport(&self) -> Option<Arc<dyn Transport>> {
        self.transport()
    }

    fn stop_early(&mut self, requests_ended: &CancellationToken) {
        self.stop_early(requests_ended);
    }

    fn stop(
        self: Box<Self>,
        deadline: Duration,
        abort: &CancellationToken,
    ) -> BoxFuture<'_, StopReport> {
        Box::pin(self.stop_or(deadline, abort))
    }
}
