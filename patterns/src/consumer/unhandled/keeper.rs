//! Watches the room beside a consume loop: takes turns at it, sends scouts, and ends the wait of overdue messages.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    ConsumerOptions, Delivery, ErrorKind, HeaderValue, Headers, PublisherExt, QueueInfo, Result,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::room::{VISITS, WaitingRoom};
use crate::{
    background::{Backoff, Failures, SEARCH_PAUSE_FACTOR, boxed},
    consumer::{Inlet, Obstacle, Settings},
    message::headers,
};

/// The pause between two looks while messages wait, or have waited lately; and after that.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
const IDLE_PAUSE: Duration = Duration::from_secs(30);

/// After this time without a message, the room is empty.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// An instance keeps taking turns for this time after it has last handled a message.
const TURNS_TIME: Duration = Duration::from_secs(10 * 60);

const SCOUT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(30));

/// A scout is back in the room at this time after its latest visit here.
const SCOUT_TIME: Duration = Duration::from_secs(10);

/// If this many polls in a row find a consumer, it is handling messages. Fetching a scout takes less time.
const TURN_LOOKS: u32 = 4;

/// Scouts do not reach a loop whose prefetch stays full, so it polls the room after this time.
const BUSY_TIME: Duration = Duration::from_secs(60);

struct Keeper {
    inlet: Inlet,
    room: Arc<WaitingRoom>,
    /// Also cancelled if the consumer of the loop fails.
    stop: CancellationToken,
    handlers: JoinSet<()>,
    /// Whether a message in the room may crash the process.
    is_sequential: bool,
}

/// Runs until `stop`, and until its handlers have finished.
pub(in crate::consumer) async fn keep(
    inlet: Inlet,
    room: Arc<WaitingRoom>,
    stop: CancellationToken,
) {
    let mut keeper = Keeper { inlet, room, stop, handlers: JoinSet::new(), is_sequential: false };
    keeper.run().await;
    while keeper.handlers.join_next().await.is_some() {}
}

/// Releases its message if it is dropped. Otherwise the transport would report it as abandoned.
struct Taken(Option<Delivery>);

impl Drop for Taken {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Delivery::release);
    }
}

impl Keeper {
    fn now(&self) -> Instant {
        self.room.transport.env().now()
    }

    async fn run(&mut self) {
        let stop = self.stop.clone();
        let watching = async {
            let (failures, mut is_first) = (Failures::default(), true);
            loop {
                match self.watch(is_first).await {
                    Err(error) if error.is_retryable() || error.kind() == ErrorKind::TimedOut => {
                        failures.check("messages without a handler not read", Err::<(), _>(error));
                        sleep(QUIET_TIME).await;
                    }
                    // There is no room, or this client may not use it.
                    _ => is_first = self.wait_for_news().await,
                }
            }
        };
        stop.run_until_cancelled(watching).await;
    }

    /// Returns true if scouts may have been missed.
    async fn wait_for_news(&self) -> bool {
        let counters = self.inlet.counters();
        let (mut received, mut since) = (counters.received(), self.now());
        loop {
            // Longer after a quiet time, because a test on virtual time can idle for years.
            let pause = BUSY_TIME.max((self.now() - since) / 10);
            if timeout(pause, self.room.news.notified()).await.is_ok() {
                return false;
            }
            let capacity = self.inlet.runner.settings.capacity();
            if counters.received() != received {
                (received, since) = (counters.received(), self.now());
            } else if counters.unsettled(&counters.stats()) >= capacity {
                return true;
            }
        }
    }

    /// Returns if the room does not exist. With `wants_turn`, it takes one even without a sign that it has a handler.
    async fn watch(&mut self, mut wants_turn: bool) -> Result<()> {
        let (room, runner) = (Arc::clone(&self.room), Arc::clone(&self.inlet.runner));
        let Settings { handler_wait, is_handler_wait_set, .. } = runner.settings;
        let (mut next_turn, mut scouting, mut occupied) = (self.now(), None, 0);
        let mut _listed = None;
        loop {
            runner.pause.opened().await;
            let Some(QueueInfo { ready, consumers, .. }) =
                room.transport.queue_info(&room.name).await?
            else {
                room.state().stuck_since = None;
                return Ok(());
            };
            occupied = if consumers > 0 { occupied + 1 } else { 0 };
            let now = self.now();
            let (stuck_since, last_handled) = {
                let mut state = room.state();
                let has_scout = state.last_scout.is_some_and(|sent| now < sent + SCOUT_TIME);
                let since =
                    state.stuck_since.filter(|_| occupied < TURN_LOOKS || is_handler_wait_set);
                state.stuck_since = (ready > 0 || has_scout).then(|| since.unwrap_or(now));
                (state.stuck_since, state.last_handled.filter(|at| now < *at + TURNS_TIME))
            };
            let stuck = stuck_since.filter(|_| ready > 0).map(|since| now - since);
            _listed = stuck.filter(|it| *it > QUIET_TIME).map(|_| self.report(ready));
            scouting = scouting.filter(|_| stuck_since.is_some());
            let mut needs_other = true;
            if ready > 0 && (wants_turn || (last_handled.is_some() && now >= next_turn)) {
                self.take_turn(ready).await?;
                needs_other = room.state().last_handled.is_none_or(|at| at < now);
                next_turn =
                    self.now() + (self.now() - now) * SEARCH_PAUSE_FACTOR * needs_other.into();
            }
            if let Some(stuck) =
                stuck.filter(|_| needs_other && (consumers == 0 || is_handler_wait_set))
            {
                let (backoff, due, was_overdue) =
                    scouting.get_or_insert((SCOUT_BACKOFF, now + QUIET_TIME, false));
                let is_overdue = stuck >= handler_wait;
                if now >= *due || (is_overdue && !*was_overdue) {
                    (*due, *was_overdue) = (now + backoff.next_delay(), is_overdue);
                    self.send_back(is_overdue).await?;
                }
            }
            wants_turn = self.is_sequential;
            sleep(LOOK_PAUSE).await;
            if stuck_since.is_none() && last_handled.is_none() {
                let _news = timeout(IDLE_PAUSE, room.news.notified()).await;
            }
        }
    }

