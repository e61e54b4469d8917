//! Records the times in which the writer cannot commit, so that no process ends a lease in them.
//!
//! It needs a thread of its own, because the writer may be running the long transaction itself.

use std::{
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Env, Result};
use postrider_sqlite::{OpenFile, Thread};

const INTERVAL: Duration = Duration::from_millis(250);

/// A wait of this length is recorded.
const STALL: TimeDelta = TimeDelta::milliseconds(500);

/// A wait of this length shows in the health.
const LONG_STALL: TimeDelta = TimeDelta::seconds(2);

/// A stall goes on if the next attempt follows a failed one within this time.
const MAX_RETRY_PAUSE: TimeDelta = TimeDelta::seconds(3);

#[derive(Debug)]
pub(crate) struct Watchdog {
    attempts: Arc<Attempts>,
    _thread: Thread,
}

/// The writer's attempts to commit.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Set during an attempt: its start, or that of the first one before it that did not get the lock.
    waiting_since: Option<DateTime<Utc>>,
    /// `waiting_since` and the end of the last attempt, if it did not get the lock.
    locked_out: Option<(DateTime<Utc>, DateTime<Utc>)>,
    /// Whether an attempt has begun since the last look. A busy writer thus need not wake the thread.
    is_active: bool,
    is_asleep: bool,
    must_stop: bool,
}

impl Watchdog {
    pub(crate) fn start(file: Arc<OpenFile>) -> Result<Self> {
        let attempts = Arc::<Attempts>::default();
        let watched = Arc::clone(&attempts);
        let thread = Thread::spawn("postrider-stalls", move || watched.watch(&file))?;
        Ok(Self { attempts, _thread: thread })
    }

    pub(crate) fn attempts(&self) -> Arc<Attempts> {
        Arc::clone(&self.attempts)
    }

    pub(crate) fn is_long_stall(&self) -> bool {
        self.attempts.state().waiting_since.is_some_and(|since| now() - since >= LONG_STALL)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.attempts.state().must_stop = true;
        self.attempts.changed.notify_one();
    }
}

impl Attempts {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self) {
        let now = now();
        let mut state = self.state();
        let earlier = state.locked_out.filter(|(_, end)| now - *end < MAX_RETRY_PAUSE);
        state.waiting_since = Some(earlier.map_or(now, |(since, _)| since));
        state.is_active = true;
        if state.is_asleep {
            self.changed.notify_one();
        }
    }

    pub(crate) fn end(&self, is_locked_out: bool) {
        let mut state = self.state();
        let since = state.waiting_since.take();
        state.locked_out = since.filter(|_| is_locked_out).map(|since| (since, now()));
    }

    fn watch(&self, file: &OpenFile) {
        while let Some(state) = self.next_look() {
            let stall = state.waiting_since.filter(|since| now() - *since >= STALL);
            drop(state);
            if let Some(since) = stall {
                file.record_stall(since);
            }
        }
    }

    /// Waits for an attempt, and then for the interval. Returns `None` if the thread must stop.
    fn next_look(&self) -> Option<MutexGuard<'_, State>> {
        let is_idle = |state: &mut State| {
            state.is_asleep = !state.is_active && state.waiting_since.is_none();
            state.is_asleep && !state.must_stop
        };
        let woken = self.changed.wait_while(self.state(), is_idle);
        let mut state = woken.unwrap_or_else(PoisonError::into_inner);
        state.is_active = false;
        let waited = self.changed.wait_timeout_while(state, INTERVAL, |it| !it.must_stop);
        Some(waited.unwrap_or_else(PoisonError::into_inner).0).filter(|it| !it.must_stop)
    }
}

fn now() -> DateTime<Utc> {
    Env::system().timestamp()
}
