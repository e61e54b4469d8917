use std::fmt::Debug;

use chrono::{DateTime, Utc};
use futures_util::FutureExt;
use postrider_core::Env;
use postrider_patterns::{
    ErrorClass, HandlerError,
    saga::{
        Action, Call, Effect, Execution, JournalEntry, Outcome, Progress, StepId, StepProgress,
        StepStatus,
    },
};
use serde_json::Value;
use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};

use super::{
    Explore,
    fault::{Event, Fault},
    services::{Handler, Services, is_retryable},
};

const SAGA_ID: &str = "explored";
const MAX_EVENTS: usize = 1_000;
/// The order of a `HashMap` can match the journal by chance.
const REPLAYS: usize = 20;

/// One run of a saga, with some faults.
pub(super) struct Run<'a, S> {
    explore: &'a Explore<S>,
    schedule: &'a [(usize, Fault)],
    saga: Execution,
    journal: Vec<JournalEntry>,
    services: Services<S>,
    /// Calls that arrive after the end.
    late: Vec<StepId>,
    /// The number of signals that were sent from the inbox.
    sent: usize,
    now: DateTime<Utc>,
    /// The faults that each event could have.
    events: Vec<Vec<Fault>>,
    log: Vec<String>,
}

impl<'a, S: Clone + PartialEq + Debug> Run<'a, S> {
    pub(super) fn new(explore: &'a Explore<S>, schedule: &'a [(usize, Fault)]) -> Self {
        Self {
            explore,
            schedule,
            saga: Execution::new(&explore.function, SAGA_ID, explore.input.clone()),
            journal: Vec::new(),
            services: Services::new(explore.state.clone()),
            late: Vec::new(),
            sent: 0,
            now: Env::simulated(0).timestamp(),
            events: Vec::new(),
            log: Vec::new(),
        }
    }

    /// Returns the possible faults of each event, or a description of the failure.
    pub(super) fn finish(mut self) -> Result<Vec<Vec<Fault>>, String> {
        match self.try_finish() {
            Ok(()) => Ok(self.events),
            Err(problem) => {
                let lines = self.log.iter().zip(1..).map(|(line, n)| format!("  {n}. {line}\n"));
                Err(lines.collect::<String>() + &problem)
            }
        }
    }

    fn try_finish(&mut self) -> Result<(), String> {
        let timers = Timers::new();
        let _context = timers.enter();
        loop {
            self.run_turns()?;
            // Finds timers of tokio in the saga function, which would fire later.
            if self.schedule.is_empty() {
                timers.fire();
                self.run_turns()?;
            }
            if self.saga.progress().is_finished() {
                break;
            }
            self.cause_event()?;
        }
        for step in std::mem::take(&mut self.late) {
            self.log.push(format!("{} arrives late", self.action(step)));
            let _ = self.execute(step);
        }
        self.check()
    }

    fn run_turns(&mut self) -> Result<(), String> {
        while let Some(entry) = self.saga.turn(self.now).map_err(|reason| reason.to_string())? {
            match &entry.end {
                Some(Ok(value)) => self.log.push(format!("the saga returns {value}")),
                Some(Err(error)) => self.log.push(format!("the saga fails with {error}")),
                None => {}
            }
            self.journal.push(entry);
        }
        if let Some(Err(error)) = &self.saga.progress().end
            && self.schedule.is_empty()
            && error.class() != ErrorClass::Rejected
            && !self.services.has_failed
        {
            return Err(format!("the saga fails although there was no fault: {error}"));
        }
        Ok(())
    }

