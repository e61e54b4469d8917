//! The state that a consume loop shares with its deliveries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use postrider_core::{Address, Capability, Delivery, DeliveryInfo, Env, Envelope, Transport};
use tokio::{sync::Notify, time::Instant};
use tracing::Span;

use super::{
    Count, Counters, DeadLetterWriter, LoopControl, MiddlewareStack, Outcome, PauseSwitch, Process,
    RetryMode, Scope, Settings, Turns,
    carried::{Memos, add_failures, failures_of_copy},
    copies::Copies,
    disposition::{MAX_PASS_DELAY, QueueRules, Requeue},
    inlet::StoreSource,
    losses::Losses,
    overruns::Overruns,
    store_wait::LastWait,
    unhandled::WaitingRoom,
};
use crate::{
    error::{HandlerError, codes},
    message::Naming,
    store::{Store, Use, admit},
    telemetry,
};

/// A consume loop.
pub(crate) struct Runner {
    pub(crate) process: Arc<dyn Process>,
    active_loops: Arc<AtomicUsize>,
    pub(crate) dead_letters: DeadLetterWriter,
    pub(crate) settings: Settings,
    pub(crate) counters: Arc<Counters>,
    pub(crate) control: LoopControl,
    pub(crate) pause: PauseSwitch,
    pub(crate) store_source: Option<StoreSource>,
    /// The addresses for which a sender in this process may [bypass the broker](super::Pass), and their queues.
    pub(crate) door: Vec<(Address, Arc<str>)>,
    /// The stores of the process, without those of its middleware.
    pub(crate) stores: Vec<Arc<dyn Store>>,

    /// Whether its messages are tasks, which a request may await.
    pub(crate) runs_tasks: bool,
    /// The clock of the times in the headers of copies: that of the store, if the pattern has one.
    pub(crate) clock: Env,
    /// Where messages wait for a handler, unless they circulate in their queue.
    pub(super) unhandled: Option<Arc<WaitingRoom>>,
    /// Set if the messages of a key must be handled one at a time.
    pub(crate) turns: Option<Turns>,
    /// Notified when an ordered message has no handler.
    pub(crate) lacks_handler: Notify,
    overruns: Overruns,
    pub(super) copies: Copies,
    pub(super) rules: QueueRules,
    pub(super) memos: Memos,
    pub(super) losses: Losses,
}

impl Runner {
    pub(crate) fn new(
        process: impl Process,
        dead_letters: DeadLetterWriter,
        settings: Settings,
    ) -> Self {
        let process: Arc<dyn Process> = Arc::new(process);
        Self::shared(&process, &Arc::new(AtomicUsize::new(1)), dead_letters, settings)
    }

    /// Several loops can share a process. `active_loops` is their number.
    pub(crate) fn shared(
        process: &Arc<dyn Process>,
        active_loops: &Arc<AtomicUsize>,
        dead_letters: DeadLetterWriter,
        settings: Settings,
    ) -> Self {
        if let Some(handler_runner) = process.handler_runner() {
            handler_runner.report_to(dead_letters.counters());
        }
        if let Some(middleware) = process.middleware() {
            middleware.report_to(&dead_letters.counters().obstacles);
        }
        let pause = PauseSwitch::current();
        if settings.is_temporary {
            pause.refuse("the broker would delete its queue, which has no consumer during a pause");
        }
        let (transport, publisher) = dead_letters.broker();
        let (broker, handler_runner) = (transport.capabilities(), process.handler_runner());
        let is_in_process = handler_runner.is_some_and(|it| it.mode() == RetryMode::InProcess);
        let rules = QueueRules {
            requeue: if is_in_process { Requeue::InProcess } else { settings.requeue },
            is_ordered: false,
            // Durable queues have their retries in the process only if the broker counts no failures.
            is_temporary: is_in_process
                && RetryMode::of_durable_queue(broker) == RetryMode::ByCaller,
            counts_releases: settings.has_delivery_limit && !broker.uncounted_release,
            max_retry_hold: process.retry_policy().map_or(Duration::MAX, |it| it.max_delay),
            handler_wait: settings.handler_wait,
        };
        Self {
            pause,
            store_source: None,
            door: Vec::new(),
            stores: Vec::new(),

            runs_tasks: false,
            clock: transport.env().clone(),
            unhandled: None,
            turns: None,
            lacks_handler: Notify::new(),
            process: Arc::clone(process),
            active_loops: Arc::clone(active_loops),
            counters: Arc::clone(dead_letters.counters()),
            copies: Copies::new(transport, publisher, settings.queue_capacity),
            losses: Losses::new(&**transport),
            rules,
            dead_letters,
            settings,
            control: LoopControl::default(),
            overruns: Overruns::new(settings.has_batches),
            memos: Memos::default(),
        }
    }

