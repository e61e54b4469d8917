use std::{fmt, iter, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Capabilities, Error, ErrorKind, Result};
use serde::Serialize;

#[cfg(feature = "cron")]
use super::cron::Cron;
use super::{
    action::{Action, Publish, StartSaga, StartTyped, Submit},
    info::Definition,
    policy::{MAX_CATCH_UP, Missed, Overlap},
    run_time::{Stored, StoredTask},
    tick::Tick,
    timing::{Timing, describe_interval},
};
use crate::{
    pubsub::Event,
    saga::{SagaInput, SagasHandle},
    work_queue::{SubmitOptions, Task},
};

const MAX_NAME_BYTES: usize = 200;

/// A task, event or saga that recurs. Add it to a [`Scheduler`](super::Scheduler), which validates it at the start.
///
/// The name identifies the schedule among those of its [service](crate::Service). It has 1 to 200 bytes, and no control
/// characters. Services of one [tenant](crate::store::Tenant) that give a name the same [definition](Definition) share its ticks.
///
/// The function that creates the task, event or input may run on several instances for one tick, so it must have no
/// effects. If it panics, or if its value cannot be encoded, the tick is retried and the schedule shows as failing.
///
/// The pauses between those retries grow from 1 second to 5 minutes, and a newly started instance retries at once. The service
/// reports a problem, but stays ready, and its other schedules continue.
///
/// Two services share a schedule until either changes the definition. If their definitions differ, both schedules run, and the
/// later one is listed as `name@service`. A scheduler outside a service shares its names with the whole tenant.
#[derive(Clone)]
#[must_use = "add it to a scheduler"]
pub struct Schedule {
    name: String,
    former_names: Vec<String>,
    times: Times,
    time_zone: Option<String>,
    actions: Vec<Arc<dyn Action>>,
    missed: Missed,
    overlap: Overlap,
}

#[derive(Debug, Clone)]
enum Times {
    Every(Duration),
    #[cfg(feature = "cron")]
    Cron(String),
}

/// A schedule without mistakes.
pub(super) struct Checked {
    pub(super) name: String,
    pub(super) former_names: Vec<String>,
    pub(super) definition: Definition,
    pub(super) timing: Timing,
    pub(super) action: Arc<dyn Action>,
    pub(super) missed: Missed,
    pub(super) overlap: Overlap,
}

impl Checked {
    /// The oldest first.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.former_names.iter().chain([&self.name]).map(String::as_str)
    }
}

impl Schedule {
    /// Creates a schedule with a cron expression, as in a crontab: the five fields minute, hour, day of month, month and
    /// day of week, or a shorthand such as `@daily`.
    ///
    /// When the clocks change, a fixed time runs once: the first time if it occurs twice, and at the change if it is left
    /// out. If the minute or the hour begins with `*`, the schedule runs whenever the clock shows a matching time.
    ///
    /// | expression | runs |
    /// |---|---|
    /// | `0 0 13 * fri` | on the 13th, and also on Fridays |
    /// | `0 0 */2 * fri` | on Fridays with an odd date. Both fields must match, because one begins with `*`, as in Vixie cron |
    /// | `0 0 L * *` | on the last day of the month |
    /// | `0 0 27W * *` | on the working day nearest to the 27th |
    /// | `0 0 * * fri#2` | on the second Friday of the month |
    /// | `0 0 * * 5L` | on the last Friday of the month. 5 is Friday |
    ///
    /// `L`, `W` and `#` are extensions, which a system crontab lacks. The start of the scheduler refuses:
    ///
    /// - a sixth field, or `@reboot`
    /// - a date that never comes (`0 0 30 2 *`)
    /// - a backward range (`22-2`)
    /// - a step without a range (`5/15`), or a step that exceeds its field (`*/90`)
    ///
    /// # Example
    ///
    /// ```
    /// use postrider::Schedule;
    ///
    /// let nightly = Schedule::cron("report", "0 2 * * mon-fri").time_zone("Europe/Berlin");
    /// let saturday = "2026-01-03T12:00:00Z".parse()?;
    /// let next = nightly.ticks_after(saturday)?.next().unwrap();
    /// assert_eq!(next.to_string(), "2026-01-05 01:00:00 UTC");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "cron")]
    pub fn cron(name: impl Into<String>, expression: impl Into<String>) -> Self {
        Self::new(name.into(), Times::Cron(expression.into()))
    }

