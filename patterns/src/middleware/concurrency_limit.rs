use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::clamp_setting;
use tokio::sync::Semaphore;

use super::{Middleware, Next};
use crate::{consumer::Context, error::HandlerError};

/// Limits the number of concurrent handlers. Clones share the limit for several workers.
///
/// Messages wait in order, without being counted as failed. Waiting messages count towards the concurrency of their
/// worker. They are requeued when the worker stops and after [`MAX_WAIT`](super::MAX_WAIT). RPC requests are rejected
/// shortly before their deadline.
///
/// # Example: two workers that share a database
///
/// ```
/// use postrider::{Worker, middleware::ConcurrencyLimit};
///
/// let database = ConcurrencyLimit::new(4);
/// let reports = Worker::new("reports").with(database.clone());
/// let imports = Worker::new("imports").with(database);
/// # drop((reports, imports));
/// ```
#[derive(Debug, Clone)]
pub struct ConcurrencyLimit(Arc<Semaphore>);

impl ConcurrencyLimit {
    /// Allows `handlers` concurrent handlers, at least 1.
    #[must_use]
    pub fn new(handlers: usize) -> Self {
        let handlers = clamp_setting("ConcurrencyLimit::new", handlers, 1..=usize::MAX);
        Self(Arc::new(Semaphore::new(handlers.min(Semaphore::MAX_PERMITS))))
    }

    /// Returns the number of handlers that can still start.
    #[must_use]
    pub fn free(&self) -> usize {
        self.0.available_permits()
    }
}

#[async_trait]
impl Middleware for ConcurrencyLimit {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let _permit = next.wait_for(self.0.acquire()).await??;
        next.run(context).await
    }

    fn resource_id(&self) -> Option<usize> {
        Some(Arc::as_ptr(&self.0).addr())
    }
}
