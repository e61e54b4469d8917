use postrider_core::Result;

use super::{
    Backlog, Counting, Store,
    kinds::{OUTBOX, TASK_MERGE},
};

/// Counts all that waits for a relay. A tenant can appear twice.
pub(crate) async fn outbox_backlog(store: &dyn Store, counting: Counting) -> Result<Vec<Backlog>> {
    Ok([counting.backlog(store, OUTBOX).await?, store.backlog(TASK_MERGE).await?].concat())
}