    /// Creates a schedule with an interval of whole milliseconds, up to 10 years.
    ///
    /// Its ticks are the multiples of the interval since 1970 in UTC, so restarts do not move them. An hourly one runs on
    /// the hour, and its first tick may come at once.
    pub fn every(name: impl Into<String>, interval: Duration) -> Self {
        Self::new(name.into(), Times::Every(interval))
    }

    fn new(name: String, times: Times) -> Self {
        let (missed, overlap) = (Missed::default(), Overlap::default());
        Self {
            name,
            former_names: Vec::new(),
            times,
            time_zone: None,
            actions: Vec::new(),
            missed,
            overlap,
        }
    }

    /// Adds a name that the schedule had before, the oldest first. It then keeps its ticks, their IDs and its pause, and shares
    /// them with the releases that still have that name. So neither a rolling deploy nor a rollback repeats a tick.
    pub fn formerly(mut self, name: impl Into<String>) -> Self {
        self.former_names.push(name.into());
        self
    }

    /// Sets the time zone of the cron expression, by its IANA name such as `Europe/Berlin`. Default: `UTC`.
    ///
    /// The rules come from the system, or from a built-in copy if it has none.
    #[cfg(feature = "cron")]
    pub fn time_zone(mut self, name: impl Into<String>) -> Self {
        self.time_zone = Some(name.into());
        self
    }

    /// Submits a task at each tick. Its ID is that of the tick. The middleware of publishers does not run.
    pub fn submit<T: Task>(self, task: impl Fn(&Tick) -> T + Send + Sync + 'static) -> Self {
        self.submit_with(SubmitOptions::default(), task)
    }

    /// As [`submit`](Self::submit), with options other than [`at`](SubmitOptions::at()).
    pub fn submit_with<T: Task>(
        self,
        options: SubmitOptions,
        task: impl Fn(&Tick) -> T + Send + Sync + 'static,
    ) -> Self {
        self.action(Submit { options: options.of::<T>(), task: Box::new(task) })
    }

    /// Publishes an event at each tick. Its ID is that of the tick. The middleware of publishers does not run.
    pub fn publish<E: Event>(self, event: impl Fn(&Tick) -> E + Send + Sync + 'static) -> Self {
        self.action(Publish(Box::new(event)))
    }

    /// Starts a saga at each tick. Its ID is that of the tick. Any service of the tenant can have its function.
    pub fn start<I: SagaInput>(self, input: impl Fn(&Tick) -> I + Send + Sync + 'static) -> Self {
        self.action(StartTyped(Box::new(input)))
    }

