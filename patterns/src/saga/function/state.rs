use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Waker,
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::sync::lock;
use serde::Serialize;
use serde_json::Value;

use super::{
    definition::{StepClosure, UndoClosure},
    stuck::StuckReason,
    waker::SagaWaker,
};
use crate::{
    saga::format::{
        Action, Cause, Effect, JournalEntry, Outcome, Patches, Route, Shape, StepId, StepRequest,
        whole_millis,
    },
    store::Reach,
};

/// The maximum number of wakers called at once. Each woken step is polled, but only one of them receives its result.
const MAX_WAKES: usize = 32;

/// Shared by an [`Execution`](crate::saga::Execution) and the handles and steps of its function.
pub(crate) struct Shared {
    pub(crate) saga_id: String,
    pub(crate) waker: Arc<SagaWaker>,
    state: Mutex<State>,
    /// The number of steps that were created.
    created: AtomicU64,
}

impl Shared {
    pub(crate) fn new(saga_id: &str) -> Self {
        Self {
            saga_id: saga_id.to_owned(),
            waker: Arc::default(),
            state: Mutex::default(),
            created: AtomicU64::new(0),
        }
    }

    pub(super) fn new_step(&self) -> NewStep {
        NewStep { created: self.created.fetch_add(1, Relaxed), ..NewStep::default() }
    }

    /// Returns the shape of a value with this JSON. Only a replay needs to know its random parts.
    pub(crate) fn shape(&self, value: &impl Serialize, json: &Value) -> Shape {
        let is_replay = self.state().is_replay;
        if is_replay { Shape::with_random(value, json) } else { Shape::of(value) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Wakes steps that can receive a result, unless a step has received one in this turn.
    ///
    /// Combinators such as `FuturesUnordered` poll only futures whose own waker was called.
    pub(crate) fn wake_steps(&self) -> bool {
        let wakers = self.state().take_wakers();
        let is_any = !wakers.is_empty();
        wakers.into_iter().for_each(Waker::wake);
        is_any
    }
}

/// The decisions of the current turn.
#[derive(Default)]
pub(crate) struct Turn {
    /// `None` until the function receives a result. It receives at most one in each turn, so that two branches of a
    /// `select!` are never ready at the same time.
    pub(crate) cause: Option<Cause>,
    pub(crate) dropped: BTreeSet<StepId>,
    pub(crate) patches: BTreeSet<String>,
    pub(crate) pivot: bool,
    pub(crate) stuck: Option<StuckReason>,
    /// The shape of the result, if the function has returned one.
    pub(crate) result: Shape,
    pub(crate) continues_with: Option<Value>,
}

/// The status and the replies of a new turn. They are not part of the journal.
#[derive(Default)]
pub(crate) struct Told {
    pub(crate) status: Option<Value>,
    /// By the step that has received the signal. `None`: the signal was read, and has no reply.
    pub(crate) replies: Vec<(StepId, Option<Outcome>)>,
}

/// What a step has beside its request.
#[derive(Default)]
pub(crate) struct NewStep {
    /// Unlike the order of polling, that of creation does not depend on the random choices of `select!`.
    created: u64,
    /// The shape of its request.
    pub(crate) shape: Shape,
    pub(crate) closure: Option<StepClosure>,
    pub(crate) undo: Option<UndoClosure>,
    /// Set if the closure can [commit](crate::saga::StepCommit) its result.
    pub(super) reach: Option<Reach>,
    pub(super) undo_reach: Option<Reach>,
    /// For a signal to another saga, those that its type declares.
    pub(crate) signals: Option<&'static [&'static str]>,
    /// Set for a typed signal. The step passes over the values that its type cannot decode.
    pub(super) accepts: Option<Accepts>,
    /// Replaces the option of the instance.
    pub(crate) hold_time: Option<Duration>,
    /// Unlike that in the request, it is also known after a replay.
    pub(crate) route: Route,
}

/// Tries to decode a signal.
pub(crate) type Accepts = fn(&Value) -> serde_json::Result<()>;

/// A signal that steps with its name have passed over.
pub(crate) struct Undecodable {
    pub(crate) step: StepId,
    /// Among the signals that no step has received.
    pub(crate) position: usize,
    pub(crate) problem: String,
}

/// Slots count the steps that the function has polled. After a restart, the steps of a turn may have other slots.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) now: DateTime<Utc>,
    /// The time of the first turn.
    pub(crate) began: DateTime<Utc>,
    pub(crate) turn: Turn,
    /// Whether the function never ran, because it cannot decode its input.
    pub(crate) has_invalid_input: bool,
    /// Whether the error of the function is its own decision, and no panic.
    pub(crate) has_returned_error: bool,
    /// The hold time of the step that has caused the current turn, if that step sets one.
    pub(crate) hold_time_of_cause: Option<Duration>,
    pub(super) is_replay: bool,
    pub(crate) earlier_runs: u64,
    pub(crate) told: Told,
    /// The closures that undo steps.
    pub(crate) undos: BTreeMap<StepId, UndoClosure>,
    /// The effects whose closures can commit their results.
    pub(crate) committing: BTreeMap<Effect, Reach>,
    /// What the service gives to local steps.
    pub(super) extension: Option<Arc<dyn Any + Send + Sync>>,
    running: BTreeMap<usize, RunningStep>,
    /// The step of each slot. `None`: it started in the current turn, or was dropped.
    step_of: Vec<Option<StepId>>,
    slot_of: Vec<usize>,
    /// The first slot of the current turn.
    first_new_slot: usize,
    /// Running steps that have a result without a time.
    replied: BTreeSet<usize>,
    /// Running steps that have a result with a time, such as sleeps that have ended.
    elapsed: BTreeSet<(DateTime<Utc>, usize)>,
    /// Sleeps and signals after this time are held back in the current turn. It advances only while the function takes
    /// no earlier one, so that their times decide a race, not the order in which `select!` polls.
    horizon: Option<DateTime<Utc>>,
    /// Running steps that wait for a signal.
    signal_waits: BTreeSet<usize>,
    /// Signals that no step has received, in order.
    signals: Vec<Signal>,
    patches: Patches,
    /// The slots of each [`Attempt`](crate::saga::Attempt).
    attempts: Vec<Vec<usize>>,
}

