//! All that a seed chooses: the programs, their inputs, the downtimes, and what an operator does.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use postrider::core::Env;

use super::program::{Channel, Flaw, Kind, Node, Program, Work};

/// Inputs, cancellations and downtimes begin within this time.
pub(crate) const DURATION: Duration = Duration::from_secs(20);

/// Longer than the retention of tasks and of idempotency keys.
pub(crate) const LONG_DOWNTIME: Duration = Duration::from_secs(8 * 86_400);

/// After a long downtime, one service runs alone for this time, and deletes the expired records.
const HEAD_START: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    /// Runs the sagas that clients start.
    Parents,
    /// Runs children, tasks and calls.
    Others,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(super) cases: Vec<Case>,
    pub(super) downtimes: Vec<Downtime>,
    /// The instances of `Others` that start after this time return other types.
    pub(super) deploy_at: Option<Duration>,
    /// Of finished sagas and of idempotency keys.
    pub(super) retention: Option<Duration>,
    /// The operator looks for problems from this time on.
    pub(super) operator_from: Duration,
    /// Whether the operator answers a failed task instead of redriving it.
    pub(super) prefers_answers: bool,
    /// When the operator repairs all handlers, and redrives all dead letters.
    pub(super) redrive_at: Option<Duration>,
    pub(crate) instances: usize,
    /// How long failures are held.
    pub(super) hold_time: Duration,
    /// The position of a case, and when the operator pauses and resumes its saga.
    pub(super) pause: Option<(usize, Range<Duration>)>,
    /// Commands that the operator gives without a reason. The number selects any unfinished saga, also a child.
    pub(super) meddling: Vec<(Duration, usize, Meddling)>,
    /// Whether the service refuses undos until the operator repairs it.
    pub(super) refuses_undos: bool,
    /// The sagas that receive signals end after this number of them, and the next signal starts them again.
    pub(super) account_life: Option<u32>,
    /// Whether children before a pivot have chosen IDs.
    pub(super) chooses_ids: bool,
    /// Whether the operator restarts the sagas that were undone.
    pub(super) restarts: bool,
    /// When the broker loses the waiting tasks, and the operator declares that.
    pub(super) broker_loss_at: Option<Duration>,
}

/// None of them may change an outcome.
#[derive(Debug, Clone, Copy)]
pub(super) enum Meddling {
    /// For this time.
    Pause(Duration),
    Retry,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Downtime {
    pub(super) service: Service,
    pub(super) start: Duration,
    pub(super) end: Duration,
    pub(super) is_crash: bool,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) id: String,
    pub(super) program: Program,
    pub(super) starts_by_signal: bool,
    pub(super) inputs: Vec<Inputs>,
    pub(super) cancellation: Option<Moment>,
    /// When the operator answers a task that has not ended.
    pub(super) answer_at: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) channel: Channel,
    pub(super) joins_commit: bool,
    pub(super) times: Vec<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Moment {
    At(Duration),
    /// When the saga has begun this number of attempts.
    Attempt(usize),
}

impl Plan {
    /// On a real clock, the only downtime is that of the parents, for the time of the inputs.
    pub(crate) fn new(seed: u64, sagas: usize, has_real_clock: bool) -> Self {
        let dice = Dice { env: Env::simulated(seed ^ 0x5a6a), has_real_clock };
        let mut downtimes = dice.downtimes();
        let deploy_at = dice.one_in(4).then(|| dice.time() / 4);
        downtimes.extend(deploy_at.map(|at| Downtime {
            service: Service::Others,
            start: at,
            end: at,
            is_crash: false,
        }));
        let last = downtimes.iter().map(|it| it.end).max().unwrap_or_default();
        Self {
            cases: (0..sagas).map(|number| dice.case(format!("saga-{number}"))).collect(),
            deploy_at,
            retention: dice.one_in(2).then_some(Duration::from_secs(20)),
            operator_from: if dice.one_in(3) { Duration::ZERO } else { last },
            prefers_answers: dice.one_in(3),
            redrive_at: dice.one_in(3).then(|| dice.time() * 2),
            instances: 1 + dice.below(2) as usize,
            hold_time: Duration::from_secs(dice.pick(&[0, 0, 8, 30])),
            pause: dice.one_in(2).then(|| {
                let start = dice.time() / 2;
                (dice.below(sagas as u64) as usize, start..start + dice.time())
            }),
            meddling: dice.meddling(),
            refuses_undos: dice.one_in(6),
            account_life: dice.one_in(2).then(|| 1 + dice.below(3) as u32),
            chooses_ids: dice.one_in(3),
            restarts: dice.one_in(3) && !has_real_clock,
            broker_loss_at: (dice.one_in(6) && !has_real_clock).then(|| dice.time()),
            downtimes,
        }
    }