    /// As [`start`](Self::start), for the function `name`. Prefer that method, whose input the compiler checks.
    ///
    /// Pass `&RunningSagas`, or `&Sagas` that are a part of the same service. They must have the store of the scheduler.
    pub fn start_saga<I: Serialize + Send + Sync + 'static>(
        self,
        sagas: impl Into<SagasHandle>,
        name: impl Into<String>,
        input: impl Fn(&Tick) -> I + Send + Sync + 'static,
    ) -> Self {
        self.action(StartSaga { sagas: sagas.into(), name: name.into(), input: Box::new(input) })
    }

    fn action(mut self, action: impl Action + 'static) -> Self {
        self.actions.push(Arc::new(action));
        self
    }

    /// Sets what happens to missed ticks. Default: [`Missed::RunLatest`].
    pub const fn missed(mut self, policy: Missed) -> Self {
        self.missed = policy;
        self
    }

    /// Sets what happens to a tick while the previous run is unfinished. Default: [`Overlap::Allow`], which is the only
    /// choice for events, and for tasks without a stored status.
    pub const fn overlap(mut self, policy: Overlap) -> Self {
        self.overlap = policy;
        self
    }

    /// Returns the times of the ticks that are later than `time`, without I/O.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the expression, the time zone or the interval is wrong.
    pub fn ticks_after(
        &self,
        time: DateTime<Utc>,
    ) -> Result<impl Iterator<Item = DateTime<Utc>> + use<>> {
        let (timing, _) = self.timing().map_err(|reason| self.invalid(reason))?;
        Ok(iter::successors(timing.next_after(time), move |tick| timing.next_after(*tick)))
    }

    /// Also returns the definition, without its action.
    fn timing(&self) -> Result<(Timing, Definition), String> {
        let (timing, text, time_zone) = match &self.times {
            Times::Every(_) if self.time_zone.is_some() => {
                return Err("an interval has no time zone; use a cron expression".to_owned());
            }
            Times::Every(interval) => {
                (Timing::every(*interval)?, describe_interval(*interval), None)
            }
            #[cfg(feature = "cron")]
            Times::Cron(expression) => {
                let zone = self.time_zone.as_deref().unwrap_or("UTC");
                let text = expression.split_whitespace().collect::<Vec<_>>().join(" ");
                (Timing::Cron(Cron::parse(expression, zone)?), text, Some(zone.to_owned()))
            }
        };
        Ok((timing, Definition { timing: text, time_zone, action: String::new() }))
    }

    pub(super) fn check(&self, capabilities: &Capabilities) -> Result<Checked> {
        let checked = self.try_check().map_err(|reason| self.invalid(reason))?;
        let options = checked.action.check(capabilities);
        options.map_err(|error| error.with_context("schedule", self.name.clone()))?;
        Ok(checked)
    }

    fn try_check(&self) -> Result<Checked, String> {
        let Self { name, former_names, missed, overlap, .. } = self.clone();
        former_names.iter().chain([&name]).try_for_each(|name| check_name(name))?;
        let (timing, definition) = self.timing()?;
        let [action] = &self.actions[..] else {
            return Err(
                "call exactly one of `submit`, `publish`, `start` and `start_saga`".to_owned()
            );
        };
        if !(1..=MAX_CATCH_UP).contains(&missed.max_ticks()) {
            return Err(format!("`Missed::{missed:?}` must have 1 to {MAX_CATCH_UP} ticks"));
        }
        if let Some(reason) = action.overlap_refusal().filter(|_| overlap != Overlap::Allow) {
            return Err(format!("cannot apply `Overlap::{overlap:?}`: {reason}"));
        }
        let definition = Definition { action: action.describe(), ..definition };
        Ok(Checked {
            name,
            former_names,
            definition,
            timing,
            action: Arc::clone(action),
            missed,
            overlap,
        })
    }

    /// Returns the schedule in the form in which it is set at run time, with `task` as its action.
    pub(super) fn to_stored(&self, task: StoredTask) -> Result<Stored> {
        if !self.actions.is_empty() || !self.former_names.is_empty() {
            let why = "a schedule that is set at run time has neither a function nor a former name; pass its task to `set`";
            return Err(self.invalid(why.to_owned()));
        }
        let (interval, cron) = match &self.times {
            Times::Every(interval) => (Some(*interval), None),
            #[cfg(feature = "cron")]
            Times::Cron(expression) => (None, Some(expression.clone())),
        };
        let Self { time_zone, missed, overlap, .. } = self.clone();
        Ok(Stored { interval, cron, time_zone, missed, overlap, task })
    }

    /// The reverse of [`to_stored`](Self::to_stored).
    pub(super) fn check_stored(name: &str, stored: &Stored) -> Result<Checked, String> {
        let Stored { interval, cron, time_zone, missed, overlap, task } = stored.clone();
        let times = match (interval, cron) {
            (Some(interval), _) => Times::Every(interval),
            #[cfg(feature = "cron")]
            (None, Some(expression)) => Times::Cron(expression),
            _ => {
                return Err(
                    "this instance cannot read its times; enable the feature `cron`".to_owned()
                );
            }
        };
        Self { time_zone, missed, overlap, ..Self::new(name.to_owned(), times) }
            .action(task)
            .try_check()
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    fn invalid(&self, reason: String) -> Error {
        Error::new(ErrorKind::Invalid, "start", reason).with_context("schedule", self.name.clone())
    }
}

fn check_name(name: &str) -> Result<(), String> {
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(format!("the name must have 1 to {MAX_NAME_BYTES} bytes, and no control characters"))
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schedule")
            .field("name", &self.name)
            .field("times", &self.times)
            .field("time_zone", &self.time_zone)
            .field("missed", &self.missed)
            .field("overlap", &self.overlap)
            .finish_non_exhaustive()
    }
}
