use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::BoxStream};
use postrider_core::{
    Consumer, ConsumerOptions, Delivery, Envelope, ErrorKind, Escaped, Result, Topology, Transport,
    TransportEvent,
};
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};
use tokio_util::sync::DropGuard;

use super::InstanceQueue;
use crate::{
    background::{self, Backoff},
    message::{Naming, well_formed},
};

/// RabbitMQ 4.0 can lose bindings that are created while it cleans up an old connection, so they
/// are declared again after a reconnect.
const REBIND_DELAY: Duration = Duration::from_millis(250);

const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

const CAPACITY: usize = 256;

#[derive(Debug)]
pub(crate) enum BroadcastEvent {
    Message(Arc<Envelope>),
    Lost,
    /// Messages published since the loss are missing.
    Restored,
}

/// Receives messages to all instances from an exclusive queue. They are acknowledged when read.
#[derive(Debug)]
pub(crate) struct BroadcastListener {
    events: mpsc::Receiver<BroadcastEvent>,
    resubscribe: Arc<Notify>,
    _task: DropGuard,
}

impl BroadcastListener {
    pub(crate) async fn start(
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        topology: Topology,
        queue: &str,
    ) -> Result<Self> {
        Self::on(InstanceQueue::new(transport, naming, topology, queue)).await
    }

    pub(crate) async fn on(queue: InstanceQueue) -> Result<Self> {
        // First, so that no loss is missed.
        let transport_events = queue.transport.events();
        let (sender, events) = mpsc::channel(CAPACITY);
        let resubscribe = Arc::new(Notify::new());
        let task = ListenerTask { queue, resubscribe: Arc::clone(&resubscribe), sender };
        let consumer = task.consume().await?;
        let run = task.run(consumer, transport_events);
        let task = background::spawn(run);
        Ok(Self { events, resubscribe, _task: task })
    }

    /// Returns the next event, or `None` after the transport was closed. Cancellation safe.
    pub(crate) async fn next(&mut self) -> Option<BroadcastEvent> {
        self.events.recv().await
    }

    pub(crate) fn resubscribe(&self) {
        self.resubscribe.notify_one();
    }
}

struct ListenerTask {
    queue: InstanceQueue,
    resubscribe: Arc<Notify>,
    sender: mpsc::Sender<BroadcastEvent>,
}

/// Methods return `None` if the listener was dropped or the transport was closed.
impl ListenerTask {
    async fn consume(&self) -> Result<Consumer> {
        self.queue.open(ConsumerOptions::default()).await
    }

    async fn run(
        self,
        mut consumer: Consumer,
        mut events: BoxStream<'static, TransportEvent>,
    ) -> Option<()> {
        loop {
            tokio::select! {
                biased;
                Some(event) = events.next() => self.handle_transport_event(event).await?,
                () = self.resubscribe.notified() => {
                    drop(consumer);
                    consumer = self.restore().await?;
                }
                delivery = consumer.recv() => match delivery? {
                    Ok(delivery) => self.forward(delivery).await?,
                    Err(error) => {
                        tracing::warn!(
                            queue = %self.queue.name(), error = %Escaped(&error),
                            "resubscribing after an error"
                        );
                        drop(consumer);
                        consumer = self.restore().await?;
                    }
                },
            }
        }
    }

    async fn send(&self, event: BroadcastEvent) -> Option<()> {
        self.sender.send(event).await.ok()
    }

    async fn forward(&self, delivery: Delivery) -> Option<()> {
        let Some(delivery) = well_formed(delivery) else { return Some(()) };
        let sent = self.send(BroadcastEvent::Message(Arc::clone(delivery.envelope()))).await;
        delivery.ack();
        sent
    }

    async fn handle_transport_event(&self, event: TransportEvent) -> Option<()> {
        match event {
            TransportEvent::Lost { .. } => self.send(BroadcastEvent::Lost).await,
            TransportEvent::Restored { .. } => {
                sleep(REBIND_DELAY).await;
                if let Err(error) = self.queue.rebind().await {
                    tracing::warn!(
                        queue = %self.queue.name(), error = %Escaped(&error),
                        "bindings not declared again"
                    );
                }
                self.send(BroadcastEvent::Restored).await
            }
            TransportEvent::ResourceRestored { entity } if entity.contains(self.queue.name()) => {
                self.send(BroadcastEvent::Restored).await
            }
            _ => Some(()),
        }
    }

    /// Retries until it succeeds.
    async fn restore(&self) -> Option<Consumer> {
        self.send(BroadcastEvent::Lost).await?;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match self.consume().await {
                Ok(consumer) => {
                    self.send(BroadcastEvent::Restored).await?;
                    return Some(consumer);
                }
                Err(error) if error.kind() == ErrorKind::Closed => return None,
                Err(error) => tracing::warn!(
                    queue = %self.queue.name(), error = %Escaped(&error),
                    "cannot resubscribe yet"
                ),
            }
            let jitter = 0.5 + 0.5 * self.queue.transport.env().random_unit();
            sleep(backoff.next_delay().mul_f64(jitter)).await;
        }
    }
}
