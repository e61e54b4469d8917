//! Receives the results of commands from their exchange, for services that ignore `reply_to`.

use std::sync::Arc;

use postrider_core::{Binding, Exchange, Queue, Result, Topology, Transport, watch};
use tokio_util::sync::DropGuard;

use super::pending_calls::PendingCalls;
use crate::{
    background,
    io::{BroadcastEvent, BroadcastListener, Need},
    message::Naming,
};

#[derive(Debug)]
pub(super) struct PublishedResults {
    exchange: String,
    is_listening: watch::Receiver<bool>,
    _task: DropGuard,
}

impl PublishedResults {
    pub(super) async fn start(
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        queue: String,
        pending: &Arc<PendingCalls>,
    ) -> Result<Self> {
        Need::PUBLISHED_RESULTS.check(&**transport)?;
        let exchange = naming.command_exchange();
        let topology = Topology::new()
            .exchange(Exchange::topic(exchange.clone()))
            .queue(Queue::exclusive(queue.clone()).replaceable().auto_delete())
            .bind(Binding::queue(exchange.clone(), queue.clone(), "results.*"));
        let listener = BroadcastListener::start(transport, naming, topology, &queue).await?;
        let (sender, is_listening) = watch::channel(true);
        let receive = receive(listener, sender, Arc::clone(pending));
        let task = background::spawn(receive);
        Ok(Self { exchange, is_listening, _task: task })
    }

    /// Waits until the result of a request to `exchange` would be received. Cancellation safe.
    pub(super) async fn ready_for(&self, exchange: &str) {
        if exchange == self.exchange {
            // After the transport was closed, publishing reports that.
            drop(self.is_listening.clone().wait_for(|is_listening| *is_listening).await);
        }
    }
}

async fn receive(
    mut listener: BroadcastListener,
    is_listening: watch::Sender<bool>,
    pending: Arc<PendingCalls>,
) {
    while let Some(event) = listener.next().await {
        if let BroadcastEvent::Message(result) = &event {
            // Postrider's servers set the causation ID, and also reply to the caller.
            if result.message.causation_id.is_none() && pending.is_waiting_for(result) {
                pending.deliver(result);
            }
        } else if is_listening.send_replace(matches!(event, BroadcastEvent::Restored)) {
            pending.fail_sent("the queue of published results was lost");
        }
    }
}
