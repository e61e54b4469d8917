//! Receives the messages of a queue, and starts a handler for each.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::{TryStreamExt, future::BoxFuture, stream};
use postrider_core::{Consumer, ConsumerOptions, Delivery, Error, Escaped, Result, Transport};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::{
    Inlet, PauseSwitch, Runner, Running, Scope, Scopes, Settings, State,
    active_delivery::ActiveDelivery,
    awaited,
    door::OpenDoor,
    handler_pool::{HandlerPool, Job},
    turns::Turn,
    unhandled,
};
use crate::background::boxed;

const CONSUME_BACKOFF: Duration = Duration::from_secs(1);

/// How long a message that may crash the process waits for other handlers.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(30);

/// No more prefetched messages are expected after this time.
pub(crate) const QUIET_TIME: Duration = Duration::from_millis(50);

impl Runner {
    pub(crate) async fn start(
        self,
        transport: &Arc<dyn Transport>,
        queue: &str,
    ) -> Result<Running> {
        self.settings.check()?;
        self.admit(transport).await?;
        let (source, options) = (Source::new(transport, queue), self.settings.options());
        let consumer = if self.pause.is_paused() {
            let opener = source.clone();
            Consumer::new(stream::once(async move { opener.consume(options).await }).try_flatten())
        } else {
            transport.consumer(queue, options).await?
        };
        Ok(self.spawn(consumer, Some(source), queue))
    }

    /// Waits for `condition` before it consumes. If that is false, the loop ends.
    #[cfg(feature = "routing")]
    pub(crate) fn start_after(
        self,
        condition: impl Future<Output = bool> + Send + 'static,
        transport: &Arc<dyn Transport>,
        queue: &str,
    ) -> Result<Running> {
        self.settings.check()?;
        let source = Source::new(transport, queue);
        let (opener, options) = (source.clone(), self.settings.options());
        let state = self.control.state.clone();
        state.send_replace(State::Held);
        let open = async move {
            if !condition.await {
                let why = "the condition for consuming can no longer be met";
                return Err(Error::new(postrider_core::ErrorKind::Closed, "consume", why));
            }
            let consumer = opener.consume(options).await?;
            state.send_replace(State::Running);
            Ok(consumer)
        };
        let consumer = Consumer::new(stream::once(open).try_flatten());
        Ok(self.spawn(consumer, Some(source), queue))
    }

    /// `consumer` must have the [`Settings::options`].
    pub(crate) fn run(mut self, consumer: Consumer, queue: &str) -> Running {
        // It could not consume again, and a paused router still takes new rules.
        self.pause = PauseSwitch::default();
        self.spawn(consumer, None, queue)
    }

    fn spawn(mut self, consumer: Consumer, source: Option<Source>, queue: &str) -> Running {
        let capacity = Some(self.settings.capacity()).filter(|_| !self.settings.has_standby);
        let (counters, control) = (Arc::clone(&self.counters), self.control.clone());
        counters.consumes([self.dead_letters.consumed(queue)]);
        let (store_source, door) = (self.store_source.take(), std::mem::take(&mut self.door));
        let transport = Arc::clone(self.dead_letters.broker().0);
        let requests_ended = Arc::<OnceLock<_>>::default();
        let consume_loop = ConsumeLoop {
            shares_slots: store_source.is_some()
                || !door.is_empty()
                || self.unhandled.is_some()
                || self.turns.is_some(),
            slots: Arc::new(Semaphore::new(self.settings.concurrency)),
            handlers: HandlerPool::new(),
            consumer,
            source,
            is_sequential: false,
            prefetch: self.settings.prefetch(),
            scopes: Scopes::default(),
            queue: queue.into(),
            requests_ended: Arc::clone(&requests_ended),
            runner: Arc::new(self),
        };
        let from_store = store_source.map(|source| source(consume_loop.inlet()));
        let door = OpenDoor::new(consume_loop.inlet(), door);
        Running::spawn(queue, counters, capacity, &control, consume_loop.run(from_store, door))
            .on(transport)
            .serving_awaited(requests_ended)
    }
}

#[derive(Clone)]
struct Source {
    transport: Arc<dyn Transport>,
    queue: String,
}

impl Source {
    fn new(transport: &Arc<dyn Transport>, queue: &str) -> Self {
        Self { transport: Arc::clone(transport), queue: queue.to_owned() }
    }

    /// Retries until it succeeds.
    async fn consume(&self, options: ConsumerOptions) -> Result<Consumer> {
        loop {
            match self.transport.consumer(&self.queue, options.clone()).await {
                Err(error) if error.is_retryable() => sleep(CONSUME_BACKOFF).await,
                result => return result,
            }
        }
    }
}

enum Next {
    /// A message may be handled in this slot.
    Slot(Option<OwnedSemaphorePermit>),
    Paused,
    Ended(Option<Arc<Error>>),
}

