//! The patterns as parts of a service.

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Result, Transport};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    part::{Part, Phase, RELAY, Started, Starting, starting},
    sampling::{ProjectionWork, Work},
};
use crate::{
    consumer::{ConsumerPlan, Defaults, Gauge, PauseSwitch, Running, StopReport},
    event_sourcing::Projection,
    outbox::{HoldExtension, OutboxRelay},
    pubsub::{EventBus, Subscription},
    rpc::RpcServer,
    saga::{RunningSagas, Sagas},
    schedule::{RunningScheduler, Scheduler},
    store::{Store, Tenant},
    version::Tolerance,
    work_queue::Worker,
};

/// Implements [`Part`] for patterns that have `plan` and `start` with a transport.
macro_rules! consumers {
    ($($pattern:ty: $name:expr, $pause_refusal:expr $(, $method:item)*;)*) => {$(
        impl Part for $pattern {
            $($method)*

            fn name(&self) -> String {
                ($name)(self)
            }

            fn pause_refusal(&self) -> Option<&'static str> {
                $pause_refusal
            }

            fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
                self.plan(transport)
            }

            fn start(self: Box<Self>, transport: Arc<dyn Transport>) -> Starting {
                starting(async move { (*self).start(&transport).await })
            }
        }
    )*};
}

#[cfg(any(feature = "routing", feature = "streaming"))]
pub(super) use consumers;

pub(super) const CALLERS_WAIT: &str =
    "its callers would time out, and its queue expires without a consumer";

consumers! {
    Worker: |it: &Worker| format!("worker {}", it.queue()), None,
        fn set_default_store(&mut self, store: &Arc<dyn Store>) { self.set_default_store(store) },
        fn stops_early(&self) -> bool { true };
    RpcServer: RpcServer::name, Some(CALLERS_WAIT);

}

fn is_ephemeral((bus, subscription): &(EventBus, Subscription)) -> bool {
    bus.plan(subscription)
        .is_ok_and(|plan| plan.topology.queues.iter().any(|queue| queue.exclusive))
}

impl Part for (EventBus, Subscription) {
    fn name(&self) -> String {
        format!("subscription {}", self.1.name())
    }

    fn plan(&self, _: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.0.plan(&self.1)
    }

    fn set_default_store(&mut self, store: &Arc<dyn Store>) {
        self.1.set_default_store(store);
    }

    /// No other instance receives the events of an ephemeral subscription, and requests may depend on them.
    fn stops_early(&self) -> bool {
        !is_ephemeral(self)
    }

    fn pause_refusal(&self) -> Option<&'static str> {
        is_ephemeral(self)
            .then_some("the queue of an ephemeral subscription is deleted with its consumer")
    }

    fn declare(&self) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.0.declare_durable(&self.1))
    }

    fn start(self: Box<Self>, _: Arc<dyn Transport>) -> Starting {
        starting(async move { self.0.subscribe(self.1).await })
    }
}

impl Part for OutboxRelay {
    fn name(&self) -> String {
        RELAY.to_owned()
    }

    fn relayed_outbox(&self, transport: &Arc<dyn Transport>) -> Option<(Arc<dyn Store>, Tenant)> {
        Some((self.store(), Tenant::of(transport)))
    }

    fn phase(&self) -> Phase {
        Phase::Relays
    }

    fn plan(&self, _: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.plan()
    }

    fn start(self: Box<Self>, transport: Arc<dyn Transport>) -> Starting {
        starting(async move { (*self).start(&transport).await })
    }
}

impl Part for Scheduler {
    fn name(&self) -> String {
        "scheduler".to_owned()
    }

    fn relayed_outbox(&self, transport: &Arc<dyn Transport>) -> Option<(Arc<dyn Store>, Tenant)> {
        Some((self.store(), Tenant::of(transport)))
    }

    fn share_relay(&mut self) {
        self.share_relay();
    }

    /// It may contain the relay that publishes the last messages of handlers.
    fn phase(&self) -> Phase {
        Phase::Relays
    }

    fn pause_refusal(&self) -> Option<&'static str> {
        None
    }

    fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.plan(transport)
    }

    fn start(self: Box<Self>, transport: Arc<dyn Transport>) -> Starting {
        starting(async move { (*self).start(&transport).await })
    }
}

impl Started for RunningScheduler {
    fn gauges(&self) -> Vec<Gauge> {
        self.gauges()
    }