    fn cause_event(&mut self) -> Result<(), String> {
        let events = self.possible_events();
        let Some(first) = events.first() else {
            return Err("the saga waits forever for a signal or an event; add it with `send`, `signal` or `event`".to_owned());
        };
        let number = self.events.len();
        if number == MAX_EVENTS {
            return Err(format!("the saga does not end within {MAX_EVENTS} events"));
        }
        let faults = Fault::possible(self.saga.progress(), *first, events.len());
        self.events.push(faults);
        let fault =
            self.schedule.iter().find(|(event, _)| *event == number).map(|(_, fault)| *fault);
        // The function may start fewer steps than in the run that found this fault, for example in a `select!`.
        let event = match fault {
            Some(Fault::Overtaken(position)) => *events.get(position).unwrap_or(first),
            _ => *first,
        };
        let line = match event {
            Event::Effect(Effect::Undo(step)) => format!("undo of {}", self.action(step)),
            Event::Recall(step) => format!("cancellation of {}", self.action(step)),
            Event::Effect(Effect::Execute(step)) | Event::Signal(step) => self.action(step),
        };
        self.log.push(fault.map_or(line.clone(), |fault| format!("{line}   <- {fault}")));
        match event {
            _ if fault == Some(Fault::Cancelled) => {
                let reason = HandlerError::new(ErrorClass::Cancelled, "cancelled by an operator");
                self.journal.extend(self.saga.cancel(reason, self.now));
                Ok(())
            }
            Event::Signal(_) if fault == Some(Fault::Crash) => self.restart(),
            Event::Signal(step) => {
                if let Action::Signal(name) = &self.saga.progress().steps[step].request.action {
                    let once = self.next_signal(name).inspect(|_| self.sent += 1);
                    let (name, value) =
                        (name.clone(), once.unwrap_or_else(|| &self.explore.signals[name]).clone());
                    self.saga.signal(&name, value);
                }
                Ok(())
            }
            Event::Recall(step) => self.recall(step, fault),
            Event::Effect(Effect::Undo(step)) => self.undo(step, fault),
            Event::Effect(Effect::Execute(step)) => self.execute_with_fault(step, fault),
        }
    }

    /// Returns what can happen next: first calls and undos, then signals, and then sleeps.
    fn possible_events(&self) -> Vec<Event> {
        let progress = self.saga.progress();
        let deadline = |event: &Event| match event {
            Event::Effect(Effect::Execute(step)) => match progress.steps[*step].request.action {
                Action::Sleep(until) => Some(until),
                _ => None,
            },
            _ => None,
        };
        let is_awaited = |step: &StepId| {
            let step = &progress.steps[*step];
            matches!(&step.request.action, Action::Signal(name)
                if step.status == StepStatus::Running
                && (self.explore.signals.contains_key(name) || self.next_signal(name).is_some()))
        };
        let can_end = |step: &StepId| {
            let StepProgress { request, status, .. } = &progress.steps[*step];
            *status == StepStatus::Running
                && request.is_awaited()
                && (request.action.payload().is_some() || self.event(&request.action).is_some())
        };
        let awaited = (0..progress.steps.len())
            .filter(can_end)
            .map(|step| Event::Effect(Effect::Execute(step)));
        let recalls = progress.recalls().into_iter().map(Event::Recall);
        let signals = (0..progress.steps.len()).filter(is_awaited).map(Event::Signal);
        let effects = progress.effects().into_iter().map(Event::Effect);
        let mut events: Vec<_> = effects.chain(recalls).chain(awaited).chain(signals).collect();
        events.sort_by_key(deadline);
        events
    }

