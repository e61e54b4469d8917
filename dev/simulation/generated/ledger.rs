//! The real effects, undos, inputs and races. All times are those of the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use postrider::{
    Store,
    reexports::chrono::{DateTime, Utc},
};
use tokio::time::{Instant, sleep_until};

use super::{
    plan::Plan,
    program::{Channel, Work},
};

pub(super) type Time = DateTime<Utc>;

pub(crate) struct World {
    pub(crate) plan: Plan,
    store: Arc<dyn Store>,
    start: Instant,
    pub(super) started_at: Time,
    ledger: Mutex<Ledger>,
}

/// The key of an effect or a race is its path in the program, after the ID of the first saga.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) effects: BTreeMap<String, Effect>,
    /// Effects before a pivot or the end of a run, which nothing needs to undo.
    pub(super) sealed: BTreeSet<String>,
    /// The effects of each child that has succeeded.
    pub(super) children: BTreeMap<String, Vec<String>>,
    /// When each task or child has ended.
    pub(super) ends: BTreeMap<String, Span>,
    /// The number of an input is its position here.
    pub(super) inputs: Vec<Input>,
    /// The identity of the account that has received each signal.
    pub(super) bookings: BTreeMap<String, String>,
    pub(super) replied: BTreeSet<usize>,
    pub(super) races: BTreeMap<String, Race>,
    /// When an operator has answered a step.
    pub(super) answers: BTreeMap<String, Time>,
    pub(super) repaired: BTreeSet<String>,
    pub(super) is_all_repaired: bool,
    pub(super) are_undos_repaired: bool,
    /// The sagas for which `cancel` has returned `Ok`.
    pub(super) cancelled: BTreeSet<String>,
    /// Promises that were broken along the way, with the reasons.
    pub(super) broken: Vec<(&'static str, String)>,
    /// Promises that were put to the test.
    pub(super) applied: BTreeSet<&'static str>,
}

#[derive(Debug, Default)]
pub(super) struct Effect {
    pub(super) work: Option<Work>,
    pub(super) attempts: Vec<Attempt>,
    /// The first time of each undo, by the key of the step that it belongs to.
    pub(super) undos: BTreeMap<String, Time>,
    /// When a handler of the task has started while another one ran.
    pub(super) overlaps: Vec<Time>,
    /// It is alive while a handler of the task runs.
    handlers: Weak<()>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub(super) start: Time,
    pub(super) done: Option<Time>,
}

/// Something has happened between these times.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) earliest: Time,
    pub(super) latest: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Input {
    pub(super) root: String,
    pub(super) channel: Channel,
    pub(super) sent: Span,
}

#[derive(Debug)]
pub(super) struct Race {
    pub(super) root: String,
    pub(super) runners: Vec<Runner>,
    pub(super) winner: usize,
    pub(super) decided_at: Time,
    /// The inputs that the saga has received, with that of the winner last.
    pub(super) received: Vec<usize>,
}

#[derive(Debug)]
pub(super) enum Runner {
    Deadline(Time),
    Input(Channel),
    /// A task or a child.
    Awaited(String),
    /// It has no single time.
    Other,
}

impl World {
    pub(crate) fn new(plan: Plan, store: &Arc<dyn Store>) -> Arc<Self> {
        let (start, started_at) = (store.env().now(), store.timestamp());
        Arc::new(Self {
            plan,
            store: Arc::clone(store),
            start,
            started_at,
            ledger: Mutex::default(),
        })
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    pub(super) fn now(&self) -> Time {
        self.store.timestamp()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.store.env().now() - self.start
    }

    pub(super) async fn wait_until(&self, time: Duration) {
        sleep_until(self.start + time).await;
    }

    /// Returns the number of an input that is about to be sent.
    pub(super) fn new_input(&self, root: &str, channel: Channel) -> usize {
        let sent = Span { earliest: self.now(), latest: None };
        let inputs = &mut self.ledger().inputs;
        inputs.push(Input { root: root.to_owned(), channel, sent });
        inputs.len() - 1
    }

    /// Notes that a handler of a task runs, until the result is dropped.
    pub(super) fn enter_handler(&self, key: &str) -> Arc<()> {
        let mut ledger = self.ledger();
        let effect = ledger.effect(key);
        if let Some(running) = effect.handlers.upgrade() {
            effect.overlaps.push(self.now());
            return running;
        }
        let running = Arc::new(());
        effect.handlers = Arc::downgrade(&running);
        running
    }

    pub(super) fn report(&self, promise: &'static str, why: String) {
        self.ledger().broken.push((promise, why));
    }

    pub(super) fn note_applied(&self, promise: &'static str) {
        self.ledger().applied.insert(promise);
    }

    /// Returns the promises that the run has put to the test.
    pub(crate) fn applied(&self) -> BTreeSet<&'static str> {
        self.ledger().applied.clone()
    }
}

impl Ledger {
    pub(super) fn effect(&mut self, key: &str) -> &mut Effect {
        self.effects.entry(key.to_owned()).or_default()
    }

    pub(super) fn effects_below<'a>(
        &'a self,
        key: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Effect)> + use<'a> {
        self.effects.range(format!("{key}/")..format!("{key}0"))
    }
}

impl Effect {
    pub(super) fn is_done(&self) -> bool {
        self.attempts.iter().any(|it| it.done.is_some())
    }

    pub(super) fn has_undo(&self) -> bool {
        self.work.is_some_and(|it| it.has_undo)
    }
}
