//! The workload that a seed chooses.

use std::{collections::BTreeSet, time::Duration};

use postrider::core::Env;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The time of the faults. The work is sent within it.
pub(crate) const DURATION: Duration = Duration::from_secs(24);

pub(crate) const SENDERS: usize = 2;
pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(5);

/// A pattern or an option. Each seed combines some of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Stored,
    Delayed,
    Expiring,
    Unique,
    UntilStarted,
    Debounced,
    Cancelled,
    Limited,
    Batched,
    Scheduled,
    Events,
    Ordered,
    Outbox,
    Versioned,
    Renamed,
    Calls,
    Sagas,
}

impl Feature {
    pub(crate) const ALL: [Self; 17] = [
        Self::Stored,
        Self::Delayed,
        Self::Expiring,
        Self::Unique,
        Self::UntilStarted,
        Self::Debounced,
        Self::Cancelled,
        Self::Limited,
        Self::Batched,
        Self::Scheduled,
        Self::Events,
        Self::Ordered,
        Self::Outbox,
        Self::Versioned,
        Self::Renamed,
        Self::Calls,
        Self::Sagas,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Task,
    Event,
    Call,
    Saga,
}

/// What a limit counts together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Customer,
    Host,
    All,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rule {
    pub(crate) by: By,
    pub(crate) tasks: u32,
    /// `None` limits the tasks at once.
    pub(crate) period: Option<Duration>,
}

impl Rule {
    pub(crate) const fn key(self, item: &Item) -> u64 {
        match self.by {
            By::Customer => item.customer,
            By::Host => item.host,
            By::All => 0,
        }
    }
}

/// One piece of work, with the options of its sender and the behaviour of its handler.
#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub(crate) number: usize,
    pub(crate) kind: Kind,
    pub(crate) at: Duration,
    /// Also the key of an event, and of a unique or debounced task.
    pub(crate) customer: u64,
    pub(crate) host: u64,
    pub(crate) sender: usize,
    /// The features that are options of its submission.
    pub(crate) options: BTreeSet<Feature>,
    pub(crate) lacks_store: bool,
    pub(crate) delay: Duration,
    pub(crate) ttl: Option<Duration>,
    pub(crate) cancel_after: Duration,
    pub(crate) takes: Duration,
    pub(crate) failures: usize,
    pub(crate) postpones: bool,
    /// Whether its handler rejects it until the [repair](Plan::repair_at).
    pub(crate) is_refused: bool,
}

impl Item {
    pub(crate) fn has(&self, option: Feature) -> bool {
        self.options.contains(&option)
    }

    /// Whether an earlier task with its key can stand for it.
    pub(crate) fn is_merged(&self) -> bool {
        self.has(Feature::UntilStarted) || self.has(Feature::Debounced)
    }

    /// Whether the handler of this task commits its effect with the result.
    pub(crate) fn commits(&self) -> bool {
        self.has(Feature::Stored) && !self.has(Feature::Batched)
    }
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) features: BTreeSet<Feature>,
    pub(crate) instances: usize,
    pub(crate) concurrency: usize,
    /// Whether the consumers of a small instance prefetch little, so that a purge finds messages in the queues.
    pub(crate) has_low_prefetch: bool,
    /// Whether the first instance has the new release from the start.
    pub(crate) has_canary: bool,
    pub(crate) limits: Vec<Rule>,
    /// From this time on, no handler rejects work, and an operator redrives the dead letters.
    pub(crate) repair_at: Option<Duration>,
    pub(crate) items: Vec<Item>,
}

struct Dice(Env);

impl Dice {
    fn below(&self, end: u64) -> u64 {
        self.0.random() % end
    }

    fn one_in(&self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn millis(&self, choices: &[u64]) -> Duration {
        Duration::from_millis(self.pick(choices))
    }
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        Self::with(seed, &[])
    }

    fn with(seed: u64, required: &[Feature]) -> Self {
        let dice = Dice(Env::simulated(seed ^ 0x91a9));
        let mut features: BTreeSet<_> =
            Feature::ALL.into_iter().filter(|_| dice.below(5) < 2).collect();
        features.extend(required);
        if features.contains(&Feature::Versioned) && features.contains(&Feature::Renamed) {
            features.remove(&dice.pick(&[Feature::Versioned, Feature::Renamed]));
        }
        let mut plan = Self {
            limits: if features.contains(&Feature::Limited) { limits(&dice) } else { Vec::new() },
            features,
            instances: dice.pick(&[1, 2, 2, 2, 3, 3, 5]),
            concurrency: dice.pick(&[1, 2, 16, 16]),
            has_low_prefetch: dice.one_in(2),
            has_canary: dice.one_in(2),
            repair_at: dice.one_in(2).then(|| SECOND * dice.pick(&[10, 20, 40])),
            items: Vec::new(),
        };
        let mut at = SECOND;
        while at < DURATION - 2 * SECOND {
            plan.items.push(plan.item(&dice, at));
            // Bursts fill the prefetch, and make submissions meet.
            at += dice.millis(&[0, 1, 10, 100, 300, 700, 2_000]);
        }
        plan
    }