    fn next_signal(&self, name: &str) -> Option<&'a Value> {
        self.explore.inbox.get(self.sent).filter(|(next, _)| next == name).map(|(_, value)| value)
    }

    fn event(&self, action: &Action) -> Option<&'a Value> {
        let Action::Event { name, key, .. } = action else { return None };
        self.explore.events.get(&(name.clone(), key.clone()))
    }

    /// Returns the stand-in of a child or the worker of a task, with its input.
    fn worker(&self, action: &Action) -> Result<(&'a Handler<S>, Value), String> {
        let Explore { tasks, children, .. } = self.explore;
        let found = match action {
            Action::Child(it) => children.get(&it.name).map(|(run, _)| (run, it.data.clone())),
            _ => action.payload().and_then(|it| Some((tasks.get(&it.name)?, it.data.clone()))),
        };
        found.ok_or_else(|| {
            format!("no handler for the {action}; add it with `serve_task` or `serve_child`")
        })
    }

    fn recall(&mut self, step: StepId, fault: Option<Fault>) -> Result<(), String> {
        let (action, mut remains) = (
            self.saga.progress().steps[step].request.action.clone(),
            self.services.has_succeeded(step),
        );
        if let (Action::Child(child), true) = (&action, remains) {
            let undo = &self.explore.children[&child.name].1;
            remains = self.services.undo(step, true, undo, child.data.clone(), "").is_err();
        }
        if fault == Some(Fault::Crash) {
            return self.restart();
        }
        self.journal.extend(self.saga.stopped(step, !remains, self.now));
        Ok(())
    }

    fn restart(&mut self) -> Result<(), String> {
        self.saga = Execution::resume(&self.explore.function, SAGA_ID, &self.journal)
            .map_err(|reason| reason.to_string())?;
        Ok(())
    }

    fn execute_with_fault(&mut self, step: StepId, fault: Option<Fault>) -> Result<(), String> {
        let timed_out = || HandlerError::new(ErrorClass::DeadlineExceeded, "no reply arrived");
        let outcome = match fault {
            Some(Fault::Rejected) => match self.services.reject(step) {
                Some(rejection) => rejection,
                None => self.execute(step)?,
            },
            Some(Fault::Lost) => {
                self.late.push(step);
                Err(timed_out())
            }
            Some(Fault::ReplyLost) => {
                let _ = self.execute(step)?;
                Err(timed_out())
            }
            Some(Fault::Repeated) => {
                let outcome = self.execute(step)?;
                let _ = self.execute(step)?;
                outcome
            }
            Some(Fault::Crash) => {
                let _ = self.execute(step)?;
                return self.restart();
            }
            _ => self.execute(step)?,
        };
        // Calls after the pivot are retried until they succeed.
        let progress = self.saga.progress();
        if !progress.is_after_pivot(step)
            || !is_retryable(&outcome)
            || progress.steps[step].request.is_awaited()
        {
            self.saga.reply(step, outcome);
        }
        Ok(())
    }

    fn execute(&mut self, step: StepId) -> Result<Outcome, String> {
        let key = self.saga.idempotency_key(step);
        let action = self.saga.progress().steps[step].request.action.clone();
        match &action {
            Action::Call(call) => {
                let handler = self.handler(call)?;
                Ok(self.services.execute(step, handler, call.params.clone(), &key))
            }
            Action::Run(name) => match self.explore.work.get(name) {
                Some(handler) => Ok(self.services.execute(step, handler, Value::Null, &key)),
                None => self.run_closure(step, name, key),
            },
            Action::Sleep(until) => {
                self.now = self.now.max(*until);
                Ok(Ok(Value::Null))
            }
            _ if self.saga.progress().steps[step].request.is_detached => Ok(Ok(key.into())),
            Action::Child(_) | Action::Task(_) => {
                let (handler, input) = self.worker(&action)?;
                Ok(self.services.execute(step, handler, input, &key))
            }
            _ => Ok(Ok(self.event(&action).cloned().unwrap_or_default())),
        }
    }

    fn run_closure(&mut self, step: StepId, name: &str, key: String) -> Result<Outcome, String> {
        // A process runs the closure once.
        let Some(closure) = self.saga.take_closure(step) else { return Ok(Ok(Value::Null)) };
        closure(key).now_or_never().ok_or_else(|| {
            format!("the work '{name}' waits for I/O; replace it with `run_named(\"{name}\", ..)`")
        })
    }

    fn undo(&mut self, step: StepId, fault: Option<Fault>) -> Result<(), String> {
        let request = self.saga.progress().steps[step].request.clone();
        let is_recorded = match &request.action {
            Action::Call(call) => self.handler(call)?.is_idempotent,
            _ => false,
        };
        let (key, stand_in) = (
            self.saga.idempotency_key(step),
            match &request.action {
                Action::Run(name) => self.explore.undos.get(name),
                Action::Call(call) => self.explore.undos.get(&call.method),
                other => other.payload().and_then(|it| self.explore.undos.get(&it.name)),
            },
        );
        let outcome = match (&request.undo, stand_in) {
            (Some(undo), _) => self.services.undo(
                step,
                is_recorded,
                self.handler(undo)?,
                undo.params.clone(),
                &key,
            ),
            (None, Some(handler)) => self.services.undo(step, false, handler, Value::Null, &key),
            (None, None) => {
                self.saga.undo_closure(step).and_then(|undo| undo(key).now_or_never()).ok_or_else(
                    || {
                        format!(
                            "the undo of {} waits for I/O; replace it with `undo_named` under the name of the step",
                            request.action
                        )
                    },
                )?
            }
        };
        let undo = request
            .undo
            .map_or_else(|| format!("the undo of {}", request.action), |undo| undo.to_string());
        outcome.map_err(|error| format!("{undo} failed: {error}. An undo must always succeed"))?;
        if fault == Some(Fault::Crash) {
            return self.restart();
        }
        self.journal.extend(self.saga.undone(step, self.now));
        Ok(())
    }

    fn handler(&self, call: &Call) -> Result<&'a Handler<S>, String> {
        let (service, method) = (call.service.clone(), call.method.clone());
        if call.as_command().is_some() {
            let problem =
                format!("no handler for the command {method}; add it with `serve_command`");
            return self.explore.commands.get(&method).ok_or(problem);
        }
        let problem = match call.signalled_saga() {
            Some(_) => format!("no handler for the signal {method}; add it with `serve_signal`"),
            None => format!("no handler for {service}.{method}; add it with `serve`"),
        };
        self.explore.methods.get(&(service, method)).ok_or(problem)
    }

    fn action(&self, step: StepId) -> String {
        self.saga.progress().steps[step].request.action.to_string()
    }

    /// Checks that the state is as if only the completed steps were done, each of them once.
    fn check(&self) -> Result<(), String> {
        let progress = self.saga.progress();
        let is_completed = |step: &&StepId| progress.steps[**step].status == StepStatus::Completed;
        let mut expected = Services::new(self.explore.state.clone());
        for step in self.services.handled.iter().filter(is_completed) {
            let key = self.saga.idempotency_key(*step);
            let _ = match &progress.steps[*step].request.action {
                Action::Call(call) => {
                    expected.execute(*step, self.handler(call)?, call.params.clone(), &key)
                }
                Action::Run(name) => {
                    expected.execute(*step, &self.explore.work[name], Value::Null, &key)
                }
                action @ (Action::Child(_) | Action::Task(_)) => {
                    let (handler, input) = self.worker(action)?;
                    expected.execute(*step, handler, input, &key)
                }
                _ => continue,
            };
        }
        let state = &self.services.state;
        if *state != expected.state {
            let missing = self.missing_undos(progress);
            let expected = expected.state;
            return Err(format!("the state is {state:?}\ninstead of   {expected:?}{missing}"));
        }
        if !(self.explore.invariant)(state) {
            return Err(format!("the invariant does not hold for {state:?}"));
        }
        let replays = if self.schedule.is_empty() { REPLAYS } else { 1 };
        for _ in 0..replays {
            Execution::replay(&self.explore.function, SAGA_ID, &self.journal)
                .map_err(|reason| format!("the saga cannot continue after a crash: {reason}"))?;
        }
        Ok(())
    }

    fn missing_undos(&self, progress: &Progress) -> String {
        let is_missing = |step: &&StepId| {
            let step = &progress.steps[**step];
            step.status != StepStatus::Completed
                && !step.request.has_undo()
                && !matches!(step.request.action, Action::Child(_))
        };
        let steps = self.services.handled.iter().filter(is_missing);
        steps.map(|step| format!("\n{} was done and has no undo", self.action(*step))).collect()
    }
}

/// A runtime with a paused clock. `None` within the runtime of the test.
pub(super) struct Timers(Option<Runtime>);

impl Timers {
    pub(super) fn new() -> Self {
        let is_outside = Handle::try_current().is_err();
        let runtime = || Builder::new_current_thread().enable_all().start_paused(true).build().ok();
        Self(is_outside.then(runtime).flatten())
    }

    pub(super) fn enter(&self) -> Option<EnterGuard<'_>> {
        self.0.as_ref().map(Runtime::enter)
    }

    fn fire(&self) {
        const YEAR: std::time::Duration = std::time::Duration::from_secs(365 * 24 * 60 * 60);
        if let Some(runtime) = &self.0 {
            runtime.block_on(tokio::time::advance(YEAR));
        }
    }
}