    /// Lets the messages of `queue` that have no handler wait in a queue of their own, if the broker allows it.
    pub(crate) fn set_aside_unhandled(
        &mut self,
        naming: &Naming,
        queue: &str,
        delivery_limit: u32,
    ) {
        let Settings { handler_wait, has_standby, is_temporary, .. } = self.settings;
        let (transport, _) = self.dead_letters.broker();
        let has_counts = transport.capabilities().has(Capability::QueueCounts);
        let is_shared = !has_standby && !is_temporary && !self.rules.is_temporary;
        if has_counts && is_shared && handler_wait > MAX_PASS_DELAY {
            self.unhandled = Some(WaitingRoom::new(transport, naming, queue, delivery_limit));
        }
    }

    /// Checks that each of its stores admits the program. Call it before the first message is handled.
    pub(crate) async fn admit(&self, transport: &Arc<dyn Transport>) -> postrider_core::Result<()> {
        let mut stores = self.stores.clone();
        stores.extend(self.process.middleware().into_iter().flat_map(|it| it.stores(&[])));
        for store in &stores {
            admit(store, transport, Use::Write).await?;
        }
        Ok(())
    }

    /// Whether a message has failed so often that it probably crashed its process. Failures in
    /// headers are ignored, because they can be forged.
    pub(super) fn is_suspect(&self, delivery: &Delivery) -> bool {
        self.settings.max_failures.is_some_and(|max| delivery.info().queue_failures() > max)
    }

    pub(crate) fn env(&self) -> &Env {
        self.dead_letters.env()
    }

    /// Returns the error of a message that no handler may see: it is malformed, has exceeded the consumer timeout too
    /// often, or would be dropped by its queue after another crash.
    pub(super) fn refusal(&self, envelope: &Envelope, info: &DeliveryInfo) -> Option<HandlerError> {
        let last_delivery = || {
            let limit =
                self.settings.dropping_limit.filter(|limit| info.queue_failures() >= *limit)?;
            let why = format!("the message has reached the delivery limit of {limit}");
            Some(HandlerError::internal(why).with_code(codes::DELIVERY_LIMIT))
        };
        let exhausted =
            || self.overruns.take_exhausted(envelope, info, self.process.retry_policy());
        info.malformed
            .as_deref()
            .map(HandlerError::malformed)
            .or_else(exhausted)
            .or_else(last_delivery)
    }

    /// Keep the guard while the message is handled.
    pub(super) fn start_handling<'a>(
        &'a self,
        scope: &'a Scope,
        envelope: &'a Envelope,
        attempt: u32,
        last_wait: &'a LastWait,
    ) -> HandlingGuard<'a> {
        HandlingGuard {
            runner: self,
            scope,
            envelope,
            attempt,
            last_wait,
            started: self.env().now(),
        }
    }

    pub(crate) fn record_received(&self, delivery: &Delivery) {
        self.counters.add_received(delivery, self.env());
    }

    /// Creates the span in which a delivery must be handled.
    pub(crate) fn span(&self, delivery: &Delivery) -> Span {
        let (envelope, info) = (delivery.envelope(), delivery.info());
        let Some(failures) = failures_of_copy(envelope) else {
            return telemetry::delivery_span(
                &self.counters.system,
                self.process.span_kind(),
                envelope,
                info,
            );
        };
        let mut info = info.clone();
        add_failures(&mut info, failures);
        telemetry::delivery_span(&self.counters.system, self.process.span_kind(), envelope, &info)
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
pub(super) struct HandlingGuard<'a> {
    runner: &'a Runner,
    scope: &'a Scope,
    envelope: &'a Envelope,
    attempt: u32,
    last_wait: &'a LastWait,
    started: Instant,
}

impl Drop for HandlingGuard<'_> {
    fn drop(&mut self) {
        let Some(consumer_timeout) = self.scope.revoked_after() else { return };
        // An outage of the store or a wait in a middleware is no overrun of the handler.
        let waited = self.runner.process.middleware().and_then(MiddlewareStack::last_store_wait);
        let started = waited
            .max(self.last_wait.get())
            .map_or(self.started, |waited| waited.max(self.started));
        let ran = self.runner.env().now() - started;
        if self.runner.overruns.add(self.envelope, self.attempt, ran, consumer_timeout) {
            self.scope.set_overrun();
        }
        self.runner.counters.add(Count::Revoked);
        tracing::warn!(
            queue = %self.scope.queue, ?ran, ?consumer_timeout,
            "handler cancelled by the broker's consumer timeout; raise it, or lower the prefetch"
        );
    }
}