struct ConsumeLoop {
    runner: Arc<Runner>,
    consumer: Consumer,
    /// `None` if the consumer cannot be replaced.
    source: Option<Source>,
    /// Whether messages are handled one at a time: if one crashes the process, the others count as
    /// failed, too.
    is_sequential: bool,
    /// The prefetch unless the loop is sequential.
    prefetch: u16,
    scopes: Scopes,
    handlers: HandlerPool<Handling>,
    slots: Arc<Semaphore>,
    /// Whether an [`Inlet`] shares the slots, or messages that have waited for their [`Turn`].
    shares_slots: bool,
    queue: Arc<str>,
    /// Set by an [early stop](Running::stop_early).
    requests_ended: Arc<OnceLock<CancellationToken>>,
}

impl ConsumeLoop {
    fn inlet(&self) -> Inlet {
        let (runner, slots) = (Arc::clone(&self.runner), Arc::clone(&self.slots));
        Inlet { runner, slots, queue: Arc::clone(&self.queue) }
    }

    async fn run(mut self, from_store: Option<BoxFuture<'static, ()>>, door: Option<OpenDoor>) {
        let mut inlets: JoinSet<()> = from_store.into_iter().collect();
        let keeping = self.runner.control.stop.child_token();
        if let Some(room) = self.runner.unhandled.clone() {
            inlets.spawn(boxed(unhandled::keep(self.inlet(), room, keeping.clone())));
        }
        let error = self.receive().await;
        keeping.cancel();
        if let Some(door) = door {
            let (entered, abort) = (door.close(), self.runner.control.abort.clone());
            // After an abort, a released message has a moment to reach the broker.
            let given_up = async move {
                abort.cancelled().await;
                sleep(QUIET_TIME).await;
            };
            inlets.spawn(boxed(async move {
                tokio::select! {
                    biased;
                    () = entered => {}
                    () = given_up => {}
                }
            }));
        }
        match self.requests_ended.get().filter(|_| self.runner.runs_tasks) {
            Some(ended) => drop(inlets.spawn(boxed(awaited::run(self.inlet(), ended.clone())))),
            None => self.runner.process.stop_inlet(),
        }
        let Self { runner, consumer, mut handlers, .. } = self;
        runner.stop_process();
        // Returns prefetched messages to the queue.
        drop(consumer);
        runner.control.state.send_replace(State::Ended(error));
        let _finished = runner.control.abort.run_until_cancelled(handlers.finish()).await;
        handlers.abort().await;
        // An abort ends their handlers, too. They then still return their messages.
        // Not `join_all`, which panics if the runtime stops first.
        while inlets.join_next().await.is_some() {}
    }

    /// Returns the error that ended the consumer.
    async fn receive(&mut self) -> Option<Arc<Error>> {
        let (stop, pause) = (self.runner.control.stop.clone(), self.runner.pause.clone());
        // Outside the loop, so that a message does not pay for it.
        let mut paused = Box::pin(pause.paused());
        loop {
            let mut received = None;
            let next = async {
                if pause.is_paused() {
                    return Next::Paused;
                }
                tokio::select! {
                    biased;
                    next = self.next(&mut received) => next,
                    () = &mut paused => Next::Paused,
                }
            };
            // A handler that ends because of the stop frees its slot at the same moment.
            let next = stop.run_until_cancelled(next).await.filter(|_| !stop.is_cancelled());
            let (slot, delivery) = match (next, received) {
                (Some(Next::Slot(slot)), Some(delivery)) => (slot, delivery),
                (Some(Next::Ended(error)), _) => return error,
                (Some(_), received) => {
                    paused = Box::pin(pause.paused());
                    if let Err(error) = self.pause(received).await? {
                        tracing::error!(error = %Escaped(&error), "consumer failed");
                        return Some(Arc::new(error));
                    }
                    continue;
                }
                (None, received) => {
                    received?.release();
                    return None;
                }
            };
            let (scope, revoked) = self.scopes.enter(&delivery, &self.runner.control.abort);
            if revoked.is_some_and(|revoked| !revoked.has_overrun()) && self.lower_prefetch() {
                self.consumer = Consumer::new(stream::empty());
                delivery.release();
                if let Err(error) = stop.run_until_cancelled(self.replace_consumer()).await? {
                    return Some(Arc::new(error));
                }
                continue;
            }
            let is_suspect = self.runner.is_suspect(&delivery);
            let switches_mode = self.source.is_some() && is_suspect != self.is_sequential;
            if switches_mode && is_suspect {
                self.consumer = Consumer::new(stream::empty());
                let finished = timeout(MAX_IDLE_WAIT, self.handlers.finish());
                let _finished = stop.run_until_cancelled(finished).await?;
                delivery.release();
            } else {
                self.handle(delivery, scope, slot);
            }
            if switches_mode
                && let Err(error) =
                    stop.run_until_cancelled(self.set_sequential(is_suspect)).await?
            {
                return Some(Arc::new(error));
            }
        }
    }

