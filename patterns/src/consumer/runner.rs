use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{TryStreamExt, stream};
use postrider_core::{
    Consumer, ConsumerOptions, Delivery, DeliveryInfo, Envelope, Error, ErrorKind, Escaped, Result,
    Transport,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::{
    Count, Counters, DeadLetterWriter, HandlerRunner, MiddlewareStack, Outcome, PauseSwitch,
    RetryPolicy, Running, Scope, Scopes, Settings,
    dead_letter_writer::is_refused,
    overruns::Overruns,
    requeue::{Copies, HeldFailures, Requeue, add_failures, failures_of_copy, take_failures},
    running::{LoopControl, State},
};
use crate::{
    error::{HandlerError, codes},
    telemetry,
};

const CONSUME_BACKOFF: Duration = Duration::from_secs(1);

/// How long a message that may crash the process waits for other handlers.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(30);

/// No more prefetched messages are expected after this time.
pub(crate) const QUIET_TIME: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) enum Disposition {
    Ack,
    Retry(Duration),
    Release,
    DeadLetter(HandlerError),
}

/// Handles the messages of a pattern.
pub(crate) trait Process: Send + Sync + 'static {
    /// The OpenTelemetry kind of the span of each delivery.
    const SPAN_KIND: &'static str = "consumer";

    fn process(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        abort: &CancellationToken,
    ) -> impl Future<Output = Disposition> + Send;

    /// Called instead of `process` for a message that is malformed, or has exceeded the consumer timeout too often.
    fn refuse(
        &self,
        _envelope: &Arc<Envelope>,
        error: HandlerError,
    ) -> impl Future<Output = Disposition> + Send {
        async { Disposition::DeadLetter(error) }
    }

    /// Called before a dead-lettered message is acknowledged.
    fn dead_lettered(
        &self,
        _envelope: &Arc<Envelope>,
        _info: &DeliveryInfo,
        _error: &HandlerError,
    ) -> impl Future<Output = ()> + Send {
        async {}
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        None
    }

    /// Limits the attempts that exceed the consumer timeout. Without a policy, there is one.
    fn retry_policy(&self) -> Option<&RetryPolicy> {
        self.handler_runner().map(HandlerRunner::policy)
    }

    /// Called after `process` was dropped or skipped, because the broker has revoked its delivery.
    fn revoked(&self) {}

    fn middleware(&self) -> Option<&MiddlewareStack> {
        None
    }

    /// Called when no more messages are received. Handlers may finish, but should not wait.
    fn stopping(&self) {
        if let Some(middleware) = self.middleware() {
            middleware.stop();
        }
    }

    fn settled(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        if let Some(middleware) = self.middleware() {
            middleware.settled(envelope, info, outcome);
        }
    }
}

/// A consume loop.
pub(crate) struct Runner<P> {
    pub(crate) process: Arc<P>,
    active_loops: Arc<AtomicUsize>,
    pub(crate) dead_letters: DeadLetterWriter,
    pub(crate) settings: Settings,
    pub(crate) counters: Arc<Counters>,
    pub(crate) control: LoopControl,
    pub(crate) pause: PauseSwitch,
    overruns: Overruns,
    copies: Copies,
    held_failures: HeldFailures,
}

impl<P: Process> Runner<P> {
    pub(crate) fn new(process: P, dead_letters: DeadLetterWriter, settings: Settings) -> Self {
        let (process, active_loops) = (Arc::new(process), Arc::new(AtomicUsize::new(1)));
        Self::shared(&process, &active_loops, dead_letters, settings)
    }

    /// Several loops can share a process. `active_loops` is their number.
    pub(crate) fn shared(
        process: &Arc<P>,
        active_loops: &Arc<AtomicUsize>,
        dead_letters: DeadLetterWriter,
        settings: Settings,
    ) -> Self {
        if let Some(handler_runner) = process.handler_runner() {
            handler_runner.report_to(&dead_letters.counters().last_failure);
        }
        let pause = PauseSwitch::current();
        if settings.is_temporary {
            pause.refuse("the broker would delete its queue, which has no consumer during a pause");
        }
        Self {
            pause,
            process: Arc::clone(process),
            active_loops: Arc::clone(active_loops),
            counters: Arc::clone(dead_letters.counters()),
            copies: dead_letters.copies(),
            dead_letters,
            settings,
            control: LoopControl::default(),
            overruns: Overruns::default(),
            held_failures: HeldFailures::default(),
        }
    }