    pub(super) fn last_downtime_ends(&self) -> Duration {
        self.downtimes.iter().map(|it| it.end).max().unwrap_or_default()
    }
}

struct Dice {
    env: Env,
    has_real_clock: bool,
}

impl Dice {
    fn below(&self, end: u64) -> u64 {
        self.env.random() % end
    }

    fn one_in(&self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn time(&self) -> Duration {
        DURATION.mul_f64(self.env.random_unit())
    }

    fn downtimes(&self) -> Vec<Downtime> {
        let start = self.time() / 2;
        let (one, other) =
            self.pick(&[(Service::Parents, Service::Others), (Service::Others, Service::Parents)]);
        let is_crash = self.one_in(2);
        let down = |service, length| Downtime { service, start, end: start + length, is_crash };
        let short = Duration::from_secs(self.pick(&[15, 40, 100]));
        match (self.has_real_clock, self.below(6)) {
            (true, _) => vec![down(Service::Parents, DURATION)],
            (_, 0) => Vec::new(),
            (_, 1) => vec![down(one, LONG_DOWNTIME), down(other, LONG_DOWNTIME + HEAD_START)],
            (_, 2) => vec![down(one, short), down(other, short)],
            (_, 3) => vec![down(Service::Others, short)],
            _ => vec![down(Service::Parents, short)],
        }
    }

    fn meddling(&self) -> Vec<(Duration, usize, Meddling)> {
        let command = |_| {
            let command = self.pick(&[Meddling::Pause(self.time() / 4), Meddling::Retry]);
            (self.time(), self.below(100) as usize, command)
        };
        (0..self.pick(&[0, 0, 12])).map(command).collect()
    }

    fn case(&self, id: String) -> Case {
        let mut writer = Writer { dice: self, waits: BTreeMap::new(), channels: 0 };
        let program = writer.program(Place { depth: 0, rounds: 1, is_root: true });
        let inputs = writer.waits.into_iter().map(|(channel, count)| {
            let mut times: Vec<_> = (0..count).map(|_| self.time()).collect();
            times.sort();
            Inputs { channel, joins_commit: self.one_in(3), times }
        });
        let moment =
            self.pick(&[Moment::At(self.time()), Moment::Attempt(1 + self.below(3) as usize)]);
        Case {
            id,
            program,
            starts_by_signal: self.one_in(5),
            inputs: inputs.collect(),
            cancellation: self.one_in(3).then_some(moment),
            answer_at: self.one_in(4).then(|| self.time()),
        }
    }
}

/// Writes a program, and counts the inputs that it may need.
struct Writer<'a> {
    dice: &'a Dice,
    waits: BTreeMap<Channel, usize>,
    channels: u32,
}

#[derive(Clone, Copy)]
struct Place {
    depth: u32,
    /// How often the surrounding loops run a node.
    rounds: usize,
    is_root: bool,
}

impl Place {
    const fn deeper(self) -> Self {
        Self { depth: self.depth + 1, ..self }
    }
}