    fn report(&self, messages: u64) -> impl Drop + Send + use<> {
        let WaitingRoom { name, queue, .. } = &*self.room;
        let reason = format!(
            "'{name}' has {messages} that no instance takes; deploy their handler, or see `postrider unhandled --help`"
        );
        self.inlet.counters().obstacles.add(Obstacle { queue: queue.to_string(), reason })
    }

    /// Handles messages until the room is empty, or it has had no handler for all that were `waiting`.
    async fn take_turn(&mut self, waiting: u64) -> Result<()> {
        let (room, runner) = (Arc::clone(&self.room), Arc::clone(&self.inlet.runner));
        // The transport may need the arguments of the queue for retries.
        room.declare().await;
        let mut options = runner.settings.options();
        if self.is_sequential {
            (options.prefetch, options.max_prefetch) = (1, None);
        }
        let mut consumer = room.transport.consumer(&room.name, options).await?;
        room.state().misses = 0;
        while room.state().misses < waiting {
            while self.handlers.try_join_next().is_some() {}
            let mut taken = match timeout(QUIET_TIME, consumer.recv()).await {
                Ok(Some(delivery)) => Taken(Some(delivery?)),
                // Its presence shows that the messages have a handler.
                Err(_quiet) if !self.handlers.is_empty() => continue,
                _ => break,
            };
            let is_suspect = taken.0.as_ref().is_some_and(|it| runner.is_suspect(it));
            let switches_mode = is_suspect != self.is_sequential;
            self.is_sequential = is_suspect;
            let slot = if is_suspect && switches_mode {
                None
            } else {
                self.inlet.slot_during_stop().await
            };
            let Some((slot, delivery)) = slot.and_then(|slot| Some((slot, taken.0.take()?))) else {
                // First, or it would receive the message again.
                drop(consumer);
                return Ok(());
            };
            let inlet = self.inlet.clone();
            self.handlers.spawn(boxed(async move { inlet.handle_received(delivery, slot).await }));
        }
        Ok(())
    }

    /// Returns the first message to its usual queue as a scout. If messages `may_be_overdue`, those in front of it return for
    /// their last attempt.
    async fn send_back(&self, may_be_overdue: bool) -> Result<()> {
        let (room, runner) = (&self.room, &self.inlet.runner);
        let wait = i64::try_from(runner.settings.handler_wait.as_millis()).unwrap_or(i64::MAX);
        let options = ConsumerOptions::default().with_prefetch(1);
        let mut consumer = Some(room.transport.consumer(&room.name, options).await?);
        while let Some(receiving) = &mut consumer
            && let Ok(Some(delivery)) = timeout(LOOK_PAUSE, receiving.recv()).await
        {
            let delivery = delivery?;
            let since = delivery
                .message()
                .headers
                .get(headers::UNHANDLED_SINCE)
                .and_then(HeaderValue::as_int);
            let waited =
                runner.clock.timestamp().timestamp_millis().saturating_sub(since.unwrap_or(0));
            let mut added = Headers::new();
            if may_be_overdue && waited >= wait {
                added.set(headers::WAITED_MS, wait);
            } else {
                added.set(headers::VISITS, VISITS);
                room.state().last_scout = Some(self.now());
                // Before the acknowledgement, which would bring the next message.
                consumer = None;
            }
            let copy = room.copy(delivery.envelope(), &room.queue, added);
            let mut taken = Taken(Some(delivery));
            runner.dead_letters.broker().1.publish(copy).await?;
            taken.0.take().into_iter().for_each(Delivery::ack);
        }
        Ok(())
    }
}