struct Signal {
    name: String,
    value: Value,
    at: DateTime<Utc>,
}

struct RunningStep {
    /// Taken at the end of the turn in which the step started.
    request: Option<StepRequest>,
    parts: NewStep,
    /// The name, for a signal step.
    signal: Option<String>,
    result: Option<Outcome>,
    /// The deadline of a sleep that has ended, or the time of a result from elsewhere.
    ended_at: Option<DateTime<Utc>>,
    waker: Option<Waker>,
}

impl RunningStep {
    /// Returns `None` unless the step waits for signals with this name.
    fn try_signal(&self, signal: &Signal) -> Option<serde_json::Result<()>> {
        let decode = || self.parts.accepts.map_or(Ok(()), |accepts| accepts(&signal.value));
        (self.signal.as_ref() == Some(&signal.name)).then(decode)
    }
}

impl State {
    pub(crate) fn start_turn(
        &mut self,
        at: DateTime<Utc>,
        cause: Option<Cause>,
        recorded: Option<&JournalEntry>,
    ) {
        self.turn = Turn { cause, ..Turn::default() };
        self.told = Told::default();
        self.is_replay = recorded.is_some();
        // Another instance may have a clock that is behind.
        self.now = recorded.map_or_else(|| self.now.max(whole_millis(at)), |entry| entry.at);
        if matches!(self.turn.cause, Some(Cause::Started(_))) {
            self.began = self.now;
        }
        self.first_new_slot = self.step_of.len();
        self.horizon = None;
        if let Some(entry) = recorded {
            self.patches.add_recorded(&entry.patches);
        }
    }

    /// Stops a new turn whose `value` has infinity or NaN; see `encoded`.
    pub(super) fn refuse_lossy(&mut self, value: String) {
        if !self.is_replay {
            self.turn.stuck.get_or_insert(StuckReason::NotFinite { value });
        }
    }

