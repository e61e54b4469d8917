use std::{
    fmt, mem,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use serde_json::Value;

use super::{
    judge::{Command, Ruling, judge},
    other_waits::OtherWait,
};
use crate::{
    background::turn::without_effects,
    error::{ErrorClass, HandlerError},
    saga::{
        format::{
            Action, Cause, JournalEntry, Outcome, Progress, StepId, StepProgress, StepRequest,
            StepStatus,
        },
        function::{
            LocalInputs, Relay, Saga, SagaFunction, Shapes, Shared, State, StepClosure,
            StuckReason, Told, Turn, UndoClosure, match_turns, number_equal_steps,
        },
    },
};

/// The maximum number of polls in one turn.
const MAX_POLLS: usize = 100_000;

/// Runs a saga function turn by turn, without I/O.
///
/// Repeat these steps until the saga [is finished](Progress::is_finished):
///
/// 1. Call [`turn`](Self::turn) until it returns `None`, and store the entries.
/// 2. Start the [effects](Progress::effects) that are not yet in progress.
/// 3. When one ends, call [`reply`](Self::reply) or [`undone`](Self::undone), and store the entry of the latter.
///
/// After an error, the execution cannot be used any more. The journal is still valid: [resume](Self::resume) it to try
/// again, or [cancel](Self::cancel) the saga.
///
/// # Example
///
/// ```
/// use postrider::{HandlerError, saga::{Effect, Execution, Saga, SagaFunction}};
/// use serde_json::json;
///
/// async fn order(saga: Saga, order: u64) -> Result<((), ()), HandlerError> {
///     tokio::try_join!(
///         saga.call_named("inventory", "reserve", &order).undo_named("release", &order),
///         saga.call_named("payments", "charge", &order).undo_named("refund", &order),
///     )
/// }
///
/// let now = chrono::DateTime::UNIX_EPOCH;
/// let mut saga = Execution::new(&SagaFunction::new(order), "order-7", json!(7));
/// saga.turn(now)?;
/// assert_eq!(saga.progress().effects(), [Effect::Execute(0), Effect::Execute(1)]);
///
/// saga.reply(0, Err(HandlerError::rejected("OUT_OF_STOCK", "none left")));
/// saga.turn(now)?;
/// // The payment may have been charged, so it is undone too. The rejected reservation is not.
/// assert_eq!(saga.progress().effects(), [Effect::Undo(1)]);
/// # Ok::<(), postrider_patterns::saga::StuckReason>(())
/// ```
pub struct Execution {
    shared: Arc<Shared>,
    /// `None` if only undos remain.
    function: Option<BoxFuture<'static, Outcome>>,
    /// `Some` before the first turn.
    input: Option<Value>,
    progress: Progress,
    local_inputs: LocalInputs,
}

impl Execution {
    /// Creates a saga that has no journal yet.
    #[must_use]
    pub fn new(function: &SagaFunction, saga_id: &str, input: Value) -> Self {
        Self::of_run(function, saga_id, input, 0)
    }

    pub(crate) fn of_run(
        function: &SagaFunction,
        saga_id: &str,
        input: Value,
        earlier_runs: u64,
    ) -> Self {
        let mut execution = Self::without_function(saga_id, &[]);
        execution.shared.state().earlier_runs = earlier_runs;
        let saga = Saga::new(Arc::clone(&execution.shared), None);
        execution.function = Some(function.start(saga, input.clone()));
        execution.input = Some(input);
        execution
    }

    /// Restores a saga that will only be cancelled or undone. This works also if its function was changed or removed.
    #[must_use]
    pub fn without_function(saga_id: &str, journal: &[JournalEntry]) -> Self {
        let (shared, progress) = (Arc::new(Shared::new(saga_id)), journal.iter().collect());
        Self { shared, function: None, input: None, progress, local_inputs: LocalInputs::default() }
    }

    /// Restores a saga from its journal. The function runs only if it has not returned yet, or has closures that undo steps.
    ///
    /// # Errors
    ///
    /// As [`replay`](Self::replay).
    pub fn resume(
        function: &SagaFunction,
        saga_id: &str,
        journal: &[JournalEntry],
    ) -> Result<Self, StuckReason> {
        if journal.iter().any(|entry| entry.end.is_some()) {
            return Ok(Self::for_undos(function, saga_id, journal));
        }
        Self::replay(function, saga_id, journal)
    }

    /// As [`without_function`](Self::without_function), with the undos of the turns that the function still repeats.
    pub(crate) fn for_undos(
        function: &SagaFunction,
        saga_id: &str,
        journal: &[JournalEntry],
    ) -> Self {
        let execution = Self::without_function(saga_id, journal);
        // A local step without a result may still commit, whatever undoes it.
        let is_local = |step: &StepProgress| {
            let StepRequest { has_local_undo, undo, action, .. } = &step.request;
            *has_local_undo
                || (undo.is_some() && !step.has_succeeded && matches!(action, Action::Run(_)))
        };
        if execution.progress.steps.iter().any(is_local)
            && let Ok(mut replayed) = Self::at_start(function, saga_id, journal)
        {
            let _changed = replayed.repeat(journal);
            let (mut own, mut replayed) = (execution.shared.state(), replayed.shared.state());
            own.undos = mem::take(&mut replayed.undos);
            own.committing = mem::take(&mut replayed.committing);
        }
        execution
    }

    /// Runs the function again with the results from the journal, and compares its decisions.
    ///
    /// # Errors
    ///
    /// The errors of [`turn`](Self::turn), [`StuckReason::ChangedCode`] if the function decides differently,
    /// [`StuckReason::UnknownPatch`] and [`StuckReason::InvalidJournal`].
    pub fn replay(
        function: &SagaFunction,
        saga_id: &str,
        journal: &[JournalEntry],
    ) -> Result<Self, StuckReason> {
        if let [JournalEntry { end: Some(Err(error)), .. }] = journal
            && error.class() == ErrorClass::Cancelled
        {
            // It was cancelled before its first turn.
            return Ok(Self::without_function(saga_id, journal));
        }
        let mut execution = Self::at_start(function, saga_id, journal)?;
        execution.repeat(journal)?;
        execution.local_inputs.check_running(&execution.progress)?;
        // The decisions have matched so far, but the next ones may depend on the patch.
        let unknown = execution.shared.state().unknown_patch();
        unknown.filter(|_| execution.progress.end.is_none()).map_or(Ok(execution), Err)
    }

    fn at_start(
        function: &SagaFunction,
        saga_id: &str,
        journal: &[JournalEntry],
    ) -> Result<Self, StuckReason> {
        let Some(JournalEntry { cause: Cause::Started(input), earlier_runs, .. }) = journal.first()
        else {
            return Err(StuckReason::InvalidJournal);
        };
        Ok(Self::of_run(function, saga_id, input.clone(), *earlier_runs))
    }

    fn repeat(&mut self, journal: &[JournalEntry]) -> Result<(), StuckReason> {
        for entry in journal {
            if let Cause::Replied(step, outcome) = &entry.cause {
                self.shared.state().reply(*step, outcome.clone(), None);
            }
            if matches!(entry.cause, Cause::Started(_) | Cause::Replied(..))
                && let Err(reason) = self.run(entry.at, Some(entry))
            {
                return Err(self.shared.state().unknown_patch().unwrap_or(reason));
            }
            self.apply(entry);
        }
        self.shared.state().told = Told::default();
        Ok(())
    }

    /// Takes the replies and the status of the last turn.
    pub(super) fn take_told(&self) -> Told {
        mem::take(&mut self.shared.state().told)
    }

    /// Returns the results and signals that the function has not received.
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state()
    }

    /// Whether the saga has ended because the function cannot decode its input.
    pub(crate) fn has_invalid_input(&self) -> bool {
        self.shared.state().has_invalid_input
    }

    /// The state that follows from the journal, including the entries that this execution returned.
    #[must_use]
    pub const fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns an idempotency key for a step and its undo, which stays the same across retries and restarts. It serves a runner of
    /// your own. [`Sagas`](crate::saga::Sagas) sends other keys, which also differ for each run.
    #[must_use]
    pub fn idempotency_key(&self, step: StepId) -> String {
        format!("{}/{step}", self.shared.saga_id)
    }

    /// Returns the closure of a [`Saga::run`] step, once.
    pub fn take_closure(&mut self, step: StepId) -> Option<StepClosure> {
        self.shared.state().take_closure(step)
    }

    /// Returns the closure that [undoes](crate::saga::Step::undo_run) a step. `None` if the function has not created it.
    #[must_use]
    pub fn undo_closure(&self, step: StepId) -> Option<StepClosure> {
        self.shared.state().undos.get(&step).cloned().map(UndoClosure::into_closure)
    }

    /// Waits until something other than a step wakes the function. The next [turn](Self::turn) then returns
    /// [`StuckReason::ForeignWait`]. Cancellation safe.
    pub fn woken(&self) -> impl Future<Output = ()> + Send + use<> {
        let waker = Arc::clone(&self.shared.waker);
        async move { waker.foreign_wait().await }
    }

    /// Whether [`woken`](Self::woken) would return at once.
    pub(crate) fn is_woken(&self) -> bool {
        self.shared.waker.has_foreign_wait()
    }

    /// Returns whether the function also waits for something other than its steps.
    pub(super) fn other_wait(&mut self, at: DateTime<Utc>) -> Result<OtherWait, StuckReason> {
        if self.function.is_none() || self.shared.state().has_results() {
            return Ok(OtherWait::Absent);
        }
        // An earlier waker may remain in a future that the function no longer polls.
        let relay = Arc::new(Relay(Arc::clone(&self.shared.waker)));
        self.run_with(&Waker::from(Arc::clone(&relay)), at, None)?;
        // Combinators such as `FuturesUnordered` hold the waker until one of their steps is woken.
        let _turn = self.shared.waker.start_turn();
        let steps = self.shared.state().take_all_wakers();
        let has_combinator = steps.iter().any(|it| it.data() != Arc::as_ptr(&relay).cast());
        steps.into_iter().for_each(Waker::wake);
        Ok(match Arc::strong_count(&relay) {
            1 if has_combinator => OtherWait::Hidden,
            1 => OtherWait::Absent,
            _ => OtherWait::Present,
        })
    }

    /// Adds the result of a step for the next turn. Repeated results and those of dropped steps are ignored.
    ///
    /// Steps that wait for a signal ignore it. Use [`signal`](Self::signal) for them. Of several sleeps that have ended,
    /// the function receives the earliest first.
    pub fn reply(&mut self, step: StepId, outcome: Outcome) {
        let deadline = match self.progress.steps.get(step).map(|step| &step.request.action) {
            Some(Action::Sleep(until)) => Some(*until),
            _ => None,
        };
        let mut state = self.shared.state();
        if !state.is_signal(step) {
            state.reply(step, outcome.map_err(HandlerError::within_limit), deadline);
        }
    }

    /// As [`reply`](Self::reply), but sleeps that have ended until `at` come first, and later ones after it.
    pub(super) fn reply_at(&self, step: StepId, outcome: Outcome, at: DateTime<Utc>) {
        let outcome = outcome.map_err(HandlerError::within_limit);
        self.shared.state().reply(step, outcome, at.checked_add_signed(TimeDelta::nanoseconds(1)));
    }

    /// Adds a signal. It waits until a step receives it.
    ///
    /// The signal is consumed when the entry with the result of that step is stored. Until then, it must be added again
    /// after a restart.
    pub fn signal(&mut self, name: &str, value: Value) {
        self.shared.state().signal(name, value, None);
    }

    /// As [`signal`](Self::signal), but sleeps that have ended until `sent_at` come first, and later ones after it.
    pub(super) fn signal_at(&self, name: &str, value: Value, sent_at: DateTime<Utc>) {
        // Times are cut to milliseconds, so a signal with the time of a deadline came after it.
        let at = sent_at.checked_add_signed(TimeDelta::nanoseconds(1));
        self.shared.state().signal(name, value, at);
    }

    /// Passes one result to the function, and runs it until it waits again. Returns the entry to append to the journal,
    /// or `None` if the function waits for other results.
    ///
    /// # Errors
    ///
    /// - [`StuckReason::ForeignWait`], [`StuckReason::EffectOutsideStep`] and [`StuckReason::NeverWaits`] if the function
    ///   breaks a rule
    /// - [`StuckReason::FailedAfterPivot`] and [`StuckReason::NotFinite`]
    pub fn turn(&mut self, at: DateTime<Utc>) -> Result<Option<JournalEntry>, StuckReason> {
        self.checked_turn(at, |_, _, _| Ok(()))
    }

    /// As [`turn`](Self::turn). `check` can mark the entry. One that it refuses does not change the progress.
    pub(super) fn checked_turn(
        &mut self,
        at: DateTime<Utc>,
        check: impl Fn(&mut JournalEntry, &Progress, &State) -> Result<(), StuckReason>,
    ) -> Result<Option<JournalEntry>, StuckReason> {
        let is_ready = self.input.is_some()
            || self.shared.waker.has_foreign_wait()
            || self.shared.state().has_results();
        if self.function.is_none() || !is_ready {
            return Ok(None);
        }
        let mut entry = self.run(at, None)?;
        entry
            .iter_mut()
            .try_for_each(|entry| check(entry, &self.progress, &self.shared.state()))?;
        Ok(entry.inspect(|entry| self.apply(entry)))
    }

    /// Records that a step was undone. Returns the entry to append to the journal, or `None` if the step does not have
    /// to be undone.
    pub fn undone(&mut self, step: StepId, at: DateTime<Utc>) -> Option<JournalEntry> {
        let entry = JournalEntry::new(at, Cause::Undone(step));
        let status = self.progress.steps.get(step).map(|step| step.status);
        let is_due = status == Some(StepStatus::Compensating);
        is_due.then_some(entry).inspect(|entry| self.apply(entry))
    }

    /// Records the end of a child or task that the saga has [recalled](Progress::recalls). Returns the entry to append to the
    /// journal, or `None` for any other step.
    pub fn stopped(
        &mut self,
        step: StepId,
        is_undone: bool,
        at: DateTime<Utc>,
    ) -> Option<JournalEntry> {
        let entry = JournalEntry::new(at, Cause::Stopped(step, is_undone));
        self.progress.awaits_cancellation(step).then_some(entry).inspect(|entry| self.apply(entry))
    }

    /// Ends the saga with an error, so that its steps are undone. Returns the entry to append to the journal, or `None`
    /// if the saga has not started, has ended, or has passed its pivot.
    pub fn cancel(&mut self, reason: HandlerError, at: DateTime<Utc>) -> Option<JournalEntry> {
        let is_accepted = judge(Command::Cancel, None, &self.progress) == Ruling::Accepted;
        let entry = JournalEntry::new(at, Cause::Cancelled);
        (is_accepted && self.progress.entries > 0).then(|| self.end_with(entry, reason))
    }

    /// Adds an entry that ends the saga with an error.
    pub(super) fn end_with(
        &mut self,
        mut entry: JournalEntry,
        reason: HandlerError,
    ) -> JournalEntry {
        entry.end = Some(Err(reason));
        self.apply(&entry);
        entry
    }

    fn apply(&mut self, entry: &JournalEntry) {
        self.progress.apply(entry);
        if entry.end.is_some() {
            self.function = None;
        }
    }

    /// Runs one turn. During a replay, its decisions must match the recorded entry.
    fn run(
        &mut self,
        at: DateTime<Utc>,
        recorded: Option<&JournalEntry>,
    ) -> Result<Option<JournalEntry>, StuckReason> {
        self.run_with(&Waker::from(Arc::clone(&self.shared.waker)), at, recorded)
    }

    fn run_with(
        &mut self,
        waker: &Waker,
        at: DateTime<Utc>,
        recorded: Option<&JournalEntry>,
    ) -> Result<Option<JournalEntry>, StuckReason> {
        let started = self.input.take().map(Cause::Started);
        let is_first = started.is_some();
        self.shared.state().start_turn(at, started, recorded);
        let end = self.poll(waker)?;
        let has_foreign_wait = self.shared.waker.has_foreign_wait();
        let mut state = self.shared.state();
        let Turn { cause, dropped, patches, pivot, result, continues_with, .. } =
            mem::take(&mut state.turn);
        let end = end.or_else(|| continues_with.is_some().then_some(Ok(Value::Null)));
        let (mut steps, shapes) = state.take_new_requests();
        if recorded.is_some_and(|entry| entry.steps.iter().all(|step| step.input.is_none())) {
            steps.iter_mut().for_each(|step| step.input = None);
        }
        number_equal_steps(&mut steps, &shapes);
        let shapes = Shapes { steps: shapes, result };
        let Some(cause) = cause else {
            let is_idle = steps.is_empty() && dropped.is_empty() && !pivot && end.is_none();
            return match recorded {
                Some(recorded) => Err(StuckReason::changed(recorded, None)),
                None if is_idle && state.awaits_results() && !has_foreign_wait => Ok(None),
                None => Err(StuckReason::ForeignWait),
            };
        };
        let (at, earlier_runs) = (state.now, if is_first { state.earlier_runs } else { 0 });
        let entry = JournalEntry {
            at,
            cause,
            steps,
            dropped,
            patches,
            pivot,
            end,
            continues_with,
            earlier_runs,
        };
        let positions = match recorded {
            Some(recorded) => match_turns(&entry, &shapes, recorded)
                .ok_or_else(|| StuckReason::changed(recorded, Some((&entry, &shapes))))?,
            None => (0..entry.steps.len()).collect(),
        };
        let mut changed = Vec::new();
        for (request, position) in entry.steps.iter().zip(&positions) {
            let step = self.progress.steps.len() + position;
            if self.local_inputs.add(step, request, recorded.map(|it| &it.steps[*position]))? {
                changed.push(step);
            }
        }
        state.number_steps(&positions);
        // Its undo would take back the new input.
        for step in changed {
            state.undos.remove(&step);
        }
        if has_foreign_wait || entry.end.is_none() && !state.has_running_steps() {
            return Err(StuckReason::ForeignWait);
        }
        match &entry.end {
            Some(Err(error)) if pivot || self.progress.pivot.is_some() => {
                Err(StuckReason::FailedAfterPivot { step: None, error: error.clone() })
            }
            _ => Ok(Some(entry)),
        }
    }

    /// Polls the function until it can only continue with another result.
    fn poll(&mut self, waker: &Waker) -> Result<Option<Outcome>, StuckReason> {
        let Some(function) = &mut self.function else { return Ok(None) };
        let saga_waker = &self.shared.waker;
        let mut context = Context::from_waker(waker);
        let _turn = saga_waker.start_turn();
        self.shared.wake_steps();
        for _ in 0..MAX_POLLS {
            // This poll covers all earlier wake-ups.
            saga_waker.take_woken();
            let (poll, refused) = without_effects(|| function.as_mut().poll(&mut context));
            if let Some(operation) = refused {
                return Err(StuckReason::EffectOutsideStep { operation });
            }
            if let Some(reason) = self.shared.state().turn.stuck.take() {
                return Err(reason);
            }
            if let Poll::Ready(end) = poll {
                return Ok(Some(end.map_err(HandlerError::within_limit)));
            }
            if !saga_waker.take_woken() && !self.shared.wake_steps() {
                return Ok(None);
            }
        }
        Err(StuckReason::NeverWaits)
    }
}

impl fmt::Debug for Execution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let saga = &self.shared.saga_id;
        f.debug_struct("Execution").field("saga", saga).field("progress", &self.progress).finish()
    }
}
