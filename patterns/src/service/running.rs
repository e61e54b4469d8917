use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{Env, Error, ErrorKind, Result};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

#[cfg(feature = "admin")]
use super::admin::{Endpoint, Listener};
use super::{
    asyncapi::AsyncApi,
    health::{PhaseGuard, ServiceMonitor},
    health_announcer::{HealthAnnouncer, leave_all},
    part::{Phase, RunningPart},
    remote::Agent,
    signals::Signals,
};
use crate::{consumer::StopReport, discovery::Announcer};

/// A running service. Dropping it stops it at once and requeues unfinished messages.
#[must_use = "dropping it stops the service at once"]
pub struct RunningService {
    parts: Vec<RunningPart>,
    announced: Vec<HealthAnnouncer>,
    stop_deadline: Duration,
    monitor: ServiceMonitor,
    phase_guard: PhaseGuard,
    watcher: Watcher,
    asyncapi: Arc<AsyncApi>,
    agent: Option<Agent>,
    #[cfg(feature = "admin")]
    admin: Option<Endpoint>,
}

/// The task that detects stalls and takes samples.
struct Watcher(JoinHandle<()>);

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The result of stopping a service.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceReport {
    /// Reports of the parts in order.
    pub parts: Vec<PartReport>,
}

/// The result of stopping a part.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartReport {
    /// Name of the part.
    pub part: String,
    /// The consumed queues.
    pub queues: Vec<String>,
    /// The outcome of its last messages.
    pub report: StopReport,
}

impl ServiceReport {
    /// Returns whether the handlers of all parts [ended before the deadline](StopReport::is_clean).
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.unfinished().next().is_none()
    }

    /// Returns the parts that had unfinished messages at the deadline.
    pub fn unfinished(&self) -> impl Iterator<Item = &PartReport> {
        self.parts.iter().filter(|part| !part.report.is_clean())
    }
}

impl RunningService {
    pub(super) fn new(
        parts: Vec<RunningPart>,
        stop_deadline: Duration,
        monitor: ServiceMonitor,
        watcher: JoinHandle<()>,
        asyncapi: AsyncApi,
    ) -> Self {
        Self {
            parts,
            announced: Vec::new(),
            stop_deadline,
            phase_guard: monitor.phase_guard(),
            monitor,
            watcher: Watcher(watcher),
            asyncapi: Arc::new(asyncapi),
            agent: None,
            #[cfg(feature = "admin")]
            admin: None,
        }
    }

    pub(super) fn announced(&mut self, announcer: Announcer) {
        self.announced.push(HealthAnnouncer::new(announcer, self.monitor()));
    }

    pub(super) async fn reachable(&mut self, agent: Agent) {
        self.agent.insert(agent).serve(self.monitor.clone()).await;
    }

    #[cfg(feature = "admin")]
    pub(super) fn with_admin(mut self, listener: Listener) -> Self {
        self.admin = Some(listener.serve(self.monitor(), Arc::clone(&self.asyncapi)));
        self
    }

    /// Returns the name of the service.
    #[must_use]
    pub fn name(&self) -> &str {
        self.monitor.service()
    }

    /// Returns the monitor of the service, which also works after the service has stopped.
    #[must_use]
    pub fn monitor(&self) -> ServiceMonitor {
        self.monitor.clone()
    }

    /// Returns the [AsyncAPI document](super::Service::asyncapi), with the messages that have been sent so far.
    #[must_use]
    pub fn asyncapi(&self) -> serde_json::Value {
        self.asyncapi.document(&self.monitor.snapshot())
    }

    /// Returns the address of the [admin endpoint](super::Service::admin).
    #[cfg(feature = "admin")]
    #[must_use]
    pub fn admin_address(&self) -> Option<std::net::SocketAddr> {
        self.admin.as_ref().map(Endpoint::address)
    }

    /// Runs until `shutdown` completes, and then [stops](Self::stop). If a part ends earlier, the others continue.
    /// If the future is dropped, the service stops at once.
    pub async fn run_until(self, shutdown: impl Future) -> ServiceReport {
        shutdown.await;
        self.stop().await
    }