    /// Returns the slots of the steps that started in this turn, in the order of their creation. A step that was also
    /// dropped in it never existed.
    fn new_slots(&self) -> Vec<usize> {
        let mut slots: Vec<_> =
            self.running.range(self.first_new_slot..).map(|(slot, _)| *slot).collect();
        slots.sort_by_key(|slot| self.running[slot].parts.created);
        slots
    }

    pub(crate) fn take_new_requests(&mut self) -> (Vec<StepRequest>, Vec<Shape>) {
        let slots = self.new_slots().into_iter();
        let take = |slot| {
            let step = self.running.get_mut(&slot)?;
            Some((step.request.take()?, mem::take(&mut step.parts.shape)))
        };
        slots.filter_map(take).unzip()
    }

    /// Numbers the steps that started in this turn, by their positions in the journal entry.
    pub(crate) fn number_steps(&mut self, positions: &[usize]) {
        let first_step = self.slot_of.len();
        self.slot_of.resize(first_step + positions.len(), 0);
        for (slot, position) in self.new_slots().into_iter().zip(positions) {
            let Some(running) = self.running.get_mut(&slot) else { continue };
            let step = first_step + position;
            self.slot_of[step] = slot;
            self.step_of[slot] = Some(step);
            self.undos.extend(running.parts.undo.take().map(|undo| (step, undo)));
            self.committing.extend(running.parts.reach.map(|it| (Effect::Execute(step), it)));
            self.committing.extend(running.parts.undo_reach.map(|it| (Effect::Undo(step), it)));
            if running.signal.is_some() {
                self.signal_waits.insert(slot);
            }
        }
    }

    pub(crate) fn has_running_steps(&self) -> bool {
        !self.running.is_empty()
    }

    /// Whether a step can receive a result now.
    pub(crate) fn has_results(&self) -> bool {
        self.results().next().is_some()
    }

    /// Whether a running step has no result yet.
    pub(crate) fn awaits_results(&self) -> bool {
        self.running.len() > self.results().count()
    }

    /// Returns the steps that can receive a result, with its time.
    fn results(&self) -> impl Iterator<Item = (Option<DateTime<Utc>>, usize)> {
        let replied = self.replied.iter().map(|slot| (None, *slot));
        let elapsed = self.elapsed.iter().map(|(at, slot)| (Some(*at), *slot));
        replied.chain(self.signalled()).chain(elapsed)
    }

    /// Returns the steps that have a signal. Their times follow the order of arrival, whatever the clocks of the senders say.
    fn signalled(&self) -> impl Iterator<Item = (Option<DateTime<Utc>>, usize)> {
        let signalled = |slot: &usize| Some((self.signal_for(*slot)?, *slot));
        let mut steps: Vec<_> = self.signal_waits.iter().filter_map(signalled).collect();
        steps.sort_unstable();
        let mut last: Option<(usize, DateTime<Utc>)> = None;
        steps.into_iter().map(move |(position, slot)| {
            let earliest = last.and_then(|(earlier, at)| {
                at.checked_add_signed(TimeDelta::nanoseconds((earlier < position).into()))
            });
            let at = earliest.max(Some(self.signals[position].at));
            last = at.map(|at| (position, at));
            (at, slot)
        })
    }

    /// Returns the position of the oldest signal for a step.
    fn signal_for(&self, slot: usize) -> Option<usize> {
        let step = self.running.get(&slot)?;
        self.signals.iter().position(|it| matches!(step.try_signal(it), Some(Ok(()))))
    }

    pub(crate) fn waits_for_signal(&self) -> bool {
        !self.signal_waits.is_empty()
    }

