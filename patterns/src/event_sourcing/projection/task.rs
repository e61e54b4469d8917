use std::{sync::Arc, time::Duration};

use postrider_core::{Escaped, Result};
use tokio::time::sleep;

use super::{Checkpoint, Handler};
use crate::{
    consumer::{Count, Counters, LoopControl, State, catch_panic},
    error::HandlerError,
    io::Backoff,
    store::{EventQuery, Lease, Store, StoredEvent},
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

pub(super) struct ProjectionTask {
    pub(super) name: String,
    pub(super) store: Arc<dyn Store>,
    pub(super) handler: Handler,
    pub(super) max_events: usize,
    pub(super) lease: Lease,
    pub(super) control: LoopControl,
    pub(super) counters: Arc<Counters>,
}

impl ProjectionTask {
    pub(super) async fn run(self) {
        let Self { control, lease, .. } = &self;
        let projection = lease.run(&control.stop, || self.follow());
        control.abort.run_until_cancelled(projection).await;
        control.state.send_replace(State::Ended(None));
        lease.release().await;
    }

    /// Handles events until a stop.
    async fn follow(&self) {
        let stop = &self.control.stop;
        let mut work = self.store.subscribe();
        let (mut checkpoint, mut backoff) = (None, BACKOFF);
        while !stop.is_cancelled() {
            match self.handle_next(&mut checkpoint).await {
                Ok(true) => backoff = BACKOFF,
                Ok(false) => tokio::select! {
                    Ok(()) = work.changed() => {}
                    () = sleep(self.store.poll_interval("events")) => {}
                    () = stop.cancelled() => {}
                },
                Err(error) => {
                    tracing::warn!(
                        error = %Escaped(&error), projection = self.name,
                        "projection failed; retrying"
                    );
                    stop.run_until_cancelled(backoff.wait()).await;
                }
            }
        }
    }

    /// Returns false if there are no more events. `known` is the stored checkpoint, unless it must be read.
    async fn handle_next(&self, known: &mut Option<Checkpoint>) -> Result<bool, HandlerError> {
        let checkpoint = match known.take() {
            Some(checkpoint) => checkpoint,
            None => self.read_checkpoint().await?,
        };
        let query = EventQuery::all(self.max_events).with_after(checkpoint.position);
        let events = self.store.events(&query).await?;
        if events.is_empty() {
            *known = Some(checkpoint);
            return Ok(false);
        }
        let count = events.len();
        let handled = self.handle(events, checkpoint).await;
        self.count(count, if handled.is_ok() { Count::Acked } else { Count::Retried });
        *known = Some(handled?);
        Ok(true)
    }

    /// Returns the new checkpoint.
    async fn handle(
        &self,
        events: Vec<StoredEvent>,
        checkpoint: Checkpoint,
    ) -> Result<Checkpoint, HandlerError> {
        let position = events.last().map_or(checkpoint.position, |event| event.position);
        let changes = checkpoint.move_to(position, &self.name);
        catch_panic(async { (self.handler)(events, changes).await }).await?;
        let checkpoint = self.read_checkpoint().await?;
        if checkpoint.position < position {
            let reason = "the handler has not committed the checkpoint; commit it together with the effects, in the \
                          store of the projection";
            return Err(HandlerError::internal(reason));
        }
        Ok(checkpoint)
    }

    async fn read_checkpoint(&self) -> Result<Checkpoint> {
        Checkpoint::read(&*self.store, &self.name).await
    }

    fn count(&self, events: usize, outcome: Count) {
        for _ in 0..events {
            self.counters.add(Count::Received);
            self.counters.add(outcome);
        }
    }
}