    fn work(&self) -> Option<Work> {
        Some(Work::Schedules(self.troubles()))
    }

    fn stop(
        self: Box<Self>,
        deadline: Duration,
        abort: &CancellationToken,
    ) -> BoxFuture<'_, StopReport> {
        Box::pin(self.stop_or(deadline, abort))
    }
}

impl Part for Projection {
    fn name(&self) -> String {
        format!("projection {}", self.name())
    }

    fn pause_refusal(&self) -> Option<&'static str> {
        None
    }

    fn plan(&self, _: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.plan()
    }

    fn declare(&self) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.announce())
    }

    fn phase(&self) -> Phase {
        if self.has_definition() { Phase::Projections } else { Phase::Consumers }
    }

    fn catching_up(&self) -> Option<BoxFuture<'static, Result<()>>> {
        Some(Box::pin(self.taking_over()?))
    }

    fn start(self: Box<Self>, transport: Arc<dyn Transport>) -> Starting {
        let tolerance = Tolerance::new(!Defaults::of(&transport).is_lenient);
        let (name, store) = (Self::name(&self).to_owned(), self.store());
        starting(async move {
            Ok(StartedProjection {
                running: self.start_with(tolerance)?,
                name,
                store,
                pause: PauseSwitch::current(),
            })
        })
    }
}

struct StartedProjection {
    running: Running,
    name: String,
    store: Arc<dyn Store>,
    pause: PauseSwitch,
}

impl Started for StartedProjection {
    fn gauges(&self) -> Vec<Gauge> {
        self.running.gauges()
    }

    fn work(&self) -> Option<Work> {
        let (name, store) = (self.name.clone(), Arc::clone(&self.store));
        Some(Work::Projection(ProjectionWork { name, store, pause: self.pause.clone() }))
    }

    fn stop(
        self: Box<Self>,
        deadline: Duration,
        abort: &CancellationToken,
    ) -> BoxFuture<'_, StopReport> {
        Box::pin(self.running.stop_or(deadline, abort))
    }
}

impl Part for Sagas {
    fn name(&self) -> String {
        "sagas".to_owned()
    }

    fn relayed_outbox(&self, _: &Arc<dyn Transport>) -> Option<(Arc<dyn Store>, Tenant)> {
        self.relayed_outbox()
    }

    fn share_relay(&mut self) {
        self.share_relay();
    }

    fn phase(&self) -> Phase {
        Phase::Sagas
    }

    fn plan(&self, _: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.plan()
    }

    fn start(self: Box<Self>, _: Arc<dyn Transport>) -> Starting {
        // The subscriptions are declared already.
        starting(
            async move { Ok(StartedSagas::new(self.outbox_grace(Duration::ZERO).start().await?)) },
        )
    }
}

/// Sagas that started before the service. Their relay waits until its phase has come.
impl Part for (RunningSagas, HoldExtension) {
    fn name(&self) -> String {
        "sagas".to_owned()
    }

    fn phase(&self) -> Phase {
        Phase::Sagas
    }

    /// Their queues and exchanges were declared when they started.
    fn plan(&self, _: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        Ok(ConsumerPlan::empty().using([self.0.store()]))
    }

    fn start(self: Box<Self>, _: Arc<dyn Transport>) -> Starting {
        let (sagas, hold) = *self;
        hold.release();
        starting(ready(Ok(StartedSagas::new(sagas))))
    }
}

struct StartedSagas {
    sagas: RunningSagas,
    /// Interrupts the sagas when the service is dropped, although handlers have clones of them.
    _abort: DropGuard,
}

impl StartedSagas {
    fn new(sagas: RunningSagas) -> Self {
        Self { _abort: sagas.abort_guard(), sagas }
    }
}

impl Started for StartedSagas {
    fn gauges(&self) -> Vec<Gauge> {
        self.sagas.gauges()
    }

    fn work(&self) -> Option<Work> {
        Some(Work::Sagas(self.sagas.watch()))
    }

    fn transport(&self) -> Option<Arc<dyn Transport>> {
        self.sagas.transport()
    }

    fn stop(
        self: Box<Self>,
        deadline: Duration,
        abort: &CancellationToken,
    ) -> BoxFuture<'_, StopReport> {
        Box::pin(async move {
            let started = self;
            started.sagas.stop_or(deadline, abort).await
        })
    }
}
