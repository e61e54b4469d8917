//! Creates the engine of a new saga, or restores that of a stored one.

use std::time::Duration;

use chrono::{DateTime, Utc};
use serde_json::Value;

use super::{
    Engine,
    custody::Custody,
    effects::Effects,
    execution::Execution,
    failures::Failures,
    holding::Holding,
    pending::Pending,
    races::Races,
    round::Round,
    step_records::{Sending, StepRecords},
};
use crate::saga::{
    format::{JournalEntry, SagaInfo},
    function::{SagaFunction, StuckReason},
};

/// A restored saga, and the name of a patch if it is stuck because its function does not know that.
pub(crate) type Resumed = (Engine, Option<String>);

impl Engine {
    /// Creates a saga, and runs its first turn. `check` refuses an entry. The error is the reason not to start.
    ///
    /// Returns `None` if that turn must be held, or needs another transport. The saga then starts without it.
    pub(crate) fn start(
        info: SagaInfo,
        function: &SagaFunction,
        input: Value,
        hold_time: Duration,
        now: DateTime<Utc>,
        check: impl Fn(&JournalEntry) -> Result<(), StuckReason>,
    ) -> Result<Option<Self>, String> {
        let execution = Execution::new(function, &info.id, input);
        let mut saga = Self::new(info, None, execution, hold_time);
        match saga.turn(now, check) {
            Err(StuckReason::Held { .. } | StuckReason::MissingCapability { .. }) => {
                return Ok(None);
            }
            turned => turned.map_err(|reason| reason.to_string())?,
        };
        match &saga.info.result {
            Some(Err(error)) if saga.execution.has_invalid_input() => {
                Err(error.message().to_owned())
            }
            _ => Ok(Some(saga)),
        }
    }

    /// Restores a saga from the store. If this is not possible, the saga [needs a reload](Custody::needs_reload).
    pub(crate) fn resume(
        stored: &SagaInfo,
        version: u64,
        function: Option<&SagaFunction>,
        journal: &[JournalEntry],
        hold_time: Duration,
        now: DateTime<Utc>,
    ) -> Resumed {
        let (id, input) = (&stored.id, stored.start_input.clone().filter(|_| journal.is_empty()));
        let (execution, problem) = match (function, input) {
            (None, _) => (Execution::without_function(id, journal), Some(None)),
            (Some(function), Some(input)) => {
                (Execution::of_run(function, id, input, stored.earlier_runs), None)
            }
            (Some(function), None) => match Execution::resume(function, id, journal) {
                Ok(execution) => (execution, None),
                Err(reason) => (Execution::for_undos(function, id, journal), Some(Some(reason))),
            },
        };
        let mut saga =
            Self::new(stored.clone(), Some((stored.clone(), version)), execution, hold_time);
        saga.stored_entries = journal.len() as u64;
        let progress = saga.execution.progress();
        saga.steps.set_loaded(progress, journal.last().map(|entry| entry.at));
        saga.failures = Failures::unread(stored, progress);
        // The cancellation of an unsettled step may have had no effect on a stored saga, so it is sent again.
        let cancelled = progress.recalls().into_iter().filter(|step| !progress.is_unsettled(*step));
        saga.steps.set_stored(cancelled.collect());
        let unsent = stored.holds.steps.iter().filter(|(_, hold)| hold.is_unsent);
        unsent.for_each(|(step, _)| saga.steps.get_mut(*step).sending = Sending::Never);

        for input in saga.info.take_inputs() {
            saga.receive(input, now);
        }
        // A cancelled saga does not need its function.
        let Some(reason) = problem.filter(|_| saga.execution.progress().end.is_none()) else {
            return (saga, None);
        };
        let problem =
            reason.as_ref().map_or_else(|| unknown_function(&stored.name), ToString::to_string);
        saga.discard_changes(problem, now);
        match reason {
            Some(StuckReason::UnknownPatch { name }) => (saga, Some(name)),
            _ => (saga, None),
        }
    }

    fn new(
        info: SagaInfo,
        stored: Option<(SagaInfo, u64)>,
        execution: Execution,
        hold_time: Duration,
    ) -> Self {
        Self {
            info,
            stored,
            execution,
            stored_entries: 0,
            pending: Pending::default(),
            custody: Custody::Owned,
            steps: StepRecords::default(),
            failures: Failures::default(),
            races: Races::default(),
            watched_at: None,
            holding: Holding::new(hold_time),
            round: Round::new(),
            effects: Effects::default(),
        }
    }

    /// Whether the saga was loaded during a step with failed attempts that must be continued or cleared.
    pub(crate) const fn may_have_failures(&self) -> bool {
        self.failures.is_incomplete()
    }
}

fn unknown_function(name: &str) -> String {
    format!(
        "the program that claimed the saga has no saga function '{name}'. Add it with `Sagas::on`, or cancel the saga"
    )
}
