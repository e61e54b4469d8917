use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::Env;
use tokio::time::Instant;

/// Why messages of a queue wait although its consume loop runs.
#[derive(Debug)]
pub(crate) struct Obstacle {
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
    pub(super) fn add_until(&self, obstacle: Obstacle, end: Instant) -> Option<Duration> {
        let (mut list, now) = (self.list(), Env::system().now());
        let earlier =
            list.iter().position(|(it, time)| time.is_some() && it.queue == obstacle.queue);
        let start = earlier.and_then(|index| list.remove(index).1).map(|time| time.start);
        list.push((Arc::new(obstacle), Some(start.unwrap_or(now)..end)));
        start.map(|start| now - start)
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
