//! Compares the outcomes of the sagas with the ledger, under the names of `docs/guarantees.md`.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use postrider::saga::SagaInfo;

use super::{
    ledger::{Attempt, Effect, Ledger, Race, Runner, Span, Time},
    messages::Kept,
    program::{Channel, Kind},
};

pub(super) const ALL_OR_UNDONE: &str = "all or undone";
pub(super) const EARLIER_WINS: &str = "the earlier one wins";
pub(super) const EACH_INPUT_ONCE: &str = "each input once";
pub(super) const TRUE_ANSWERS: &str = "true answers";
pub(super) const UNDO_FINDS_ITS_SAGA: &str = "an undo finds its saga";
pub(super) const NO_SILENT_WAIT: &str = "no silent wait";

pub(crate) const NAMES: [&str; 6] = [
    ALL_OR_UNDONE,
    EARLIER_WINS,
    EACH_INPUT_ONCE,
    TRUE_ANSWERS,
    UNDO_FINDS_ITS_SAGA,
    NO_SILENT_WAIT,
];

/// Times are cut to milliseconds, and a database has another clock.
const PRECISION: Duration = Duration::from_millis(20);

/// Without a deadline, the promise covers only winners that have waited this long for an instance.
const WAITING_TIME: Duration = Duration::from_secs(3);

/// The time from a worker's decision to start a task until its handler runs, if the store is slow.
const START_TIME: Duration = Duration::from_secs(11);

/// Whether another handler of the task ran beside this attempt before `time`. The first that ends then ends the task.
///
/// The times of the faults do not show this: the outbox repeats a message when a later relay runs, which can be days after a kill.
fn was_doubled_before(effect: &Effect, attempt: &Attempt, time: Time) -> bool {
    effect.overlaps.iter().any(|it| (attempt.start - PRECISION..=time).contains(it))
}

/// Times since the start, in which Postrider may not know of an attempt.
#[derive(Default)]
pub(crate) struct Faults {
    /// A process may run without its lease.
    pub(crate) cut_off: Vec<Range<Duration>>,
    /// A message may be delivered again while a process still holds it.
    pub(crate) doubled: Vec<Range<Duration>>,
}

pub(super) struct Judge<'a> {
    pub(super) ledger: &'a Ledger,
    pub(super) outcomes: &'a BTreeMap<String, SagaInfo>,
    pub(super) faults: &'a Faults,
    pub(super) started_at: Time,
    /// Whether results may be held, because they cannot be decoded. Their steps then go on.
    pub(super) holds_results: bool,
}

