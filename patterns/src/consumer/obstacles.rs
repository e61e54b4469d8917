use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Why messages of a queue wait although its consume loop runs.
#[derive(Debug)]
pub(crate) struct Obstacle {
    pub(crate) queue: String,
    pub(crate) reason: String,
}

/// The current obstacles of a consume loop, for its health. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Obstacles(Arc<Mutex<Vec<Arc<Obstacle>>>>);

impl Obstacles {
    fn list(&self) -> MutexGuard<'_, Vec<Arc<Obstacle>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lists an obstacle until the guard is dropped.
    pub(crate) fn add(&self, obstacle: Obstacle) -> impl Drop + Send + use<> {
        let obstacle = Arc::new(obstacle);
        self.list().push(Arc::clone(&obstacle));
        Listed(self.clone(), obstacle)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Obstacle>> {
        self.list().clone()
    }
}

struct Listed(Obstacles, Arc<Obstacle>);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.list().retain(|obstacle| !Arc::ptr_eq(obstacle, &self.1));
    }
}