    /// Waits for a free handler and a message, which it leaves in `received`. Cancellation safe.
    async fn next(&mut self, received: &mut Option<Delivery>) -> Next {
        // A slot that waits for a message would be lost to an inlet.
        let mut slot = None;
        if !self.shares_slots {
            slot = Arc::clone(&self.slots).acquire_owned().await.ok();
        }
        match self.consumer.recv().await {
            Some(Ok(delivery)) => *received = Some(delivery),
            Some(Err(error)) => {
                tracing::error!(error = %Escaped(&error), "consumer failed");
                return Next::Ended(Some(Arc::new(error)));
            }
            None => return Next::Ended(None),
        }
        if self.shares_slots {
            slot = Arc::clone(&self.slots).acquire_owned().await.ok();
        }
        // Prefetched messages wait here until the dead letter before them is stored.
        self.runner.counters.paused.all_resumed().await;
        if self.runner.pause.allows().await { Next::Slot(slot) } else { Next::Paused }
    }

    /// Gives up the consumer until an operator resumes the part. Returns `None` at a stop.
    async fn pause(&mut self, received: Option<Delivery>) -> Option<Result<()>> {
        let runner = Arc::clone(&self.runner);
        let (stop, pause) = (&runner.control.stop, &runner.pause);
        if matches!(*runner.control.state.borrow(), State::Held) {
            // It has no consumer yet, and must still wait for its condition.
            return stop.run_until_cancelled(pause.opened()).await.map(Ok);
        }
        // Where a release counts as a failure, prefetched messages are handled instead.
        let is_counted = |source: &Source| !source.transport.capabilities().uncounted_release;
        let finishes =
            pause.is_paused_after_prefetch() && self.source.as_ref().is_some_and(is_counted);
        let mut received = Vec::from_iter(received);
        // One limit for all, or a steady flow would add messages that were published after the pause.
        let until = runner.env().deadline(QUIET_TIME);
        while finishes
            && received.len() < self.prefetch.into()
            && let Ok(Some(Ok(delivery))) = timeout_at(until, self.consumer.recv()).await
        {
            received.push(delivery);
        }
        self.consumer = Consumer::new(stream::empty());
        for delivery in received {
            let slot = Arc::clone(&self.slots).acquire_owned();
            if finishes && let Some(slot) = stop.run_until_cancelled(slot).await {
                let (scope, _revoked) = self.scopes.enter(&delivery, &runner.control.abort);
                self.handle(delivery, scope, slot.ok());
            } else {
                delivery.release();
            }
        }
        stop.run_until_cancelled(pause.opened()).await?;
        stop.run_until_cancelled(self.replace_consumer()).await
    }

    fn handle(
        &mut self,
        delivery: Delivery,
        scope: Arc<Scope>,
        slot: Option<OwnedSemaphorePermit>,
    ) {
        self.runner.record_received(&delivery);
        let span = self.runner.span(&delivery);
        let turn = self.runner.turns.as_ref().and_then(|turns| turns.join(delivery.envelope()));
        let active = ActiveDelivery::new(&self.runner, delivery);
        self.handlers.start(Handling { active, scope, slot, span, turn: turn.map(Box::new) });
    }

    /// Lowers the prefetch so that no message waits for a handler. Returns whether it has changed.
    fn lower_prefetch(&mut self) -> bool {
        let Settings { concurrency, adapts_prefetch, .. } = self.runner.settings;
        let prefetch = u16::try_from(concurrency).unwrap_or(u16::MAX);
        let Some(Source { queue, .. }) = &self.source else { return false };
        if !adapts_prefetch || prefetch >= self.prefetch {
            return false;
        }
        tracing::warn!(queue, prefetch, "prefetch lowered to stay within the consumer timeout");
        self.prefetch = prefetch;
        true
    }

    async fn set_sequential(&mut self, is_sequential: bool) -> Result<()> {
        self.is_sequential = is_sequential;
        self.runner.counters.set_sequential(is_sequential);
        self.replace_consumer().await
    }

    async fn replace_consumer(&mut self) -> Result<()> {
        let Some(source) = &self.source else { return Ok(()) };
        let prefetch = if self.is_sequential { 1 } else { self.prefetch };
        let mut options = self.runner.settings.options();
        if prefetch < options.prefetch {
            (options.prefetch, options.max_prefetch) = (prefetch, None);
        }
        self.consumer = source.consume(options).await?;
        Ok(())
    }
}

struct Handling {
    active: ActiveDelivery,
    scope: Arc<Scope>,
    slot: Option<OwnedSemaphorePermit>,
    span: Span,
    turn: Option<Box<Turn>>,
}

impl Job for Handling {
    async fn run(self) {
        let Self { active, scope, mut slot, span, mut turn } = self;
        if let Some(turn) = turn.as_mut().filter(|turn| turn.must_wait()) {
            // A busy key must not occupy the handlers of the others.
            let slots = slot.take().map(|slot| Arc::clone(slot.semaphore()));
            slot = Box::pin(async {
                turn.wait().await;
                slots?.acquire_owned().await.ok()
            })
            .await;
        }
        // Otherwise the future would be copied.
        if span.is_disabled() {
            return active.handle(&scope, None, slot).await;
        }
        active.handle(&scope, None, slot).instrument(span).await;
    }
}