impl Writer<'_> {
    fn program(&mut self, place: Place) -> Program {
        let dice = self.dice;
        let rarity = if place.is_root { 4 } else { 8 };
        let (mut body, fails) = (self.some(1, place, Self::node), dice.one_in(6));
        // The retention of its children ends before it undoes them.
        body.extend(
            (fails && !dice.has_real_clock && dice.one_in(3)).then_some(Node::Sleep(100_000)),
        );
        let forward = |writer: &mut Self, place: Place| match place.depth < 2 && dice.one_in(5) {
            true => writer.child(place, false),
            false => Node::Work(Work { has_undo: false, ..writer.work(2) }),
        };
        let after_pivot = dice.one_in(rarity).then(|| self.some(1, place, forward));
        let continues = place.depth < 2 && dice.one_in(2 * rarity);
        Program {
            body: Node::Sequence(body),
            fails,
            after_pivot: after_pivot.unwrap_or_default(),
            next_run: continues.then(|| Box::new(self.program(place.deeper()))),
        }
    }

    fn some(&mut self, min: u64, at: Place, write: impl Fn(&mut Self, Place) -> Node) -> Vec<Node> {
        (0..min + self.dice.below(2)).map(|_| write(self, at.deeper())).collect()
    }

    fn node(&mut self, place: Place) -> Node {
        match self.dice.below(if place.depth < 4 { 18 } else { 7 }) {
            0..4 => Node::Work(self.work(6)),
            4 | 5 => self.wait(place),
            6 => self.sleep(),
            7..10 => self.child(place, self.dice.one_in(3)),
            10 => Node::Join(self.some(2, place, Self::node)),
            11 => {
                let channel = self.shared_channel(place);
                Node::Join(self.some(2, place, |it, place| it.wait_on(channel, place)))
            }
            12..15 => self.race(place),
            15 if place.rounds == 1 => {
                let rounds = 2 + self.dice.below(2) as usize;
                Node::Loop(rounds, Box::new(self.node(Place { rounds, ..place.deeper() })))
            }
            16 => Node::Tolerate(Box::new(Node::Sequence(self.some(1, place, Self::node)))),
            _ => Node::Sequence(self.some(2, place, Self::node)),
        }
    }

    /// One in `rarity` has a flaw.
    fn work(&self, rarity: u64) -> Work {
        let dice = self.dice;
        let flaw = dice.pick(&[Flaw::Rejects, Flaw::Breaks, Flaw::Stumbles]);
        Work {
            kind: dice.pick(&[Kind::Call, Kind::Local, Kind::Task, Kind::Task, Kind::Signal]),
            millis: dice.pick(&[0, 200, 200, 3_000]),
            has_undo: !dice.one_in(4),
            flaw: dice.one_in(rarity).then_some(flaw),
        }
    }

    fn sleep(&self) -> Node {
        Node::Sleep(self.dice.pick(&[500, 2_000, 12_000, 20_000]))
    }

    fn child(&mut self, place: Place, has_undo: bool) -> Node {
        let program = self.program(Place { is_root: false, ..place });
        Node::Child { program: Box::new(program), has_undo }
    }

    fn race(&mut self, place: Place) -> Node {
        let mut runners = self.some(1, place, Self::runner);
        if runners.len() == 1 || self.dice.one_in(2) {
            runners.push(self.sleep());
            let hanging = Work { kind: Kind::Task, flaw: Some(Flaw::Hangs), ..self.work(1) };
            runners.extend(self.dice.one_in(8).then_some(Node::Work(hanging)));
        }
        let first = self.dice.below(runners.len() as u64) as usize;
        runners.rotate_left(first);
        Node::Race(runners)
    }

    fn runner(&mut self, place: Place) -> Node {
        let free = Channel::RACING_SIGNALS.into_iter().find(|it| !self.waits.contains_key(it));
        match (self.dice.below(9), free) {
            (0 | 1, _) => Node::Work(Work { kind: Kind::Task, ..self.work(8) }),
            (2, _) => self.node(place),
            (3, _) => self.child(place, self.dice.one_in(3)),
            (8, _) => Node::Work(Work { millis: 3_000, ..self.work(8) }),
            (4, Some(signal)) if place.is_root => self.wait_on(signal, place),
            (5, _) if place.is_root && place.rounds == 1 => {
                self.channels += 1;
                self.wait_on(Channel::BriefEvent(self.channels), place)
            }
            _ => {
                self.channels += 1;
                self.wait_on(Channel::Event(self.channels), place)
            }
        }
    }

    fn shared_channel(&self, place: Place) -> Channel {
        if place.is_root && self.dice.one_in(3) {
            Channel::SHARED_SIGNAL
        } else {
            Channel::Event(0)
        }
    }

    fn wait(&mut self, place: Place) -> Node {
        self.channels += 1;
        let channel = match self.dice.below(8) {
            0 | 1 if place.is_root && place.rounds == 1 => Channel::BriefEvent(self.channels),
            2 if place.is_root => Channel::UNREADABLE_SIGNAL,
            _ => self.shared_channel(place),
        };
        self.wait_on(channel, place)
    }

    fn wait_on(&mut self, channel: Channel, place: Place) -> Node {
        *self.waits.entry(channel).or_default() += place.rounds;
        Node::Wait(channel)
    }
}
