//! Starts a service. A signal can interrupt each step.

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, try_join_all};
use postrider_core::{Result, Transport};
use tokio::time::timeout;

#[cfg(feature = "admin")]
use super::admin;
use super::{
    health::{self, ServiceMonitor},
    host::{Service, announcement_name, failed},
    inventory::Inventory,
    part::{Part, Phase, RunningPart, share_relays},
    plan::PartPlan,
    remote::{Agent, Pauses},
    running::RunningService,
    sampling::Sampler,
    shutdown::{ServiceReport, Shutdown},
    signals::Signals,
};
use crate::{
    background::spawn_boxed,
    consumer::{Defaults, Ledger},
    outbox::ServiceStart,
};

/// How long a part may go on starting after a signal. It may have handlers already, which dropping it would abort.
const START_GRACE: Duration = Duration::from_secs(1);

impl Service {
    /// Declares the durable subscriptions, so that they miss no event of another part. Then starts all parts in order, and
    /// sagas, outbox relays and background parts last. If one fails, the others are stopped.
    ///
    /// Not cancellation safe: if the future is dropped, started parts stop, and declared queues remain.
    ///
    /// # Errors
    ///
    /// - [`Invalid`](postrider_core::ErrorKind::Invalid), before anything is declared, for: two parts with the same name, the same queue or
    ///   conflicting declarations; a prefetch below the concurrency; a part that may hold messages longer than the
    ///   consumer timeout.
    /// - [`Unavailable`](postrider_core::ErrorKind::Unavailable) if the admin address cannot be bound.
    /// - [`Invalid`](postrider_core::ErrorKind::Invalid) if a new version of a projection keeps failing while it [catches up](Self::max_catch_up).
    /// - Errors of the parts, with the name of the part.
    pub async fn start(self) -> Result<RunningService> {
        self.start_until(&Signals::default()).await
    }

    /// [Starts](Self::start) the service, and [stops](RunningService::stop) it at SIGTERM or SIGINT (Ctrl-C on Windows), or when
    /// all parts have ended. A signal during the start stops the parts that have started. A second signal ends the shutdown at
    /// once.
    ///
    /// If the future is dropped, the service stops at once. After the first poll, these signals no longer end the process.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start) and [`RunningService::run_until_signal`].
    pub async fn run_until_signal(self) -> Result<ServiceReport> {
        Self::build_and_run_until_signal(ready(Ok(self))).await
    }

    /// As [`run_until_signal`](Self::run_until_signal). A signal also ends `building`.
    #[doc(hidden)]
    pub async fn build_and_run_until_signal(
        building: impl Future<Output = Result<Self>>,
    ) -> Result<ServiceReport> {
        let signals = Signals::listen()?;
        let Some(service) = signals.first.run_until_cancelled(building).await else {
            return Ok(ServiceReport { parts: Vec::new(), unconfirmed: Vec::new() });
        };
        service?.start_until(&signals).await?.obey(&signals).await
    }

