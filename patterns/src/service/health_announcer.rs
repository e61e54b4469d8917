use std::time::Duration;

use postrider_core::Escaped;
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    health::{PartState, ServiceHealth, ServiceMonitor},
    snapshot::{ProblemKind, Severity},
};
use crate::{
    background::spawn_boxed,
    discovery::{Announcer, InstanceHealth},
};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct HealthAnnouncer {
    stop: DropGuard,
    task: JoinHandle<()>,
}

impl HealthAnnouncer {
    pub(super) fn new(announcer: Announcer, monitor: ServiceMonitor) -> Self {
        let stop = CancellationToken::new();
        let task = spawn_boxed(report_health(announcer, monitor, stop.clone()));
        Self { stop: stop.drop_guard(), task }
    }

    /// If the future is dropped, the announcement is still removed.
    pub(super) async fn leave(self) {
        let Self { stop, task } = self;
        drop(stop);
        let _panicked = task.await;
    }
}

/// Waits until `limit` has passed or `abort` is cancelled.
pub(super) async fn leave_all(
    announced: Vec<HealthAnnouncer>,
    limit: Duration,
    abort: &CancellationToken,
) {
    let all = futures_util::future::join_all(announced.into_iter().map(HealthAnnouncer::leave));
    tokio::select! {
        biased;
        _ = all => {}
        () = sleep(limit) => {}
        () = abort.cancelled() => {}
    }
}

async fn report_health(announcer: Announcer, monitor: ServiceMonitor, stop: CancellationToken) {
    let initial = announcer.health();
    let updating = async {
        let mut announced = None;
        loop {
            let health = match health_of(&monitor.health()) {
                InstanceHealth::Healthy => initial.clone(),
                other => other,
            };
            if announced.as_ref() != Some(&health) {
                // A long part name can make the announcement too large.
                let result = announcer.set_health(health.clone());
                if let Err(error) =
                    result.or_else(|_| announcer.set_health(with_short_reason(&health)))
                {
                    tracing::warn!(
                        error = %Escaped(&error),
                        "health not announced: the announcement is too large"
                    );
                }
                announced = Some(health);
            }
            sleep(UPDATE_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(updating).await;
    if let Err(error) = announcer.leave().await {
        tracing::warn!(error = %Escaped(&error), "announcement not removed; it expires with its lease");
    }
}

fn with_short_reason(health: &InstanceHealth) -> InstanceHealth {
    let reason = "see the health of the service".to_owned();
    match health {
        InstanceHealth::Healthy => InstanceHealth::Healthy,
        InstanceHealth::Degraded(_) => InstanceHealth::Degraded(reason),
        InstanceHealth::Unhealthy(_) => InstanceHealth::Unhealthy(reason),
    }
}

fn health_of(service: &ServiceHealth) -> InstanceHealth {
    let is_bad = |state: &PartState| matches!(state, PartState::Ended(_) | PartState::Stalled);
    let is_waiting =
        |state: &PartState| matches!(state, PartState::Held | PartState::Paused { .. });
    let find = |is: fn(&PartState) -> bool| service.parts.iter().find(|part| is(&part.state));
    // The reasons are fixed, because each change is broadcast, and errors can quote messages.
    let stuck_work = service
        .problems
        .iter()
        .filter(|it| it.severity == Severity::Degraded)
        .find_map(|it| match it.kind {
            _ if it.reassignment.is_some() => Some("work waits for a tenant that is not running"),
            ProblemKind::Projection => Some("a projection makes no progress"),
            ProblemKind::Saga => Some("a saga makes no progress"),
            ProblemKind::Schedule => Some("a schedule fails"),
            ProblemKind::Outbox => Some("messages stay in the outbox"),
            ProblemKind::Entity => Some("a command holds up its entity"),
            _ => None,
        });
    if let Some(part) = find(is_bad) {
        let how = match part.state {
            PartState::Stalled => "is stalled",
            _ => "has ended",
        };
        InstanceHealth::Unhealthy(format!("{} {how}", part.part))
    } else if service
        .problems
        .iter()
        .any(|it| it.kind == ProblemKind::Store && it.severity == Severity::Down)
    {
        InstanceHealth::Unhealthy("a store is unavailable".to_owned())
    } else if let Some(part) = find(is_waiting) {
        InstanceHealth::Degraded(match &part.state {
            PartState::Paused { dead_letter_queue, .. } => {
                format!("{} is paused: '{dead_letter_queue}' rejects dead letters", part.part)
            }
            _ => format!("{} is waiting for its rules", part.part),
        })
    } else if let Some(missing) = service.missing.iter().chain(&service.degraded).next() {
        InstanceHealth::Degraded(format!("{} is not restored", missing.entity))
    } else if let Some(reason) = stuck_work {
        InstanceHealth::Degraded(reason.to_owned())
    } else {
        InstanceHealth::Healthy
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{ConnectionState, MissingResource};

    use super::*;
    use crate::{
        consumer::RunStats,
        service::{PartHealth, ServicePhase},
    };

    fn health_with(states: Vec<PartState>) -> InstanceHealth {
        health_without(Vec::new(), states)
    }

    fn health_without(missing: Vec<MissingResource>, states: Vec<PartState>) -> InstanceHealth {
        let part = |(number, state)| PartHealth {
            part: format!("part {number}"),
            queue: String::new(),
            state,
            stats: RunStats::default(),
            unsettled: 0,
            problem: None,
        };
        health_of(&ServiceHealth {
            node: None,
            connect_error: None,
            is_refused: false,
            has_closed_store: false,
            phase: ServicePhase::Running,
            connection: ConnectionState::Connected,
            missing,
            degraded: Vec::new(),
            vanished: Vec::new(),
            problems: Vec::new(),
            parts: states.into_iter().enumerate().map(part).collect(),
        })
    }

    #[test]
    fn announces_the_worst_part() {
        use PartState::{Consuming, Ended, Held, Paused, Stalled};
        assert_eq!(health_with(vec![Consuming, Consuming]), InstanceHealth::Healthy);
        let held = InstanceHealth::Degraded("part 1 is waiting for its rules".to_owned());
        assert_eq!(health_with(vec![Consuming, Held]), held);
        let reason = health_with(vec![Held, Stalled]).reason().map(str::to_owned);
        assert_eq!(reason.as_deref(), Some("part 1 is stalled"));
        let paused = Paused {
            queue: "orders".to_owned(),
            dead_letter_queue: "dead_letter_orders".to_owned(),
            reason: "full".to_owned(),
        };
        let full = "part 0 is paused: 'dead_letter_orders' rejects dead letters";
        assert_eq!(health_with(vec![paused]).reason(), Some(full));
        let missing = MissingResource::new("queue 'orders'".to_owned(), "locked".to_owned());
        let health = health_without(vec![missing], vec![Consuming]);
        assert_eq!(health.reason(), Some("queue 'orders' is not restored"));
        let ended = InstanceHealth::Unhealthy("part 0 has ended".to_owned());
        assert_eq!(health_with(vec![Ended(None), Stalled]), ended);
    }
}
