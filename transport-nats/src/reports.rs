//! What a transport reports about itself, across its connections.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use postrider_core::{Env, Escaped, EventSender};
use tokio::time::Instant;

use crate::lock::lock;

/// The pause before work that has met an obstacle is tried again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Another process may make the next attempts.
const REPORT_TIME: Duration = Duration::from_secs(20);

const MAX_OBSTACLES: usize = 8;

#[derive(Debug)]
pub(crate) struct Reports {
    pub(crate) events: EventSender,
    env: Env,
    /// With the end of their report.
    obstacles: Mutex<BTreeMap<String, Instant>>,
}

impl Reports {
    pub(crate) fn new(env: Env) -> Self {
        Self { events: EventSender::default(), env, obstacles: Mutex::default() }
    }

    /// Reports why work waits. Repeat it while that lasts.
    pub(crate) fn add_obstacle(&self, cause: String) {
        let (now, mut obstacles) = (self.env.now(), lock(&self.obstacles));
        obstacles.retain(|_, end| now < *end);
        if !obstacles.contains_key(&cause) {
            if obstacles.len() == MAX_OBSTACLES {
                return;
            }
            tracing::warn!(cause = %Escaped(&cause), "work waits in NATS");
        }
        obstacles.insert(cause, now + REPORT_TIME);
    }

    /// Ends the reports that are known to be outdated.
    pub(crate) fn withdraw_obstacles(&self, is_outdated: impl Fn(&str) -> bool) {
        lock(&self.obstacles).retain(|cause, _| !is_outdated(cause));
    }

    pub(crate) fn obstacle(&self) -> Option<String> {
        let (now, obstacles) = (self.env.now(), lock(&self.obstacles));
        let causes: Vec<_> =
            obstacles.iter().filter(|(_, end)| now < **end).map(|(cause, _)| &**cause).collect();
        (!causes.is_empty()).then(|| causes.join("; "))
    }
}
