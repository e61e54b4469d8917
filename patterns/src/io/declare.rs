use postrider_core::{ErrorKind, Result, Topology, Transport};

use crate::{deprecated::dead_letters::adopt_unlimited_queues, message::Naming};

/// Declares a topology that contains dead-letter queues. Accepts those without a size limit.
///
/// A transport that cannot declare only checks the topology. It needs no dead-letter exchange, because dead letters are
/// then sent directly to their queue.
pub(crate) async fn declare(
    transport: &dyn Transport,
    naming: &Naming,
    topology: &Topology,
) -> Result<()> {
    if !transport.capabilities().topology {
        let (mut needed, exchange) = (topology.clone(), naming.dead_letter_exchange());
        needed.exchanges.retain(|it| it.name != exchange);
        needed.bindings.retain(|it| it.exchange != exchange);
        return transport.declare(&needed).await;
    }
    match transport.declare(topology).await {
        Err(error) if error.kind() == ErrorKind::Mismatch => {
            // Boxed, because this future is part of that of each submitted task.
            let adopted = Box::pin(adopt_unlimited_queues(transport, topology)).await?;
            transport.declare(&adopted.ok_or(error)?).await
        }
        declared => declared,
    }
}
