//! What a transport reports about itself, across its connections.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use postrider_core::{Env, Escaped, EventSender, sync::lock};
use tokio::time::Instant;

/// The pause before work that has met an obstacle is tried again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Another process may make the next attempts.
const REPORT_TIME: Duration = Duration::from_secs(20);

/// After a longer outage, a cause counts as new.
const MAX_SUSPICION_GAP: Duration = Duration::from_secs(60);

const MAX_OBSTACLES: usize = 8;

/// Why work waits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Obstacle {
    pub(crate) cause: String,
    pub(crate) kind: ObstacleKind,
}

/// Groups the obstacles that are withdrawn together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObstacleKind {
    /// A new connection ends it.
    Handover,
    UnlistedStream,
    Other,
}

impl ObstacleKind {
    pub(crate) const fn because(self, cause: String) -> Obstacle {
        Obstacle { cause, kind: self }
    }
}

impl From<String> for Obstacle {
    fn from(cause: String) -> Self {
        ObstacleKind::Other.because(cause)
    }
}

#[derive(Debug)]
pub(crate) struct Reports {
    pub(crate) events: EventSender,
    env: Env,
    /// With the end of their report.
    obstacles: Mutex<BTreeMap<Obstacle, Instant>>,
    /// The causes that may end by themselves, with the times at which they were first and last seen.
    suspicions: Mutex<BTreeMap<Obstacle, (Instant, Instant)>>,
}

impl Reports {
    pub(crate) fn new(env: Env) -> Self {
        let (events, obstacles, suspicions) = Default::default();
        Self { events, env, obstacles, suspicions }
    }

    /// Reports why work waits. Repeat it while that lasts.
    pub(crate) fn add_obstacle(&self, obstacle: impl Into<Obstacle>) {
        let obstacle: Obstacle = obstacle.into();
        let (now, mut obstacles) = (self.env.now(), lock(&self.obstacles));
        obstacles.retain(|_, end| now < *end);
        if !obstacles.contains_key(&obstacle) {
            if obstacles.len() == MAX_OBSTACLES {
                return;
            }
            tracing::warn!(cause = %Escaped(&obstacle.cause), "work waits in NATS");
        }
        obstacles.insert(obstacle, now + REPORT_TIME);
    }

    /// As [`add_obstacle`](Self::add_obstacle), once the cause has been repeated for `patience`.
    pub(crate) fn suspect_obstacle(&self, obstacle: impl Into<Obstacle>, patience: Duration) {
        let obstacle: Obstacle = obstacle.into();
        let (now, mut suspicions) = (self.env.now(), lock(&self.suspicions));
        suspicions.retain(|_, (_, last)| now < *last + MAX_SUSPICION_GAP);
        let (first, last) = suspicions.entry(obstacle.clone()).or_insert((now, now));
        *last = now;
        if now >= *first + patience {
            self.add_obstacle(obstacle);
        }
    }

    /// Ends the reports that are known to be outdated.
    pub(crate) fn withdraw_obstacles(&self, is_outdated: impl Fn(&Obstacle) -> bool) {
        lock(&self.suspicions).retain(|obstacle, _| !is_outdated(obstacle));
        lock(&self.obstacles).retain(|obstacle, _| !is_outdated(obstacle));
    }

    /// Whether a cause must be looked at again soon.
    pub(crate) fn has_trouble(&self) -> bool {
        let is_recent = |(_, last): &(_, Instant)| self.env.now() < *last + REPORT_TIME;
        self.obstacle().is_some() || lock(&self.suspicions).values().any(is_recent)
    }

    pub(crate) fn obstacle(&self) -> Option<String> {
        let (now, obstacles) = (self.env.now(), lock(&self.obstacles));
        let current = obstacles.iter().filter(|(_, end)| now < **end);
        let causes: Vec<_> = current.map(|(obstacle, _)| obstacle.cause.as_str()).collect();
        (!causes.is_empty()).then(|| causes.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_a_suspicion_only_if_it_lasts() {
        let (reports, patience) = (Reports::new(Env::system()), Duration::from_secs(10));
        let is_reported_after = async |pause| {
            sleep(pause).await;
            reports.suspect_obstacle("no leader".to_owned(), patience);
            reports.obstacle().is_some()
        };
        assert!(!is_reported_after(patience).await);
        assert!(!is_reported_after(patience / 2).await);
        assert!(is_reported_after(patience / 2).await);
        reports.withdraw_obstacles(|_| true);
        assert!(!is_reported_after(patience).await);
        assert!(!is_reported_after(MAX_SUSPICION_GAP).await);
    }
}