    pub(crate) async fn start(
        self,
        transport: &Arc<dyn Transport>,
        queue: &str,
    ) -> Result<Running> {
        self.settings.check()?;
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
                return Err(Error::new(ErrorKind::Closed, "consume", why));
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

    fn spawn(self, consumer: Consumer, source: Option<Source>, queue: &str) -> Running {
        let capacity = Some(self.settings.capacity()).filter(|_| !self.settings.has_standby);
        let (counters, control) = (Arc::clone(&self.counters), self.control.clone());
        counters.consumes([self.dead_letters.consumed(queue)]);
        let consume_loop = ConsumeLoop {
            slots: Arc::new(Semaphore::new(self.settings.concurrency)),
            handlers: JoinSet::new(),
            consumer,
            source,
            is_sequential: false,
            prefetch: self.settings.prefetch(),
            scopes: Scopes::default(),
            runner: Arc::new(self),
        };
        Running::spawn(queue, counters, capacity, &control, consume_loop.run())
    }

    /// Whether a message has failed so often that it probably crashed its process. Failures in
    /// headers are ignored, because they can be forged.
    fn is_suspect(&self, delivery: &Delivery) -> bool {
        self.settings.max_failures.is_some_and(|max| delivery.info().queue_failures() > max)
    }

    /// Returns the error of a message that has exceeded the consumer timeout too often.
    pub(crate) fn take_exhausted(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
    ) -> Option<HandlerError> {
        self.overruns.take_exhausted(envelope, info, self.process.retry_policy())
    }

    /// Keep the guard while the message is handled.
    pub(crate) fn start_handling<'a>(
        &'a self,
        scope: &'a Scope,
        envelope: &'a Envelope,
        info: &'a DeliveryInfo,
    ) -> HandlingGuard<'a, P> {
        HandlingGuard {
            runner: self,
            scope,
            envelope,
            info,
            started: self.dead_letters.env().now(),
        }
    }

    /// Returns the error of a message that its queue would drop after another crash.
    fn last_delivery(&self, info: &DeliveryInfo) -> Option<HandlerError> {
        let limit = self.settings.dropping_limit.filter(|limit| info.queue_failures() >= *limit)?;
        let why = format!("the message has reached the delivery limit of {limit}");
        Some(HandlerError::internal(why).with_code(codes::DELIVERY_LIMIT))
    }

    /// Stores a copy for the next attempt and returns true, or else waits for the delay. `held` is the number of
    /// earlier failures that only this process knows.
    async fn copy_or_wait(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        delay: Duration,
        held: u32,
    ) -> bool {
        let is_copied = self.settings.requeue == Requeue::Copied
            && self.copies.store(envelope, info, delay).await;
        if is_copied && held > 0 {
            self.held_failures.set(envelope, 0);
        }
        if !is_copied {
            self.held_failures.set(envelope, held.saturating_add(1));
            // An error can ask for a longer delay, which would block a handler slot.
            sleep(self.process.retry_policy().map_or(delay, |it| delay.min(it.max_delay))).await;
        }
        is_copied
    }

    async fn decide(
        &self,
        scope: &Scope,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
    ) -> Disposition {
        let malformed = info.malformed.as_deref().map(HandlerError::malformed);
        let refusal = malformed.or_else(|| self.take_exhausted(envelope, info));
        if let Some(error) = refusal.or_else(|| self.last_delivery(info)) {
            return self.process.refuse(envelope, error).await;
        }
        let _handling = self.start_handling(scope, envelope, info);
        self.process.process(envelope, info, &scope.abort).await
    }

    pub(crate) fn record_received(&self, delivery: &Delivery) {
        self.counters.add_received(delivery, self.dead_letters.env());
    }

    /// Creates the span in which a delivery must be handled.
    pub(crate) fn span(&self, delivery: &Delivery) -> Span {
        let (envelope, info) = (delivery.envelope(), delivery.info());
        let Some(failures) = failures_of_copy(envelope) else {
            return telemetry::delivery_span(&self.counters.system, P::SPAN_KIND, envelope, info);
        };
        let mut info = info.clone();
        add_failures(&mut info, failures);
        telemetry::delivery_span(&self.counters.system, P::SPAN_KIND, envelope, &info)
    }

    /// Call this before settling the delivery.
    pub(crate) fn record(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        self.counters.add(outcome.into());
        self.process.settled(envelope, info, outcome);
    }

    pub(crate) fn stop_process(&self) {
        if self.active_loops.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.process.stopping();
        }
    }
}