    /// A plan in which all tasks have keys, and many are slow, so that faults hit tasks that have twins.
    pub(crate) fn of_twins(seed: u64) -> Self {
        use Feature as F;
        let dice = Dice(Env::simulated(seed ^ 0x7715));
        let is_stored = !dice.one_in(3);
        let mut plan = Self::new(seed);
        plan.features = [F::Unique, F::UntilStarted, F::Stored, F::Cancelled, F::Expiring].into();
        plan.limits.clear();
        plan.instances = dice.pick(&[1, 1, 2]);
        plan.concurrency = 16;
        for item in &mut plan.items {
            let key = if is_stored && dice.one_in(4) { F::UntilStarted } else { F::Unique };
            item.kind = Kind::Task;
            item.options = [key].into();
            item.options.extend(is_stored.then_some(F::Stored));
            if is_stored && key == F::Unique && dice.one_in(8) {
                item.options.insert(F::Cancelled);
            }
            item.ttl = dice.one_in(6).then_some(SECOND);
            item.options.extend(item.ttl.map(|_| F::Expiring));
            item.lacks_store = false;
            item.delay = Duration::ZERO;
            item.takes = dice.millis(&[50, 800, 4_000]);
        }
        plan
    }

    /// A plan with all features that claim items in the background.
    pub(crate) fn of_claims(seed: u64) -> Self {
        Self::with(seed, &[Feature::Sagas, Feature::Limited, Feature::Scheduled])
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    fn item(&self, dice: &Dice, at: Duration) -> Item {
        use Feature as F;
        let mut kinds = vec![Kind::Task; 3];
        kinds.extend(
            (self.has(F::Events) || self.has(F::Ordered))
                .then_some([Kind::Event; 2])
                .into_iter()
                .flatten(),
        );
        kinds.extend(self.has(F::Calls).then_some(Kind::Call));
        kinds.extend(self.has(F::Sagas).then_some(Kind::Saga));
        let (kind, customer) = (dice.pick(&kinds), dice.below(3));
        let options = self.options(dice, kind, customer);
        let host = dice.below(3);
        // One slow host makes tasks wait for their second limit.
        let is_slow = self.concurrency > 2
            && host == 0
            && dice.one_in(if self.limits.len() > 1 { 3 } else { 8 });
        Item {
            number: self.items.len(),
            kind,
            at,
            customer,
            host,
            // The events of one key have an order only if they have one sender.
            sender: if kind == Kind::Event { customer } else { dice.below(6) } as usize % SENDERS,
            lacks_store: !options.contains(&F::Stored)
                && !options.contains(&F::Outbox)
                && dice.one_in(2),
            delay: dice.millis(&[300, 2_000, 9_000]) * options.contains(&F::Delayed).into(),
            ttl: options.contains(&F::Expiring).then(|| dice.millis(&[500, 1_000, 4_000, 15_000])),
            cancel_after: dice.millis(&[0, 20, 500, 3_000]),
            takes: if is_slow { 4 * SECOND } else { dice.millis(&[0, 0, 5, 50, 200, 800]) },
            failures: dice.pick(&[0, 0, 0, 0, 0, 1, 1, 2]),
            postpones: kind != Kind::Call && dice.one_in(12),
            is_refused: dice.one_in(15),
            options,
        }
    }

    fn options(&self, dice: &Dice, kind: Kind, customer: u64) -> BTreeSet<Feature> {
        use Feature as F;
        let possible: &[_] = match kind {
            Kind::Task => &[F::Stored, F::Delayed, F::Expiring, F::Batched, F::Outbox],
            // The outbox and a direct publish would overtake each other.
            Kind::Event => {
                return (self.has(F::Outbox) && customer > 0)
                    .then_some(F::Outbox)
                    .into_iter()
                    .collect();
            }
            Kind::Call | Kind::Saga => return BTreeSet::new(),
        };
        let mut options: BTreeSet<_> =
            possible.iter().copied().filter(|it| self.has(*it) && dice.one_in(2)).collect();
        let key = dice.pick(&[F::Unique, F::UntilStarted, F::Debounced]);
        if self.has(key) {
            options.insert(key);
            // Keys belong to a type, and the batch has its own.
            options.remove(&F::Batched);
        }
        if self.has(key) && key != F::Unique {
            options.insert(F::Stored);
        }
        if options.contains(&F::Debounced) {
            options.retain(|it| !matches!(it, F::Delayed | F::Expiring));
        }
        if self.has(F::Cancelled) && !self.has(key) && dice.one_in(4) {
            options.extend([F::Cancelled, F::Stored]);
        }
        options
    }
}

fn limits(dice: &Dice) -> Vec<Rule> {
    let rule = |by| match dice.one_in(3) {
        true => Rule { by, tasks: dice.pick(&[2, 5]), period: Some(SECOND) },
        false => Rule { by, tasks: dice.pick(&[1, 1, 2]), period: None },
    };
    let mut limits = vec![rule(By::Customer)];
    limits.extend((!dice.one_in(3)).then(|| rule(By::Host)));
    limits.extend(dice.one_in(4).then_some(Rule { by: By::All, tasks: 3, period: None }));
    limits
}