    /// Returns the signals that steps wait for by name, although none of these can decode them.
    pub(crate) fn undecodable_signals(&self) -> Vec<Undecodable> {
        let describe = |(position, signal): (usize, &Signal)| {
            let mut found = None;
            for slot in &self.signal_waits {
                if let Some(tried) = self.running.get(slot)?.try_signal(signal) {
                    found = Some((self.step_of[*slot]?, tried.err()?));
                }
            }
            let (step, error) = found?;
            let problem = format!(
                "the function cannot decode the signal '{}': {error}. The saga keeps the signal. Deploy a function that \
                 accepts it, or cancel the saga",
                signal.name
            );
            Some(Undecodable { step, position, problem })
        };
        self.signals.iter().enumerate().filter_map(describe).collect()
    }

    /// Returns the earliest time of a result that a step can receive.
    pub(crate) fn first_result_at(&self) -> Option<DateTime<Utc>> {
        let elapsed = self.elapsed.first().map(|(at, _)| *at);
        self.signalled().find_map(|(at, _)| at).into_iter().chain(elapsed).min()
    }

    fn take_wakers(&mut self) -> Vec<Waker> {
        if self.turn.cause.is_some() {
            return Vec::new();
        }
        // A step without a waker was woken before, and the function does not poll it.
        let is_polled = |(_, slot): &(_, usize)| self.running[slot].waker.is_some();
        let elapsed = || self.elapsed.iter().map(|(at, slot)| (Some(*at), *slot)).filter(is_polled);
        let signalled = || self.signalled().filter(is_polled);
        let times = signalled().chain(elapsed().next()).filter_map(|(at, _)| at);
        let horizon = self.horizon.max(times.min());
        let replied = self.replied.iter().map(|slot| (None, *slot)).filter(is_polled);
        let due = replied
            .chain(signalled().filter(|(at, _)| *at <= horizon))
            .chain(elapsed().take_while(|(at, _)| *at <= horizon));
        let slots: Vec<_> = due.take(MAX_WAKES).map(|(_, slot)| slot).collect();
        self.horizon = horizon;
        let waker = |slot| self.running.get_mut(slot)?.waker.take();
        slots.iter().filter_map(waker).collect()
    }

    /// The next poll of the function registers them again.
    pub(crate) fn take_all_wakers(&mut self) -> Vec<Waker> {
        self.running.values_mut().filter_map(|step| step.waker.take()).collect()
    }

    /// Stores the result of a step until the function polls it. Repeated results and those of dropped steps are ignored.
    ///
    /// `ended_at` decides races with sleeps and signals.
    pub(crate) fn reply(
        &mut self,
        step: StepId,
        outcome: Outcome,
        ended_at: Option<DateTime<Utc>>,
    ) {
        if let Some(slot) = self.slot_of.get(step)
            && let Some(running) = self.running.get_mut(slot)
            && running.result.is_none()
        {
            (running.result, running.ended_at) = (Some(outcome), ended_at);
            match ended_at {
                Some(at) => self.elapsed.insert((at, *slot)),
                None => self.replied.insert(*slot),
            };
        }
    }

    /// Takes back an event that the function has not received.
    pub(crate) fn forget_reply(&mut self, step: StepId) {
        if let Some(slot) = self.slot_of.get(step)
            && let Some(running) = self.running.get_mut(slot)
            && let Some(at) = running.ended_at.take()
        {
            running.result = None;
            self.elapsed.remove(&(at, *slot));
        }
    }

    pub(crate) fn signal(&mut self, name: &str, value: Value, at: Option<DateTime<Utc>>) {
        let at = at.unwrap_or(DateTime::<Utc>::MIN_UTC);
        self.signals.push(Signal { name: name.to_owned(), value, at });
    }

    pub(crate) fn is_signal(&self, step: StepId) -> bool {
        self.slot_of.get(step).is_some_and(|slot| self.signal_waits.contains(slot))
    }

    pub(crate) fn take_closure(&mut self, step: StepId) -> Option<StepClosure> {
        self.running.get_mut(self.slot_of.get(step)?)?.parts.closure.take()
    }

    pub(crate) fn return_closure(&mut self, step: StepId, closure: Option<StepClosure>) {
        if let Some(running) = self.slot_of.get(step).and_then(|slot| self.running.get_mut(slot)) {
            running.parts.closure = closure;
        }
    }

