use postrider_core::{ErrorKind, Result, Topology, Transport};

use crate::deprecated::dead_letters::adopt_unlimited_queues;

/// Declares a topology that contains dead-letter queues. Accepts those without a size limit.
pub(crate) async fn declare(transport: &dyn Transport, topology: &Topology) -> Result<()> {
    match transport.declare(topology).await {
        Err(error) if error.kind() == ErrorKind::Mismatch => {
            // Boxed, because this future is part of that of each submitted task.
            let adopted = Box::pin(adopt_unlimited_queues(transport, topology)).await?;
            transport.declare(&adopted.ok_or(error)?).await
        }
        declared => declared,
    }
}
