//! Exchanges wake-ups with other processes, through a [note](Signals) beside the file. A thread does that, because a commit must
//! not wait for it, and the store needs no runtime.

use std::{
    mem,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::{Env, Result, sync::lock};
use postrider_patterns::store::{Pace, Subscribers, Topics, WakeUps};
use postrider_sqlite::{Handle, Listener, OpenFile, Signals, Thread};
use tokio::time::Instant;

/// How often the note is read where no bell can ring.
const POLL: Duration = Duration::from_millis(40);
/// A user's transaction is checked again after a quarter of its age, or sooner. The polls find its changes after the maximum.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_AGE: Duration = Duration::from_secs(10);

/// Wakes the subscribers of this process and of all others.
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    subscribers: Subscribers,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    outgoing: Topics,
    /// Of the transactions of other connections.
    joined: Topics,
    has_subscribers: bool,
    has_rung: bool,
    must_stop: bool,
}

impl Announcer {
    pub(crate) fn announce(&self, topics: Topics) {
        self.subscribers.wake(topics);
        self.add(topics, |state| &mut state.outgoing);
    }

    /// Announces topics when the transaction has ended that has the lock of the file now.
    #[cfg(feature = "sqlx09")]
    pub(crate) fn announce_at_end(&self, topics: Topics) {
        self.add(topics, |state| &mut state.joined);
    }

    fn add(&self, topics: Topics, place: fn(&mut State) -> &mut Topics) {
        let mut state = lock(&self.state);
        let pending = place(&mut state);
        if mem::replace(pending, *pending | topics).is_empty() && !topics.is_empty() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn subscribe(&self, topics: Topics) -> WakeUps {
        let wake_ups = self.subscribers.subscribe(topics);
        if !mem::replace(&mut lock(&self.state).has_subscribers, true) {
            self.ring();
        }
        wake_ups
    }

    fn ring(&self) {
        lock(&self.state).has_rung = true;
        self.changed.notify_one();
    }

    fn wait(&self, limit: Duration, goes_on: fn(&State) -> bool) -> MutexGuard<'_, State> {
        let waits = |state: &mut State| !state.must_stop && !goes_on(state);
        let waited = self.changed.wait_timeout_while(lock(&self.state), limit, waits);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// Dropping it sends the last wake-ups, and stops the thread.
#[derive(Debug)]
pub(crate) struct Channel {
    pub(crate) announcer: Arc<Announcer>,
    _thread: Thread,
}

impl Channel {
    pub(crate) fn open(file: &Arc<OpenFile>) -> Result<Self> {
        let announcer = Arc::<Announcer>::default();
        let exchange = Exchange {
            announcer: Arc::clone(&announcer),
            signals: Signals::of(Arc::clone(file)),
            file: Arc::clone(file),
            listener: None,
            connection: None,
            joined: None,
        };
        let thread = Thread::spawn("postrider-wake-ups", move || exchange.run())?;
        Ok(Self { announcer, _thread: thread })
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        lock(&self.announcer.state).must_stop = true;
        self.announcer.changed.notify_one();
    }
}

struct Exchange {
    announcer: Arc<Announcer>,
    signals: Signals,
    file: Arc<OpenFile>,
    listener: Option<Listener>,
    /// Opened for the first transaction of a user.
    connection: Option<Handle>,
    joined: Option<Joined>,
}

/// A transaction of a user that may still be open.
struct Joined {
    topics: Topics,
    data_version: Option<i64>,
    since: Instant,
}

impl Exchange {
    fn run(mut self) -> Option<Handle> {
        let announcer = Arc::clone(&self.announcer);
        let mut pace = Pace::default();
        let mut is_listening = false;
        loop {
            let has_news =
                |state: &State| state.has_rung || !(state.outgoing | state.joined).is_empty();
            let mut state = announcer.wait(self.next_look(is_listening), has_news);
            let (has_subscribers, must_stop) = (state.has_subscribers, state.must_stop);
            let State { outgoing, joined, .. } =
                mem::replace(&mut *state, State { has_subscribers, must_stop, ..State::default() });
            drop(state);
            if has_subscribers && !mem::replace(&mut is_listening, true) {
                let announcer = Arc::clone(&announcer);
                self.listener = Listener::start(self.signals.bell(), move || announcer.ring()).ok();
            }
            let ended = self.ended(joined);
            announcer.subscribers.wake(ended);
            // Before the others can see this one's bell.
            let arrived =
                self.signals.exchange((outgoing | ended).to_bits(), self.listener.as_ref());
            announcer.subscribers.wake(Topics::from_bits(arrived));
            if must_stop {
                return self.connection;
            }
            if arrived != 0 || !(outgoing | ended).is_empty() {
                drop(announcer.wait(pace.delay(Pace::WAKE_UPS), |_| false));
            }
        }
    }

    fn next_look(&self, is_listening: bool) -> Duration {
        let is_armed = self.listener.as_ref().is_some_and(Listener::is_armed);
        let poll = if is_listening && !is_armed { POLL } else { MAX_AGE };
        let joined = self
            .joined
            .as_ref()
            .map(|it| (it.since.elapsed() / 4).clamp(MIN_PAUSE, Pace::WAKE_UPS));
        joined.map_or(poll, |pause| pause.min(poll))
    }

    /// Begins to watch a transaction with the topics `new`. Returns those of the transactions that may have ended.
    ///
    /// Only one transaction can have the lock, so the next commit is that one, or follows its end.
    fn ended(&mut self, new: Topics) -> Topics {
        if new.is_empty() && self.joined.is_none() {
            return new;
        }
        let data_version = self.data_version();
        let is_over =
            |it: &mut Joined| it.data_version != data_version || it.since.elapsed() > MAX_AGE;
        let ended = self.joined.take_if(is_over).map(|it| it.topics).unwrap_or_default();
        if !new.is_empty() {
            let topics = self.joined.take().map_or(new, |earlier| earlier.topics | new);
            self.joined = Some(Joined { topics, data_version, since: Env::system().now() });
        }
        // The new one may have committed before that reading.
        ended | new
    }

    fn data_version(&mut self) -> Option<i64> {
        if self.connection.is_none() {
            self.connection = Handle::open(self.file.path()).ok();
        }
        let connection = self.connection.as_mut()?;
        connection.check_before_reading().ok()?;
        connection.query_row("pragma data_version", [], |row| row.get(0)).ok()
    }
}
