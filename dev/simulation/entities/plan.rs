//! All that a seed chooses: the program, what its next release changes, the restarts, the callers and the acts of an operator.

use std::{ops::Range, time::Duration};

use postrider::core::Env;
use serde::{Deserialize, Serialize};

use super::{
    account::Kind,
    instance::{Instance, Restart},
};
use crate::plan::SECOND;

/// Commands, restarts and acts begin within this time, apart from the rest of a deploy.
pub(super) const DURATION: Duration = Duration::from_secs(20);

pub(super) const ACCOUNTS: usize = 4;

const CALLERS: usize = 24;

#[derive(Debug)]
pub(super) struct Plan {
    /// Whether the new release records refunds.
    pub(super) adds_refunds: bool,
    /// Whether the old release can already load an entity with a refund.
    pub(super) old_release_loads_refunds: bool,
    /// Whether the new release adds a field to the state, and so to the rows of the inline view.
    pub(super) adds_state_field: bool,
    pub(super) snapshot_interval: Option<u64>,
    pub(super) reports: Vec<Report>,
    pub(super) instances: Vec<Instance>,
    pub(super) acts: Vec<(Duration, Act)>,
    /// The time between two looks of the operator at the health.
    pub(super) operator_pause: Duration,
    pub(super) ways: Vec<Way>,
    pub(super) callers: Vec<Caller>,
}

/// A projection with its view.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) name: String,
    pub(super) style: Style,
    /// The number of rows that the accounts share. Without it, each has its own.
    pub(super) shared_rows: Option<usize>,
    pub(super) old_kinds: Kinds,
    pub(super) new_kinds: Kinds,
    /// Whether the new release adds a field to the rows.
    pub(super) adds_field: bool,
    pub(super) max_events: usize,
    /// When the handler fails, as it does if it needs a service that is down.
    pub(super) failure: Option<Range<Duration>>,
}

/// How the handler of a projection is written.
#[derive(Debug, Clone, Copy)]
pub(super) enum Style {
    /// `get` and `put` for one event after the other.
    GetAndPut,
    /// The same for all events at once.
    Concurrent,
    /// All calls of `get` at once, and then `put` for each event.
    GetsFirst,
    /// `View::change` for each event.
    Change,
    /// One `get` and one `put` for each row.
    Fold,
    /// One `get` for each row, and one `put` for each event.
    Remember,
}

/// The event types that a handler knows beside deposits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Kinds {
    pub(super) withdrawals: bool,
    pub(super) refunds: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Act {
    Rebuild { report: usize },
    Erase { account: usize },
}

/// A way to read an account.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Way {
    pub(super) source: Source,
    pub(super) is_cached: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Source {
    /// `Repository::load`, which uses the snapshot.
    State,
    InlineView,
    Report(usize),
}

/// Sends one command, and reads its account.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) at: Duration,
    pub(super) account: usize,
    pub(super) kind: Kind,
    pub(super) way: Way,
    pub(super) reads_before: bool,
    /// How often it sends the command at once.
    pub(super) copies: usize,
    pub(super) timeout: Duration,
    /// When it sends the command and reads once more, counted from its first read.
    pub(super) returns_after: Option<Duration>,
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let dice = Dice(Env::simulated(seed ^ 0xe471));
        let adds_refunds = !dice.one_in(3);
        let reports: Vec<_> =
            (0..=dice.below(2)).map(|index| dice.report(index, adds_refunds)).collect();
        let ways: Vec<_> = (0..3).map(|_| dice.way(reports.len())).collect();
        let mut at = SECOND;
        let callers = (0..CALLERS).map(|_| {
            // The others come in a burst.
            if !dice.one_in(3) {
                at = dice.time();
            }
            dice.caller(at, &ways)
        });
        let callers: Vec<_> = callers.collect();
        Self {
            adds_refunds,
            old_release_loads_refunds: dice.one_in(2),
            adds_state_field: dice.one_in(2),
            snapshot_interval: dice.pick(&[None, Some(1), Some(2), Some(4)]),
            instances: dice.instances(),
            acts: (0..dice.below(5)).map(|_| dice.act(reports.len(), &callers)).collect(),
            operator_pause: dice.seconds(&[2, 5, 20]),
            reports,
            ways,
            callers,
        }
    }

    /// Returns when the last downtime or failure ends.
    pub(super) fn end(&self) -> Duration {
        let failures = self.reports.iter().filter_map(|report| report.failure.as_ref());
        self.downtimes().chain(failures).map(|span| span.end).max().unwrap_or_default()
    }

    pub(super) fn downtimes(&self) -> impl Iterator<Item = &Range<Duration>> {
        let restarts = self.instances.iter().flat_map(|instance| &instance.restarts);
        restarts.map(|restart| &restart.downtime)
    }
}

impl Report {
    pub(super) fn key(&self, account: usize) -> String {
        self.shared_rows.map_or(account.to_string(), |rows| format!("group {}", account % rows))
    }
}

