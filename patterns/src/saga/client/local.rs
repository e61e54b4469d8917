//! What a client needs of the instance in its own process.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use postrider_core::Result;
use tokio_util::sync::CancellationToken;

use super::{open_saga::OpenSaga, outcomes::Outcomes, start::Start};
use crate::store::{Changes, Store, Tenant};

/// Lets sagas start and receive inputs at once. Without it, they wait for the next claim of any instance.
#[async_trait]
pub(crate) trait LocalInstance: fmt::Debug + Send + Sync {
    fn has_function(&self, name: &str) -> bool;

    /// Whether the saga has a task here, or is being started.
    fn has_saga(&self, saga_id: &str) -> bool;

    /// Cancelled when the instance begins to stop.
    fn stop(&self) -> &CancellationToken;

    fn outcomes(&self) -> &Arc<Outcomes>;

    /// Lets one more saga run until the result is dropped.
    fn lend_place(&self) -> Box<dyn Send + Sync>;

    fn tenant(&self) -> &Tenant;

    /// Starts a saga, unless it was started before. Returns whether it is new.
    async fn start(self: Arc<Self>, start: &Start<'_>) -> Result<bool>;

    /// Returns the changes that start a saga for any instance. They are empty if it was started before.
    async fn start_on_commit(self: Arc<Self>, start: &Start<'_>) -> Result<Changes>;

    /// Commits the change of a saga with `others`. Continues the saga here if the change wakes it.
    async fn save(
        self: Arc<Self>,
        store: &dyn Store,
        open: OpenSaga,
        others: Changes,
    ) -> Result<()>;
}