    /// After a signal, the result has only the parts that have started, and must be stopped.
    pub(super) fn start_until(self, signals: &Signals) -> BoxFuture<'_, Result<RunningService>> {
        // An `async fn` would be compiled again in each program, and would enlarge the future of `main`.
        Box::pin(self.start_parts(signals))
    }

    async fn start_parts(mut self, signals: &Signals) -> Result<RunningService> {
        self.transport = Defaults::sharing_a_queue(&self.transport);
        let plan = self.plan()?;
        // No other service follows during a run until idle.
        let _start =
            (!Ledger::current().is_recording()).then(|| ServiceStart::begin(&self.transport));
        share_relays(&mut self.parts, &self.transport);
        for part in &plan.parts {
            if part.handler_timeout.is_some_and(|timeout| timeout > self.stop_deadline) {
                tracing::warn!(
                    part = part.part,
                    "the stop deadline is shorter than the handler timeout; unfinished messages will be \
                     requeued"
                );
            }
        }
        let asyncapi = self.describe(&plan);
        // Bound before anything is declared, because the port may be in use.
        #[cfg(feature = "admin")]
        let listener = match self.admin {
            Some(address) => Some(admin::Listener::bind(address, &plan, &self.transport).await?),
            None => None,
        };
        let refusals = self.parts.iter().map(|part| (part.name(), part.pause_refusal()));
        let pauses = Pauses::new(&self.name, refusals);
        let agent =
            if self.has_operations { Agent::start(&self.transport, &pauses).await } else { None };
        let waits: Vec<_> = self.parts.iter().filter_map(|part| part.catching_up()).collect();
        let max_catch_up = self.max_catch_up;
        let catching_up = (!waits.is_empty()).then(|| {
            let waiting = catch_up(waits, max_catch_up);
            #[cfg(feature = "admin")]
            let waiting = admin::answer_during(listener.as_ref(), &self.name, waiting);
            Box::pin(waiting) as BoxFuture<'_, _>
        });
        let Self { name, transport, parts, announcements, stores, stalled_after, .. } = self;
        let shutdown = Shutdown::new(&transport, self.stop_deadline);
        let mut started = Vec::with_capacity(parts.len());
        let starter = Starter {
            name: &name,
            transport: &transport,
            pauses: &pauses,
            shutdown: &shutdown,
            signals,
        };
        if let Err(error) = starter.start(parts, plan.parts, catching_up, &mut started).await {
            shutdown.run(started, &signals.second).await;
            return Err(error);
        }
        let mut sampler = Sampler::new(&transport);
        let inventory = Inventory::new(&name, &transport, &started, &stores, &mut sampler);
        #[cfg(feature = "sealed")]
        let inventory = inventory.with_keys(&name, self.keyring, &started, &stores, &mut sampler);
        let monitor = ServiceMonitor::new(&name, &transport, inventory).with_pauses(pauses);
        let watching = health::watch(monitor.clone(), stalled_after);
        let watcher = spawn_boxed(async move {
            tokio::join!(watching, sampler.run());
        });
        let mut running = RunningService::new(started, shutdown, monitor, watcher, asyncapi);
        let announcing = async {
            for announcement in announcements {
                let part = announcement_name(&announcement);
                let announcer = announcement.start(&transport).await;
                running.announced(announcer.map_err(|error| failed(&name, &part, error))?);
            }
            if let Some(agent) = agent {
                running.reachable(agent).await;
            }
            Ok(())
        };
        match signals.first.run_until_cancelled(announcing).await {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                running.stop_or_hurry(&signals.second).await;
                return Err(error);
            }
            // It has never been ready, so no load balancer needs a delay.
            None => return Ok(running),
        }
        tracing::info!(service = name, broker = transport.url(), "service started");

        #[cfg(feature = "admin")]
        let running = match listener {
            Some(listener) => running.with_admin(listener),
            None => running,
        };
        Ok(running.delayed_by(self.stop_delay))
    }
}

async fn catch_up(waits: Vec<BoxFuture<'static, Result<()>>>, limit: Duration) -> Result<()> {
    let Ok(caught_up) = timeout(limit, try_join_all(waits)).await else {
        tracing::info!(?limit, "starting before the projections have caught up");
        return Ok(());
    };
    caught_up.map(drop)
}

struct Starter<'a> {
    name: &'a str,
    transport: &'a Arc<dyn Transport>,
    pauses: &'a Pauses,
    shutdown: &'a Shutdown,
    signals: &'a Signals,
}

impl Starter<'_> {
    /// Adds the parts to `running`, until one fails or a signal arrives.
    async fn start(
        self,
        parts: Vec<Box<dyn Part>>,
        plans: Vec<PartPlan>,
        mut catching_up: Option<BoxFuture<'_, Result<()>>>,
        running: &mut Vec<RunningPart>,
    ) -> Result<()> {
        let Self { name, transport, pauses, shutdown, signals: Signals { first: signal, .. } } =
            self;
        let declarations: Vec<_> = parts.iter().map(|part| part.declare()).collect();
        for (declaration, plan) in declarations.into_iter().zip(&plans) {
            let declared = signal.run_until_cancelled(declaration).await;
            declared.transpose().map_err(|error| failed(name, &plan.part, error))?;
        }
        for (part, plan) in parts.into_iter().zip(plans) {
            if let Some(waiting) = catching_up.take_if(|_| part.phase() > Phase::Projections) {
                signal.run_until_cancelled(waiting).await.transpose()?;
            }
            if signal.is_cancelled() {
                break;
            }
            let (phase, stops_early) = (part.phase(), part.stops_early());
            let stores = part.plan(transport).map(|plan| plan.stores).unwrap_or_default();
            let mut starting =
                pin!(pauses.switch(&plan.part).during(part.start(Arc::clone(transport))));
            let started = match signal.run_until_cancelled(&mut starting).await {
                Some(started) => started.map_err(|error| failed(name, &plan.part, error))?,
                None => {
                    shutdown.stop_new_work(running);
                    let Ok(Ok(started)) = timeout(START_GRACE, starting).await else { break };
                    started
                }
            };
            running.push(RunningPart { phase, stops_early, plan, stores, started });
        }
        if let Some(waiting) = catching_up {
            signal.run_until_cancelled(waiting).await.transpose()?;
        }
        Ok(())
    }
}