impl Kinds {
    pub(super) const fn contains(self, kind: Kind) -> bool {
        match kind {
            Kind::Deposit => true,
            Kind::Withdrawal => self.withdrawals,
            Kind::Refund => self.refunds,
        }
    }
}

pub(super) struct Dice(pub(super) Env);

impl Dice {
    pub(super) fn below(&self, end: usize) -> usize {
        (self.0.random() % end as u64) as usize
    }

    pub(super) fn one_in(&self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    pub(super) fn seconds(&self, choices: &[u64]) -> Duration {
        Duration::from_secs(self.pick(choices))
    }

    /// The instances start in the first second.
    pub(super) fn time(&self) -> Duration {
        Duration::from_millis(1_000 + self.below(DURATION.as_millis() as usize - 1_000) as u64)
    }

    pub(super) fn span(&self, seconds: &[u64]) -> Range<Duration> {
        let start = self.time();
        start..start + self.seconds(seconds)
    }

    fn report(&self, index: usize, adds_refunds: bool) -> Report {
        let styles = [
            Style::GetAndPut,
            Style::Concurrent,
            Style::GetsFirst,
            Style::Change,
            Style::Fold,
            Style::Remember,
        ];
        let old_kinds = Kinds { withdrawals: !self.one_in(4), refunds: false };
        let new_kinds = Kinds {
            withdrawals: old_kinds.withdrawals || self.one_in(3),
            refunds: adds_refunds && !self.one_in(5),
        };
        Report {
            name: format!("report{index}"),
            style: self.pick(&styles),
            shared_rows: self.pick(&[None, None, Some(1), Some(2)]),
            old_kinds,
            new_kinds,
            adds_field: self.one_in(4),
            max_events: self.pick(&[3, 500, 500]),
            failure: self.one_in(4).then(|| self.span(&[3, 12])),
        }
    }

    fn way(&self, reports: usize) -> Way {
        let report = Source::Report(self.below(reports));
        let source = self.pick(&[Source::State, Source::InlineView, report, report]);
        Way { source, is_cached: self.one_in(2) }
    }

    fn caller(&self, at: Duration, ways: &[Way]) -> Caller {
        Caller {
            at,
            account: self.below(ACCOUNTS),
            kind: self.pick(&[Kind::Deposit, Kind::Withdrawal, Kind::Refund, Kind::Refund]),
            way: self.pick(ways),
            reads_before: self.one_in(2),
            copies: self.pick(&[1, 1, 1, 2]),
            timeout: self.seconds(&[2, 5, 30]),
            returns_after: self.one_in(3).then(|| self.seconds(&[0, 3, 15])),
        }
    }

    fn act(&self, reports: usize, callers: &[Caller]) -> (Duration, Act) {
        let caller = &callers[self.below(callers.len())];
        let rebuild = Act::Rebuild { report: self.below(reports) };
        let erase = Act::Erase { account: caller.account };
        let close_behind = caller.at + Duration::from_millis(self.below(400) as u64);
        // It can be after the last command, so that no later event hides what the act leaves behind.
        let any_time = self.time() * 3 / 2;
        (self.pick(&[close_behind, any_time]), self.pick(&[rebuild, erase]))
    }

    fn instances(&self) -> Vec<Instance> {
        let instance = |serves, projects| Instance { serves, projects, restarts: Vec::new() };
        let mut instances: Vec<_> = if self.one_in(3) {
            (0..3 + self.below(2)).map(|index| instance(index < 2, index >= 2)).collect()
        } else {
            (0..2 + self.below(2)).map(|_| instance(true, true)).collect()
        };
        self.deploy(&mut instances);
        for _ in 0..self.below(3) {
            let downtime = self.span(&[0, 3, 12]);
            let restart = Restart { downtime, is_crash: self.one_in(2), to_new_release: None };
            let only = self.one_in(2).then(|| self.below(instances.len()));
            for (index, instance) in instances.iter_mut().enumerate() {
                if only.map_or(instance.projects, |only| only == index) {
                    instance.restarts.push(restart.clone());
                }
            }
        }
        for instance in &mut instances {
            instance.restarts.sort_by_key(|restart| restart.downtime.start);
        }
        instances
    }

    /// Plans a deploy, its rollback and a second deploy, or only the first of these. Each may leave out an instance.
    fn deploy(&self, instances: &mut [Instance]) {
        let mut at = self.time() / 3;
        for is_new in [true, false, true].into_iter().take(self.pick(&[0, 1, 1, 1, 2, 3])) {
            let first = self.below(instances.len());
            let pause = self.seconds(&[1, 3, 6]);
            for turn in 0..instances.len() - usize::from(self.one_in(6)) {
                let downtime = at..at + SECOND / 2;
                let restart = Restart { downtime, is_crash: false, to_new_release: Some(is_new) };
                instances[(first + turn) % instances.len()].restarts.push(restart);
                at += pause;
            }
        }
    }
}
