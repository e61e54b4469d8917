//! Compares the history with the promises of `docs/guarantees.md`.

mod endings;
mod keys;
mod order;
mod statuses;
mod times;

use std::{fmt::Write, ops::Range, time::Duration};

use postrider::TaskInfo;
use postrider_testkit::simulation::Fault;

pub(crate) use self::keys::LOST_TWIN;
use crate::{
    history::{Facts, Role, Run, Submission},
    plan::{Feature, Item, Kind, Plan, SECOND},
    reports::Reports,
};

/// The leases of a killed process have ended after this time.
const RECOVERY_TIME: Duration = Duration::from_secs(45);

/// Describes the first case that breaks a promise. It [notes](crate::applied::note) the name of the promise if a case has put
/// it to the test.
type Check = fn(&Case<'_>) -> Result<(), String>;

/// They hold at any time.
pub(crate) const ALWAYS: [(&str, Check); 10] = [
    ("one effect", statuses::one_effect),
    ("expiry", times::expiry),
    ("delay", times::delay),
    ("limits", times::limits),
    ("no blocking", times::no_blocking),
    ("order", order::order),
    ("uniqueness", keys::uniqueness),
    ("live twin", keys::live_twin),
    ("last payload", keys::last_payload),
    ("true status", statuses::true_status),
];

/// The time that a promise counts from.
#[derive(Clone, Copy)]
pub(crate) enum After {
    Faults,
    /// The last run of a handler, if that is later. It may have renewed the cause of a problem.
    Work,
}

/// They hold within these seconds.
pub(crate) const IN_TIME: [(&str, u64, After, Check); 4] = [
    ("handler reached", 45, After::Faults, endings::handler_reached),
    ("work ends", 120, After::Faults, endings::work_ends),
    ("every tick", 120, After::Faults, endings::every_tick),
    ("true health", 120, After::Work, endings::true_health),
];

pub(crate) fn names() -> Vec<&'static str> {
    ALWAYS.map(|it| it.0).into_iter().chain(IN_TIME.map(|it| it.0)).collect()
}

pub(crate) struct Case<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) facts: &'a Facts,
    pub(crate) reports: &'a Reports,
    /// The date at the start of the run.
    pub(crate) start: postrider::reexports::chrono::DateTime<postrider::reexports::chrono::Utc>,
    pub(crate) faults_ended: Duration,
    pub(crate) now: Duration,
}

impl<'a> Case<'a> {
    /// Returns the items of a kind that a sender has begun to send.
    fn sent(
        &self,
        kind: Kind,
    ) -> impl Iterator<Item = (&'a Item, &'a Submission)> + Clone + use<'a> {
        let (plan, facts) = (self.plan, self.facts);
        let all = facts.submissions.iter().map(|(number, it)| (&plan.items[*number], it));
        all.filter(move |(item, _)| item.kind == kind)
    }

    fn roles(&self, item: &Item) -> Vec<Role> {
        let subscriptions = [(Feature::Events, Role::Audit), (Feature::Ordered, Role::Ledger)];
        match item.kind {
            Kind::Task => vec![Role::Worker],
            Kind::Event => {
                subscriptions.iter().filter(|it| self.plan.has(it.0)).map(|it| it.1).collect()
            }
            Kind::Call => vec![Role::Call],
            Kind::Saga => vec![Role::Reserve, Role::Release, Role::Pay, Role::Refund],
        }
    }

    /// A commit whose result is unknown has accepted its message if its row exists.
    fn is_accepted(&self, item: &Item) -> bool {
        self.facts.submissions[&item.number].is_accepted()
            || self.reports.committed.contains(&item.number)
    }

    fn record(&self, item: &Item) -> Option<&'a TaskInfo> {
        let run = || self.facts.runs_of(item.number, Role::Worker).next().map(|run| &*run.id);
        self.reports.tasks.get(self.facts.submissions[&item.number].id().or_else(run)?)
    }

    fn effects(&self, number: usize, role: Role) -> Vec<&'a Run> {
        self.facts
            .runs_of(number, role)
            .filter(|run| self.reports.effects.contains(&run.index))
            .collect()
    }

    /// Returns whether any of these faults has lasted into `time`.
    fn has_fault(&self, kinds: &[Fault], time: Range<Duration>) -> bool {
        let mut incidents = self.reports.incidents.iter();
        incidents
            .any(|it| kinds.contains(&it.fault) && it.start <= time.end && it.end >= time.start)
    }

    /// Whether a fault has happened between the submission of an item and the end of its last run.
    fn has_met_fault(&self, item: &Item) -> bool {
        let began = self.facts.submissions[&item.number].began;
        let last = self.facts.runs.iter().rfind(|run| run.number == item.number);
        last.is_some_and(|run| self.has_fault(Fault::ALL, began..run.end))
    }

    /// Whether no fault can delay work in this time.
    fn is_calm(&self, time: Range<Duration>) -> bool {
        use Fault as F;
        let with_leases = [
            F::Kill,
            F::LostConnection,
            F::BrokerOutage,
            F::StoreOutage,
            F::FailingClaims,
            F::UnknownCommit,
            F::UnknownConfirm,
        ];
        !self.has_fault(&with_leases, time.start.saturating_sub(RECOVERY_TIME)..time.end)
            && !self.has_fault(
                &[F::Deploy, F::Rollback],
                time.start.saturating_sub(2 * SECOND)..time.end,
            )
    }

    fn was_purged(&self, role: Role, since: Duration) -> bool {
        self.reports.incidents.iter().any(|it| {
            it.fault == Fault::Purge
                && it.start >= since
                && it.subject.starts_with(crate::reports::queue_of(role))
        })
    }

    /// Describes an item with all that is known of it. The IDs in it select the lines of the timeline.
    fn story(&self, item: &Item) -> String {
        let Item { number, kind, options, customer, host, delay, ttl, .. } = item;
        let mut text = format!(
            "\n  {kind:?} {number} with {options:?}, customer {customer}, host {host}, delay {delay:?}, ttl {ttl:?}"
        );
        if let Some(Submission { began, ended, answer, process, cancellation, .. }) =
            self.facts.submissions.get(number)
        {
            let _ = write!(
                text,
                "\n    sent by {process} from {began:?} to {ended:?}: {answer:?}, cancellation {cancellation:?}"
            );
        }
        for Run { role, id, start, end, ending, index, .. } in
            self.facts.runs.iter().filter(|run| run.number == *number)
        {
            let effect = if self.reports.effects.contains(index) { ", committed" } else { "" };
            let _ = write!(
                text,
                "\n    {role:?} ran {id} from {start:?} to {end:?}: {ending:?}{effect}"
            );
        }
        if let Some(TaskInfo { status, error, .. }) = self.record(item) {
            let _ = write!(
                text,
                "\n    its status is {status} {}",
                error.as_ref().map_or("", |it| it.code())
            );
        }
        for (role, _, letter) in self.reports.dead_letters.iter().filter(|it| it.1 == Some(*number))
        {
            let _ = write!(text, "\n    {role:?} has the dead letter {letter}");
        }
        text
    }

    fn require(&self, holds: bool, otherwise: &str, items: &[&Item]) -> Result<(), String> {
        if holds {
            return Ok(());
        }
        Err(items.iter().fold(otherwise.to_owned(), |text, item| text + &self.story(item)))
    }
}
