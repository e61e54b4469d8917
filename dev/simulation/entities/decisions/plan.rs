//! All that a seed chooses: the restarts, the commands and the acts of an operator.

use std::time::Duration;

use postrider::core::Env;

use crate::{
    entities::{
        account::Kind,
        instance::{Instance, Restart},
        plan::Dice,
    },
    plan::SECOND,
};

pub(super) use crate::entities::plan::{ACCOUNTS, DURATION};

pub(super) const SENDERS: usize = 2;

const COMMANDS: usize = 40;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) instances: [Instance; 2],
    /// The index of a command is its number.
    pub(super) commands: Vec<Command>,
    pub(super) acts: Vec<(Duration, Act)>,
    /// The mistake that the check of the order must find.
    pub(super) is_unordered: bool,
    /// Whether the bank also writes [tables](super::tables).
    pub(super) has_tables: bool,
}

#[derive(Debug)]
pub(super) struct Command {
    pub(super) at: Duration,
    pub(super) sender: usize,
    pub(super) account: usize,
    pub(super) kind: Kind,
    /// `None` if it is sent with `send`.
    pub(super) kept: Option<Fate>,
}

/// What happens to a kept command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Runs,
    /// Its first run fails.
    IsRetried,
    /// Each run is refused.
    Dies,
    /// It fails without an answer, until its sender corrects the cause and redrives it.
    Breaks,
    /// Its sender cancels it after this time. Its first run fails, so that it may still wait then.
    IsCancelled(Duration),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Act {
    Rebuild { is_shared: bool },
    Erase { account: usize },
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let dice = Dice(Env::simulated(seed ^ 0xdec1));
        let mut commands = Vec::<Command>::new();
        for _ in 0..COMMANDS {
            let mut command = command(&dice);
            // Half of them follow another one closely, so that they meet in a line or in a conflict.
            if let Some(last) = commands.last().filter(|_| dice.one_in(2)) {
                command.at = last.at + Duration::from_millis(dice.pick(&[0, 20, 100, 300]));
                command.account = last.account;
            }
            commands.push(command);
        }
        let act = |_| {
            let command = &commands[dice.below(COMMANDS)];
            let rebuild = Act::Rebuild { is_shared: dice.one_in(2) };
            let erase = Act::Erase { account: command.account };
            let close_behind = command.at + Duration::from_millis(dice.below(200) as u64);
            (dice.pick(&[close_behind, dice.time() * 3 / 2]), dice.pick(&[rebuild, erase]))
        };
        let acts = (0..dice.below(5)).map(act).collect();
        Self { instances: instances(&dice), commands, acts, is_unordered: false, has_tables: false }
    }

    pub(super) fn restarts(&self) -> impl Iterator<Item = &Restart> {
        self.instances.iter().flat_map(|instance| &instance.restarts)
    }

    /// Returns when the last downtime ends.
    pub(super) fn end(&self) -> Duration {
        self.restarts().map(|restart| restart.downtime.end).max().unwrap_or_default()
    }
}

fn command(dice: &Dice) -> Command {
    let cancelled = Fate::IsCancelled(Duration::from_millis(dice.pick(&[0, 50, 500])));
    let fate = dice.pick(&[Fate::IsRetried, Fate::Breaks, Fate::Dies, cancelled]);
    let fate = if dice.one_in(3) { fate } else { Fate::Runs };
    Command {
        at: dice.time(),
        sender: dice.below(SENDERS),
        account: dice.below(ACCOUNTS),
        kind: dice.pick(&[Kind::Deposit, Kind::Withdrawal, Kind::Withdrawal, Kind::Refund]),
        kept: dice.one_in(2).then_some(fate),
    }
}

/// Both instances end with the new release.
fn instances(dice: &Dice) -> [Instance; 2] {
    let mut restarts = [Vec::new(), Vec::new()];
    let mut at = dice.time() / 4;
    let releases: &[_] = if dice.one_in(4) { &[true] } else { &[true, false, true] };
    for is_new in releases {
        for own in &mut restarts {
            let downtime = at..at + SECOND / 2;
            own.push(Restart { downtime, is_crash: false, to_new_release: Some(*is_new) });
            at += dice.seconds(&[1, 2]);
        }
        // A caller gets the refusal of the old release only after 5 seconds.
        at += dice.seconds(if *is_new { &[1, 3] } else { &[1, 8] });
    }
    for _ in 0..dice.below(3) {
        let downtime = dice.span(&[0, 3, 12]);
        let restart = Restart { downtime, is_crash: dice.one_in(2), to_new_release: None };
        for own in restarts.iter_mut().filter(|_| !dice.one_in(4)) {
            own.push(restart.clone());
        }
    }
    restarts.map(|mut restarts| {
        restarts.sort_by_key(|restart| restart.downtime.start);
        Instance { serves: true, projects: true, restarts }
    })
}