    pub(crate) fn hold_time(&self, step: StepId) -> Option<Duration> {
        self.running.get(self.slot_of.get(step)?)?.parts.hold_time
    }

    pub(crate) fn route(&self, step: StepId) -> Option<Route> {
        Some(self.running.get(self.slot_of.get(step)?)?.parts.route.clone())
    }

    /// Adds a step, and returns its slot.
    pub(crate) fn start_step(
        &mut self,
        request: StepRequest,
        parts: NewStep,
        attempt: Option<usize>,
        waker: &Waker,
    ) -> usize {
        let signal = match &request.action {
            Action::Signal(name) => Some(name.clone()),
            _ => None,
        };
        let (request, waker) = (Some(request), Some(waker.clone()));
        let slot = self.step_of.len();
        let step = RunningStep { request, parts, signal, result: None, ended_at: None, waker };
        self.running.insert(slot, step);
        self.step_of.push(None);
        if let Some(attempt) = attempt {
            self.attempts[attempt].push(slot);
        }
        slot
    }

    /// Returns the result of a running step, if it has one and no other step has received one in this turn.
    pub(super) fn take_result(&mut self, slot: usize, waker: &Waker) -> Option<(StepId, Outcome)> {
        if self.turn.cause.is_none()
            && let Some(step) = self.step_of[slot]
            && let Some(outcome) = self.find_result(slot)
        {
            let has_no_reply = self
                .running
                .get(&slot)
                .is_some_and(|it| it.signal.is_some() && it.parts.accepts.is_none());
            self.told.replies.extend(has_no_reply.then_some((step, None)));
            self.hold_time_of_cause = self.hold_time(step);
            self.stop_step(slot);
            return Some((step, outcome));
        }
        self.running.get_mut(&slot)?.waker = Some(waker.clone());
        None
    }

    fn find_result(&mut self, slot: usize) -> Option<Outcome> {
        let step = self.running.get_mut(&slot)?;
        if let Some(result) = step.result.take_if(|_| step.ended_at <= self.horizon) {
            return Some(result);
        }
        let oldest = self.signal_for(slot)?;
        let is_due = self.signalled().any(|(at, other)| other == slot && at <= self.horizon);
        is_due.then(|| Ok(self.signals.remove(oldest).value))
    }

    /// Drops a running or finished step. If it started in an earlier turn, it is undone.
    pub(super) fn drop_step(&mut self, slot: usize) {
        self.stop_step(slot);
        self.turn.dropped.extend(self.step_of[slot].take());
    }

    fn stop_step(&mut self, slot: usize) {
        if let Some(at) = self.running.remove(&slot).and_then(|step| step.ended_at) {
            self.elapsed.remove(&(at, slot));
        }
        self.replied.remove(&slot);
        self.signal_waits.remove(&slot);
    }

    pub(super) fn is_patched(&mut self, name: &str) -> bool {
        self.patches.ask(name, (!self.is_replay).then_some(&mut self.turn.patches))
    }

    pub(super) fn retire_patch(&mut self, name: &str) {
        self.patches.retire(name, (!self.is_replay).then_some(&mut self.turn.patches));
    }

    pub(crate) fn unknown_patch(&self) -> Option<StuckReason> {
        Some(StuckReason::UnknownPatch { name: self.patches.unknown()?.to_owned() })
    }

    pub(super) fn start_attempt(&mut self) -> usize {
        self.attempts.push(Vec::new());
        self.attempts.len() - 1
    }

    /// Moves the steps of an attempt to the surrounding one.
    pub(super) fn keep_attempt(&mut self, attempt: usize, outer: Option<usize>) {
        let slots = mem::take(&mut self.attempts[attempt]);
        if let Some(outer) = outer {
            self.attempts[outer].extend(slots);
        }
    }

    pub(super) fn drop_attempt(&mut self, attempt: usize) {
        for slot in mem::take(&mut self.attempts[attempt]) {
            self.drop_step(slot);
        }
    }
}
