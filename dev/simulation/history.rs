//! What the senders and handlers have done, apart from what Postrider reports.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use postrider::{
    CancelOutcome, Context, HandlerError,
    reexports::chrono::{DateTime, Utc},
    service::ServiceMonitor,
};
use tokio::time::{Instant, sleep};

use crate::plan::{Item, Plan, SECOND};

/// The codes with which the handlers fail.
pub(crate) const REFUSED: &str = "REFUSED";
pub(crate) const FLAKY: &str = "FLAKY";

/// The handler of an item. An event has two, and a saga four.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Role {
    Worker,
    Audit,
    Ledger,
    Call,
    Reserve,
    Release,
    Pay,
    Refund,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// With the ID of the message that stands for it, if the sender learns that.
    Accepted(Option<String>),
    /// With the index of the run that has replied to a call.
    Replied(usize),
    Refused,
    /// Also while the sender waits, and after it was killed.
    Unknown,
}

#[derive(Debug, Clone)]
pub(crate) struct Submission {
    pub(crate) began: Duration,
    pub(crate) ended: Option<Duration>,
    pub(crate) answer: Answer,
    /// Whether it has the form that only the new release handles.
    pub(crate) is_new: bool,
    pub(crate) process: String,
    pub(crate) cancellation: Option<(CancelOutcome, Duration)>,
}

impl Submission {
    pub(crate) const fn is_accepted(&self) -> bool {
        matches!(self.answer, Answer::Accepted(_))
    }

    pub(crate) fn id(&self) -> Option<&str> {
        if let Answer::Accepted(id) = &self.answer { id.as_deref() } else { None }
    }

    /// Whether it was accepted before `other` began.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.is_accepted() && self.ended.is_some_and(|ended| ended < other.began)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Worked,
    Failed,
    Postponed,
    Refused,
    Dropped,
}

#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) index: usize,
    pub(crate) number: usize,
    pub(crate) role: Role,
    pub(crate) id: String,
    pub(crate) start: Duration,
    /// The greatest time while it runs.
    pub(crate) end: Duration,
    pub(crate) ending: Ending,
}

impl Run {
    pub(crate) fn has_worked(&self) -> bool {
        self.ending == Ending::Worked
    }
}

#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) is_new_release: bool,
    pub(crate) monitor: ServiceMonitor,
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) submissions: BTreeMap<usize, Submission>,
    pub(crate) runs: Vec<Run>,
    /// Of each run of a tick: whether its schedule was set at run time, its time and its ID.
    pub(crate) ticks: Vec<(bool, DateTime<Utc>, String)>,
    /// Those that run now.
    pub(crate) instances: BTreeMap<String, Instance>,
    pub(crate) first_start: Option<Duration>,
    /// Whether the health has shown more than a notice during the faults.
    pub(crate) had_problem: bool,
}

impl Facts {
    pub(crate) fn runs_of(&self, number: usize, role: Role) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |run| run.number == number && run.role == role)
    }

    pub(crate) fn has_new_release(&self) -> bool {
        self.instances.values().any(|it| it.is_new_release)
    }
}

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) plan: Plan,
    start: Instant,
    facts: Mutex<Facts>,
}

impl History {
    pub(crate) fn new(plan: Plan, start: Instant) -> Arc<Self> {
        Arc::new(Self { plan, start, facts: Mutex::default() })
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub(crate) fn is_repaired(&self) -> bool {
        self.plan.repair_at.is_some_and(|at| self.now() >= at)
    }

    /// Does what the plan says for the item. Returns the index of this run.
    pub(crate) async fn work(
        &self,
        number: usize,
        role: Role,
        context: &Context,
    ) -> Result<usize, HandlerError> {
        let Item { takes, failures, postpones, is_refused, .. } = self.plan.items[number];
        let (index, earlier) = {
            let mut facts = self.facts();
            let earlier: Vec<_> = facts.runs_of(number, role).map(|run| run.ending).collect();
            let (index, id) = (facts.runs.len(), context.message_id().unwrap_or("").to_owned());
            let (start, end, ending) = (self.now(), Duration::MAX, Ending::Dropped);
            facts.runs.push(Run { index, number, role, id, start, end, ending });
            (index, earlier)
        };
        let _end = OnDrop(|| self.facts().runs[index].end = self.now());
        if !takes.is_zero() {
            sleep(takes).await;
        }
        let count = |ending| earlier.iter().filter(|it| **it == ending).count();
        let may_refuse = !matches!(role, Role::Reserve | Role::Release | Role::Refund);
        let (ending, result) = if count(Ending::Failed) < failures {
            (Ending::Failed, Err(HandlerError::transient("not yet").with_code(FLAKY)))
        } else if postpones && count(Ending::Postponed) == 0 {
            (Ending::Postponed, Err(HandlerError::postpone(2 * SECOND)))
        } else if is_refused && may_refuse && !self.is_repaired() {
            (Ending::Refused, Err(HandlerError::rejected(REFUSED, "never")))
        } else {
            (Ending::Worked, Ok(index))
        };
        self.facts().runs[index].ending = ending;
        result
    }
}

pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}
