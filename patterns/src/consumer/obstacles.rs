use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::{Env, Escaped};
use tokio::time::Instant;

use super::{brief, disposition::outage_delay};
use crate::error::HandlerError;

/// How long an outage stays listed after the next failure was due.
const OUTAGE_MARGIN: Duration = Duration::from_secs(5);

/// Why messages of a queue wait although its consume loop runs.
#[derive(Debug)]
pub(crate) struct Obstacle {
    /// Empty if it concerns all queues of the loop.
    pub(crate) queue: String,
    pub(crate) reason: String,
}

/// The current obstacles of a consume loop, for its health. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Obstacles(Arc<Mutex<Vec<Entry>>>);

/// With its start and end, unless a guard ends it.
type Entry = (Arc<Obstacle>, Option<Range<Instant>>);

impl Obstacles {
    fn list(&self) -> MutexGuard<'_, Vec<Entry>> {
        let mut list = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        list.retain(|(_, time)| time.as_ref().is_none_or(|time| Env::system().now() < time.end));
        list
    }

    /// Lists an obstacle until the guard is dropped.
    pub(crate) fn add(&self, obstacle: Obstacle) -> impl Drop + Send + use<> {
        let obstacle = Arc::new(obstacle);
        self.list().push((Arc::clone(&obstacle), None));
        Listed(self.clone(), obstacle)
    }

    /// Lists an obstacle until `end`, in place of the last such one of its queue. Returns the age of that one.
    pub(crate) fn add_until(&self, obstacle: Obstacle, end: Instant) -> Option<Duration> {
        let (mut list, now) = (self.list(), Env::system().now());
        let earlier =
            list.iter().position(|(it, time)| time.is_some() && it.queue == obstacle.queue);
        let earlier = earlier.and_then(|index| list.remove(index).1);
        let time = earlier.as_ref().map_or(now..end, |time| time.start..time.end.max(end));
        list.push((Arc::new(obstacle), Some(time)));
        earlier.map(|time| now - time.start)
    }

    /// Lists the outage that has failed an attempt, and returns for how long it has lasted. `pause` is the time that the next
    /// failure may take in addition to the [usual delay](outage_delay).
    pub(crate) fn report_outage(&self, error: &HandlerError, pause: Duration) -> Duration {
        let now = Env::system().now();
        let start = self.list().iter().find_map(|(obstacle, time)| {
            time.as_ref().filter(|_| obstacle.queue.is_empty()).map(|time| time.start)
        });
        let lasted = start.map_or(Duration::ZERO, |start| now.saturating_duration_since(start));
        let reason = format!("a store or the broker has failed: {}", brief(error.message()));
        let end =
            Env::system().deadline(pause.saturating_add(outage_delay(lasted) + OUTAGE_MARGIN));
        if self.add_until(Obstacle { queue: String::new(), reason }, end).is_none() {
            tracing::warn!(error = %Escaped(error), "store or broker failed; work waits");
        }
        lasted
    }

    pub(crate) fn all(&self) -> Vec<Arc<Obstacle>> {
        self.list().iter().map(|(obstacle, _)| Arc::clone(obstacle)).collect()
    }
}

struct Listed(Obstacles, Arc<Obstacle>);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.list().retain(|(obstacle, _)| !Arc::ptr_eq(obstacle, &self.1));
    }
}