    /// Runs until SIGTERM or SIGINT (Ctrl-C on Windows), or until all parts have ended, and then
    /// [stops](Self::stop). A second signal ends the shutdown at once.
    ///
    /// If the future is dropped, the service stops at once. After the first poll, these signals no longer end the
    /// process.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if signals cannot be received. If all parts have ended, the error of the first failed
    /// part. The service is stopped in both cases.
    pub async fn run_until_signal(self) -> Result<ServiceReport> {
        let mut signals = match Signals::listen() {
            Ok(signals) => signals,
            Err(error) => {
                self.stop().await;
                let why = "cannot listen for signals";
                return Err(Error::new(ErrorKind::Unavailable, "run", why).with_source(error));
            }
        };
        let monitor = self.monitor();
        let ended = tokio::select! {
            () = signals.next() => None,
            ended = monitor.wait_for_all_ends() => ended,
        };
        let abort = CancellationToken::new();
        let mut stop = std::pin::pin!(self.stop_or_abort(&abort));
        let report = tokio::select! {
            report = &mut stop => report,
            () = signals.next() => {
                tracing::warn!("second signal received; requeueing unfinished messages");
                abort.cancel();
                stop.await
            }
        };
        match ended {
            None => Ok(report),
            Some((part, error)) => {
                let why = format!("all parts have ended: {}", error.message());
                Err(Error::new(error.kind(), "run", why)
                    .with_context("service", monitor.service().to_owned())
                    .with_context("part", part)
                    .with_source(error))
            }
        }
    }

    /// Removes the service from discovery, stops consuming, and finishes the received messages. After the
    /// [deadline](super::Service::stop_deadline), the remaining ones are requeued.
    ///
    /// If the future is dropped, the remaining messages are requeued at once.
    pub async fn stop(self) -> ServiceReport {
        self.stop_or_abort(&CancellationToken::new()).await
    }

    async fn stop_or_abort(self, abort: &CancellationToken) -> ServiceReport {
        let Self { parts, announced, stop_deadline, phase_guard, watcher, .. } = self;
        drop(watcher);
        phase_guard.start_draining();
        let (parts, ()) = tokio::join!(
            stop_all(parts, stop_deadline, abort),
            leave_all(announced, stop_deadline, abort),
        );
        let report = ServiceReport { parts };
        for part in report.unfinished() {
            let StopReport { released, still_running, .. } = part.report;
            tracing::warn!(
                part = part.part,
                released,
                still_running,
                "part stopped with unfinished messages"
            );
        }
        drop((phase_guard, self.agent));
        #[cfg(feature = "admin")]
        if let Some(admin) = self.admin {
            admin.end().await;
        }
        report
    }
}

/// Stops the parts in the order of their phases. Background parts leave half of the time to the others.
pub(super) async fn stop_all(
    mut parts: Vec<RunningPart>,
    deadline: Duration,
    abort: &CancellationToken,
) -> Vec<PartReport> {
    let env = Env::system();
    let (end, half) = (env.deadline(deadline), env.deadline(deadline / 2));
    let mut reports = Vec::with_capacity(parts.len());
    for phases in Phase::STOP_ORDER {
        let stopping: Vec<_> = parts.extract_if(.., |part| phases.contains(&part.phase)).collect();
        let end = if phases == [Phase::Background] && !parts.is_empty() { half } else { end };
        let deadline = end.saturating_duration_since(env.now());
        let stops = stopping.into_iter().map(|RunningPart { plan, started, .. }| async move {
            let queues = started.gauges().iter().map(|gauge| gauge.queue.to_string()).collect();
            PartReport { part: plan.part, queues, report: started.stop(deadline, abort).await }
        });
        reports.extend(join_all(stops).await);
    }
    reports
}

impl fmt::Debug for RunningService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningService")
            .field("name", &self.name())
            .field("health", &self.monitor.health())
            .finish_non_exhaustive()
    }
}