/// Counts and logs a handler whose delivery is revoked when the guard is dropped.
pub(crate) struct HandlingGuard<'a, P: Process> {
    runner: &'a Runner<P>,
    scope: &'a Scope,
    envelope: &'a Envelope,
    info: &'a DeliveryInfo,
    started: Instant,
}

impl<P: Process> Drop for HandlingGuard<'_, P> {
    fn drop(&mut self) {
        let Some(consumer_timeout) = self.scope.revoked_after() else { return };
        // An outage of the store is no overrun of the handler.
        let waited = self.runner.process.middleware().and_then(MiddlewareStack::last_store_wait);
        let started = waited.map_or(self.started, |waited| waited.max(self.started));
        let ran = self.runner.dead_letters.env().now() - started;
        if self.runner.overruns.add(self.envelope, self.info, ran, consumer_timeout) {
            self.scope.set_overrun();
        }
        self.runner.counters.add(Count::Revoked);
        tracing::warn!(
            queue = %self.info.queue, ?ran, ?consumer_timeout,
            "handler cancelled by the broker's consumer timeout; raise it, or lower the prefetch"
        );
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

struct ConsumeLoop<P: Process> {
    runner: Arc<Runner<P>>,
    consumer: Consumer,
    /// `None` if the consumer cannot be replaced.
    source: Option<Source>,
    /// Whether messages are handled one at a time: if one crashes the process, the others count as
    /// failed, too.
    is_sequential: bool,
    /// The prefetch unless the loop is sequential.
    prefetch: u16,
    scopes: Scopes,
    handlers: JoinSet<()>,
    slots: Arc<Semaphore>,
}

impl<P: Process> ConsumeLoop<P> {
    async fn run(mut self) {
        let error = self.receive().await;
        let Self { runner, consumer, mut handlers, .. } = self;
        runner.stop_process();
        // Returns prefetched messages to the queue.
        drop(consumer);
        runner.control.state.send_replace(State::Ended(error));
        let _finished = runner.control.abort.run_until_cancelled(join_all(&mut handlers)).await;
        handlers.shutdown().await;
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
                let finished = timeout(MAX_IDLE_WAIT, join_all(&mut self.handlers));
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
            while self.handlers.try_join_next().is_some() {}
        }
    }

    /// Waits for a free handler and a message, which it leaves in `received`. Cancellation safe.
    async fn next(&mut self, received: &mut Option<Delivery>) -> Next {
        let slot = Arc::clone(&self.slots).acquire_owned().await.ok();
        match self.consumer.recv().await {
            Some(Ok(delivery)) => *received = Some(delivery),
            Some(Err(error)) => {
                tracing::error!(error = %Escaped(&error), "consumer failed");
                return Next::Ended(Some(Arc::new(error)));
            }
            None => return Next::Ended(None),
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
        let until = runner.dead_letters.env().deadline(QUIET_TIME);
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
                self.handle(delivery, scope, slot);
            } else {
                delivery.release();
            }
        }
        stop.run_until_cancelled(pause.opened()).await?;
        stop.run_until_cancelled(self.replace_consumer()).await
    }

    fn handle(&mut self, delivery: Delivery, scope: Arc<Scope>, slot: impl Send + 'static) {
        self.runner.record_received(&delivery);
        let span = self.runner.span(&delivery);
        let active = ActiveDelivery { runner: Arc::clone(&self.runner), delivery: Some(delivery) };
        let handling = async move {
            active.handle(&scope).await;
            drop(slot);
        };
        self.handlers.spawn(handling.instrument(span));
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
        let options = self.runner.settings.options().with_prefetch(prefetch);
        self.consumer = source.consume(options).await?;
        Ok(())
    }
}