impl Judge<'_> {
    /// Returns the broken promises, with the reasons.
    pub(super) fn broken(&self) -> Vec<(&'static str, String)> {
        let mut broken = self.ledger.broken.clone();
        for (id, saga) in self.outcomes {
            let result = saga.result.clone().and_then(Result::ok);
            if result.is_some() && self.ledger.cancelled.contains(id) {
                broken.push((TRUE_ANSWERS, format!("{id} has completed after `cancel` was Ok")));
            }
            let kept: Option<Kept> = result.map(|it| serde_json::from_value(it).expect("keys"));
            for key in kept.iter().flatten() {
                let effect = self.ledger.effects.get(key);
                if !effect.is_some_and(Effect::is_done) && !self.ledger.answers.contains_key(key) {
                    broken.push((ALL_OR_UNDONE, format!("{id} has completed without {key}")));
                }
            }
            for (key, effect) in self.ledger.effects_below(id) {
                let why = self.fault_of(key, effect, kept.as_ref(), saga);
                broken.extend(why.map(|why| (ALL_OR_UNDONE, format!("{why}: {key} {effect:?}"))));
            }
        }
        for (key, race) in &self.ledger.races {
            let why = self.earlier_loser(race).map(|it| format!("{it} in {key}: {race:?}"));
            broken.extend(why.map(|why| (EARLIER_WINS, why)));
        }
        broken
    }

    /// Returns the promises that the outcomes have put to the test.
    pub(super) fn applied(&self) -> Vec<&'static str> {
        let Ledger { cancelled, races, .. } = self.ledger;
        let mut effects = self.outcomes.keys().flat_map(|id| self.ledger.effects_below(id));
        let promises = [
            (ALL_OR_UNDONE, effects.any(|(_, it)| it.is_done() && !it.undos.is_empty())),
            (EARLIER_WINS, races.values().any(|it| self.has_late_decision(it))),
            (TRUE_ANSWERS, cancelled.iter().any(|id| self.outcomes.contains_key(id))),
        ];
        promises.into_iter().filter_map(|(name, applies)| applies.then_some(name)).collect()
    }

    fn fault_of(
        &self,
        key: &str,
        effect: &Effect,
        kept: Option<&Kept>,
        saga: &SagaInfo,
    ) -> Option<&'static str> {
        let Ledger { sealed, answers, .. } = self.ledger;
        let is_kept = kept.is_some_and(|it| it.iter().any(|it| it == key));
        let may_remain = sealed.contains(key)
            || answers
                .keys()
                .any(|child| key.strip_prefix(child).is_some_and(|it| it.starts_with('/')));
        let is_task = effect.work.is_some_and(|it| it.kind == Kind::Task);
        // No undo waits for the handler of a task that an operator has answered after the pivot.
        let is_left = sealed.contains(key) && answers.contains_key(key);
        let is_done_after = |time: Time| {
            let is_late = |it: &Attempt| {
                it.done > Some(time + PRECISION) && !was_doubled_before(effect, it, time)
            };
            (0..effect.attempts.len())
                .any(|it| is_late(&effect.attempts[it]) && !self.is_stray(effect, it))
        };
        let starts_after =
            |time: &Time| effect.attempts.iter().any(|it| it.start > *time + START_TIME);
        Some(if is_kept && !effect.undos.is_empty() {
            "an effect of the path was undone"
        } else if effect.undos.len() > 1 && effect.is_done() && effect.has_undo() {
            "an effect was undone twice"
        } else if !is_kept
            && !may_remain
            && effect.has_undo()
            && effect.is_done()
            && effect.undos.is_empty()
        {
            "an effect remains"
        } else if effect.undos.get(key).copied().is_some_and(is_done_after) {
            "an effect follows its undo"
        } else if is_task && kept.is_none() && !is_left && saga.ended_at.is_some_and(is_done_after)
        {
            "a task runs after its saga was undone"
        } else if is_task && answers.get(key).is_some_and(starts_after) {
            "a task starts after an operator's answer"
        } else {
            return None;
        })
    }

    /// Whether Postrider cannot have known of an attempt, because its process had lost the lease or the message.
    fn is_stray(&self, effect: &Effect, index: usize) -> bool {
        let Attempt { start, done: Some(done) } = effect.attempts[index] else { return false };
        let is_in = |times: &[Range<Duration>], time: Time| {
            (time - self.started_at)
                .to_std()
                .is_ok_and(|time| times.iter().any(|it| it.contains(&time)))
        };
        let is_second = |it: &Attempt| is_in(&self.faults.doubled, it.start) && it.start <= done;
        let has_lost_lease = |times: &Range<Duration>| {
            start < self.started_at + times.end && done >= self.started_at + times.start
        };
        self.faults.cut_off.iter().any(has_lost_lease)
            || effect.undos.values().any(|it| is_in(&self.faults.cut_off, *it))
            || effect.attempts[index + 1..].iter().any(is_second)
            || (index > 0 && is_in(&self.faults.doubled, start))
    }

    fn earlier_loser(&self, race: &Race) -> Option<String> {
        let (winner, won_at) = (&race.runners[race.winner], self.time_of_winner(race)?);
        let mut losers = self.losers(race, won_at);
        let (loser, lost_at) = losers.find(|(_, at)| *at + PRECISION < won_at.earliest)?;
        Some(format!("{winner:?} ({won_at:?}) beats {loser:?} ({lost_at})"))
    }

    /// Whether a loser had also ended when an instance decided the race.
    fn has_late_decision(&self, race: &Race) -> bool {
        let won_at = self.time_of_winner(race);
        won_at.is_some_and(|it| self.losers(race, it).any(|(_, at)| at < race.decided_at))
    }

    /// Returns the losers that the promise covers, each with the latest time of its end.
    fn losers<'a>(
        &'a self,
        race: &'a Race,
        won_at: Span,
    ) -> impl Iterator<Item = (&'a Runner, Time)> {
        let has_waited = won_at.latest.is_some_and(|it| it + WAITING_TIME < race.decided_at);
        let is_deadline = |it: &Runner| matches!(it, Runner::Deadline(_));
        let covers_all = has_waited || is_deadline(&race.runners[race.winner]);
        race.runners.iter().enumerate().filter_map(move |(index, loser)| {
            let lost_at = self.time_of(loser, race)?.latest?;
            (index != race.winner && (covers_all || is_deadline(loser))).then_some((loser, lost_at))
        })
    }

    fn time_of_winner(&self, race: &Race) -> Option<Span> {
        match &race.runners[race.winner] {
            Runner::Input(_) => Some(self.ledger.inputs[*race.received.last()?].sent),
            other => self.time_of(other, race),
        }
    }

    fn time_of(&self, runner: &Runner, race: &Race) -> Option<Span> {
        match runner {
            Runner::Deadline(time) => Some(Span { earliest: *time, latest: Some(*time) }),
            // Other steps may take these inputs.
            Runner::Input(
                Channel::Event(0) | Channel::SHARED_SIGNAL | Channel::UNREADABLE_SIGNAL,
            )
            | Runner::Other => None,
            Runner::Input(channel) => {
                let mut inputs = self.ledger.inputs.iter().enumerate();
                let next = inputs.find(|(number, it)| {
                    (&it.root, it.channel) == (&race.root, *channel)
                        && !race.received.contains(number)
                });
                Some(next?.1.sent)
            }
            Runner::Awaited(key) if self.holds_results || self.ledger.answers.contains_key(key) => {
                None
            }
            Runner::Awaited(key) => self.ledger.ends.get(key).copied(),
        }
    }
}