async fn join_all(handlers: &mut JoinSet<()>) {
    while handlers.join_next().await.is_some() {}
}

/// Returns the message to its queue on drop.
struct ActiveDelivery<P: Process> {
    runner: Arc<Runner<P>>,
    delivery: Option<Delivery>,
}

impl<P: Process> ActiveDelivery<P> {
    async fn handle(self, scope: &Scope) {
        let Some(delivery) = &self.delivery else { return };
        let (mut envelope, mut info) = (Arc::clone(delivery.envelope()), delivery.info().clone());
        let runner = &*self.runner;
        let mut held = runner.held_failures.get(&envelope, &info);
        take_failures(&mut envelope, &mut info);
        add_failures(&mut info, held);
        let disposition = loop {
            let decided = {
                let deciding = pin!(runner.decide(scope, &envelope, &info));
                scope.run(deciding).await
            };
            let delay = match decided {
                Some(Disposition::Retry(delay)) if runner.settings.requeue != Requeue::Counted => {
                    delay
                }
                Some(disposition) => break disposition,
                None => return runner.process.revoked(),
            };
            // Boxed, because this future is part of that of each delivery.
            let copied = {
                let mut copying = Box::pin(runner.copy_or_wait(&envelope, &info, delay, held));
                scope.run(copying.as_mut()).await
            };
            match copied {
                Some(true) => return self.settle(Outcome::Retried, Delivery::ack),
                Some(false) => add_failures(&mut info, 1),
                None => return runner.process.revoked(),
            }
            held = held.saturating_add(1);
        };
        if held > 0 && !matches!(disposition, Disposition::Release) {
            runner.held_failures.set(&envelope, 0);
        }
        match disposition {
            Disposition::Ack => self.settle(Outcome::Acked, Delivery::ack),
            Disposition::Retry(delay) => {
                self.settle(Outcome::Retried, |delivery| delivery.retry(delay));
            }
            Disposition::Release => drop(self),
            Disposition::DeadLetter(error) => {
                match runner.dead_letters.store(&envelope, &info, &error).await {
                    Ok(()) => {
                        tracing::error!(
                            queue = %info.queue, error = %Escaped(&error),
                            "message dead-lettered"
                        );
                        runner.process.dead_lettered(&envelope, &info, &error).await;
                        self.settle(Outcome::DeadLettered, Delivery::ack);
                    }
                    Err(refused) if is_refused(refused.kind()) => {
                        tracing::error!(
                            queue = %info.queue, error = %Escaped(&error), refused = %Escaped(&refused),
                            "message dropped"
                        );
                        self.settle(Outcome::Acked, Delivery::ack);
                    }
                    Err(_closed) => drop(self),
                }
            }
        }
    }

    fn settle(mut self, outcome: Outcome, settle: impl FnOnce(Delivery)) {
        if let Some(delivery) = self.delivery.take() {
            self.runner.record(delivery.envelope(), delivery.info(), outcome);
            settle(delivery);
        }
    }
}

impl<P: Process> Drop for ActiveDelivery<P> {
    fn drop(&mut self) {
        let Some(delivery) = self.delivery.take() else { return };
        if self.runner.control.abort.is_cancelled()
            && let Some(id) = delivery.message().message_id.as_deref()
        {
            self.runner.counters.add_unfinished(id);
        }
        self.runner.record(delivery.envelope(), delivery.info(), Outcome::Released);
        delivery.release();
    }
}
