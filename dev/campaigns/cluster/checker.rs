//! Judges the record of a run, without I/O or clocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use crate::cluster::record::{CLIENTS, Fact, Id, Instance, Outage, Pattern, Record};

/// An instance that handles these should be ready, and one that is ready should handle them.
const NEEDED_FOR_READINESS: [Pattern; 2] = [Pattern::Calls, Pattern::Tasks];

/// The instances take turns with these, so the results of one could hide that another has stopped.
const SHARED: [Pattern; 3] = [Pattern::Calls, Pattern::Tasks, Pattern::Cancellation];

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// For each pattern and client.
    pub(crate) without_result: Duration,
    /// For each instance, also from its start.
    pub(crate) without_work: Duration,
    /// Is added to both for [`Pattern::Configuration`].
    pub(crate) extra_for_settings: Duration,
    /// From accepting to handling, for each message after the last outage. Consumers that a node has kept would hold some.
    pub(crate) delay_after_return: Duration,
    pub(crate) wrong_readiness: Duration,
    pub(crate) sagas_may_fail: bool,
}

impl Limits {
    pub(crate) const OUTAGE: Self = Self {
        without_result: Duration::from_secs(15),
        without_work: Duration::from_secs(15),
        extra_for_settings: Duration::ZERO,
        delay_after_return: Duration::MAX,
        wrong_readiness: Duration::from_secs(10),
        sagas_may_fail: true,
    };

    /// Each request that reaches for a silent node can take the 7 seconds of Erlang's attempt to connect. Publishing a setting
    /// needs several requests in a row, and starting an instance needs dozens.
    pub(crate) const SILENCE: Self = Self {
        without_work: Duration::from_secs(30),
        extra_for_settings: Duration::from_secs(7),
        delay_after_return: Duration::from_secs(25),
        ..Self::OUTAGE
    };

    pub(crate) const DRAIN: Self =
        Self { without_result: Duration::from_secs(5), sagas_may_fail: false, ..Self::OUTAGE };

    /// For busy machines. Results during the outage are still required.
    pub(crate) const UNTIMED: Self = Self {
        without_result: Duration::MAX,
        without_work: Duration::MAX,
        wrong_readiness: Duration::MAX,
        ..Self::OUTAGE
    };
}

#[derive(Debug, Default)]
pub(crate) struct PatternRow {
    pub(crate) accepted: usize,
    /// Errors that the client has received. They are not losses.
    pub(crate) failed: usize,
    pub(crate) lost: usize,
    pub(crate) repeated: usize,
    pub(crate) reordered: usize,
    /// Handlers that started while another one had their key.
    pub(crate) overlapping: usize,
    pub(crate) without_result: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct InstanceRow {
    pub(crate) without_work: Duration,
    pub(crate) wrongly_ready: Duration,
    pub(crate) wrongly_unready: Duration,
}

#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) patterns: BTreeMap<Pattern, PatternRow>,
    pub(crate) instances: BTreeMap<Instance, InstanceRow>,
    /// Empty if the run has passed.
    pub(crate) violations: Vec<String>,
}

#[derive(Debug, Default)]
struct Message {
    sent: Vec<Duration>,
    accepted: Option<Duration>,
    failures: usize,
    handled: Vec<(Duration, Instance)>,
}

impl Message {
    fn first_handled(&self, by: Option<Instance>) -> Option<Duration> {
        let mut handled = self.handled.iter();
        handled.find(|(_, instance)| by.is_none_or(|by| by == *instance)).map(|(time, _)| *time)
    }

    fn is_pending(&self) -> bool {
        self.accepted.is_none() && self.failures < self.sent.len()
    }
}

#[derive(Debug, Default)]
struct Life {
    start: Duration,
    /// The start of its shutdown.
    stop: Option<Duration>,
    readiness: Vec<(Duration, bool)>,
    disconnections: Vec<Duration>,
}

/// Messages that must have results on their own. `None` stands for any client or instance.
#[derive(Debug, Clone, Copy)]
struct Lane {
    pattern: Pattern,
    client: Option<u8>,
    instance: Option<Instance>,
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.pattern)?;
        self.client.map_or(Ok(()), |client| write!(f, " of client {client}"))?;
        self.instance.map_or(Ok(()), |instance| write!(f, " in instance {instance}"))
    }
}

/// A record by message and instance.
#[derive(Debug)]
pub(crate) struct History<'a> {
    record: &'a Record,
    messages: BTreeMap<Id, Message>,
    lives: BTreeMap<Instance, Life>,
}

impl<'a> History<'a> {
    pub(crate) fn new(record: &'a Record) -> Self {
        let mut messages = BTreeMap::<Id, Message>::new();
        let mut lives = BTreeMap::<Instance, Life>::new();
        for &(time, ref fact) in record {
            match *fact {
                Fact::Sent(id) => messages.entry(id).or_default().sent.push(time),
                Fact::Accepted(id) => messages.entry(id).or_default().accepted = Some(time),
                Fact::Failed(id, _) => messages.entry(id).or_default().failures += 1,
                Fact::Handled(id, by) => messages.entry(id).or_default().handled.push((time, by)),
                Fact::Starting(instance) => lives.entry(instance).or_default().start = time,
                Fact::Stopping(instance) => lives.entry(instance).or_default().stop = Some(time),
                Fact::Ready(instance, is_ready) => {
                    lives.entry(instance).or_default().readiness.push((time, is_ready));
                }
                Fact::Disconnected(instance) => {
                    lives.entry(instance).or_default().disconnections.push(time);
                }
                Fact::Entered(..) | Fact::Left(..) | Fact::StartFailed(..) | Fact::Note(_) => {}
            }
        }
        Self { record, messages, lives }
    }

    fn messages(&self, pattern: Pattern) -> impl Iterator<Item = (&Id, &Message)> {
        let id = |client, number| Id { pattern, client, number };
        self.messages.range(id(0, 0)..=id(u8::MAX, u32::MAX))
    }

    fn lanes(&self) -> Vec<Lane> {
        let mut lanes = Vec::new();
        for pattern in Pattern::ALL {
            let instances = self.lives.keys().copied().map(Some);
            for client in CLIENTS.map(Some) {
                let lane = |instance| Lane { pattern, client, instance };
                if pattern.is_broadcast() {
                    lanes.extend(instances.clone().map(lane));
                } else {
                    lanes.push(lane(None));
                }
            }
            if SHARED.contains(&pattern) {
                lanes.extend(instances.map(|instance| Lane { pattern, client: None, instance }));
            }
        }
        lanes
    }

    /// Returns when each message was sent, and when it was both accepted and handled.
    fn results(&self, lane: Lane) -> impl Iterator<Item = (Duration, Duration)> {
        let messages = self.messages(lane.pattern);
        let own = messages.filter(move |(id, _)| lane.client.is_none_or(|own| own == id.client));
        own.filter_map(move |(_, message)| {
            let result = message.accepted?.max(message.first_handled(lane.instance)?);
            Some((*message.sent.first()?, result))
        })
    }

    /// Names what has no result up to `until` for a message sent after `from`, and the instances that are then not ready.
    pub(crate) fn unrecovered(&self, from: Duration, until: Duration) -> Vec<String> {
        let is_alive = |instance: &Instance| {
            let life = &self.lives[instance];
            life.start <= until && life.end(until) == until
        };
        let has_result = |lane| self.results(lane).any(|(sent, at)| sent >= from && at <= until);
        let lanes = self.lanes().into_iter().filter(|lane| lane.instance.iter().all(is_alive));
        let silent = lanes.filter(|lane| !has_result(*lane)).map(|lane| lane.to_string());
        // Any moment counts, because readiness has its own limits.
        let was_ready = |life: &Life| {
            let periods = periods(&life.readiness, until);
            periods.iter().any(|&(begin, end, is_ready)| is_ready && begin <= until && end >= from)
        };
        let unready = self.lives.iter().filter(|(id, life)| is_alive(id) && !was_ready(life));
        silent.chain(unready.map(|(id, _)| format!("readiness of instance {id}"))).collect()
    }

    /// Returns the messages that were accepted but not handled, and the operations that have not ended.
    pub(crate) fn lost(&self) -> Vec<Id> {
        let lost = self.messages.iter().filter(|(id, message)| match id.pattern {
            _ if message.is_pending() => true,
            _ if message.accepted.is_none() => false,
            // A later value replaces an earlier one, and a cancelled task need not start.
            Pattern::Discovery | Pattern::Configuration | Pattern::Cancellation => false,
            Pattern::EphemeralEvents => self.lives.iter().any(|(instance, life)| {
                life.is_subscribed_at(message.sent[0])
                    && message.first_handled(Some(*instance)).is_none()
            }),
            _ => message.handled.is_empty(),
        });
        lost.map(|(id, _)| *id).collect()
    }

    fn longest_delay(&self, pattern: Pattern, from: Duration) -> Duration {
        let delays = self.messages(pattern).filter_map(|(_, message)| {
            let accepted = message.accepted.filter(|accepted| *accepted >= from)?;
            message.first_handled(None)?.checked_sub(accepted)
        });
        delays.max().unwrap_or_default()
    }

    fn reordered(&self, pattern: Pattern) -> usize {
        let mut sequences = BTreeMap::<_, Vec<Id>>::new();
        for (_, fact) in self.record {
            if let &Fact::Handled(id, instance) = fact
                && id.pattern == pattern
            {
                let receiver = pattern.is_broadcast().then_some(instance);
                sequences.entry((id.client, receiver)).or_default().push(id);
            }
        }
        // The broker may store the first copy of such a message late. The relay does not report its attempts.
        let has_copies = |id: &Id| pattern == Pattern::Outbox || self.messages[id].sent.len() > 1;
        let mut reordered = 0;
        for sequence in sequences.values() {
            let (mut seen, mut previous) = (BTreeSet::new(), None::<Id>);
            for &id in sequence {
                let is_late = seen.last().is_some_and(|highest| id < *highest);
                let is_new = seen.insert(id);
                // `1 2 1 2 3` is in order, but `1 2 1 3` leaves out the effect of 2.
                let skips = previous.is_some_and(|previous| {
                    let mut skipped = seen.range(previous..).skip(1);
                    !has_copies(&previous) && skipped.next().is_some_and(|next| *next < id)
                });
                reordered += usize::from(skips || is_late && (is_new || pattern.is_broadcast()));
                previous = Some(id);
            }
        }
        reordered
    }

    fn overlapping(&self, pattern: Pattern) -> usize {
        let mut running = BTreeMap::<u8, usize>::new();
        let mut overlapping = 0;
        for (_, fact) in self.record {
            match fact {
                Fact::Entered(id, _) if id.pattern == pattern => {
                    let handlers = running.entry(id.client).or_default();
                    overlapping += usize::from(*handlers > 0);
                    *handlers += 1;
                }
                Fact::Left(id, _) if id.pattern == pattern => {
                    *running.entry(id.client).or_default() -= 1;
                }
                _ => {}
            }
        }
        overlapping
    }

    fn counts(&self, pattern: Pattern, lost: &[Id]) -> PatternRow {
        let mut row = PatternRow {
            lost: lost.iter().filter(|id| id.pattern == pattern).count(),
            reordered: if pattern.is_ordered() { self.reordered(pattern) } else { 0 },
            overlapping: self.overlapping(pattern),
            ..PatternRow::default()
        };
        for (_, message) in self.messages(pattern) {
            let receiver =
                |&(_, instance): &(_, Instance)| pattern.is_broadcast().then_some(instance);
            let receivers: BTreeSet<_> = message.handled.iter().map(receiver).collect();
            row.accepted += usize::from(message.accepted.is_some());
            row.failed += message.failures;
            row.repeated += message.handled.len() - receivers.len();
        }
        row
    }

    fn readiness(&self, instance: Instance, window: &Window<'_>) -> InstanceRow {
        let work = NEEDED_FOR_READINESS.map(|pattern| {
            let handled = self.messages(pattern).flat_map(|(_, message)| &message.handled);
            handled
                .filter(|(_, by)| *by == instance)
                .map(|(time, _)| *time)
                .collect::<BTreeSet<_>>()
        });
        let mut row = InstanceRow::default();
        let life = &self.lives[&instance];
        for (begin, end, is_ready) in periods(&life.readiness, life.end(window.end)) {
            if is_ready {
                for times in &work {
                    row.wrongly_ready =
                        row.wrongly_ready.max(window.longest_gap(times, begin, end));
                }
                continue;
            }
            let [calls, tasks] = work.each_ref().map(|times| times.range(begin..=end));
            let first = calls.clone().next().zip(tasks.clone().next()).map(|(a, b)| *a.max(b));
            let last = calls.last().zip(tasks.last()).map(|(a, b)| *a.min(b));
            if let Some((first, last)) = first.zip(last) {
                row.wrongly_unready = row.wrongly_unready.max(window.counted(first, last));
            }
        }
        row
    }
}

impl Life {
    fn end(&self, at_most: Duration) -> Duration {
        self.stop.map_or(at_most, |stop| stop.min(at_most))
    }

    /// Whether the instance had started by then, and kept its connection to the end. Ephemeral events are only promised to those.
    fn is_subscribed_at(&self, time: Duration) -> bool {
        self.disconnections.is_empty()
            && self.stop.is_none()
            && self.readiness.iter().any(|&(since, is_ready)| is_ready && since <= time)
    }
}

/// Returns the begin, end and value of each period between changes.
fn periods(changes: &[(Duration, bool)], end: Duration) -> Vec<(Duration, Duration, bool)> {
    let ends = changes.iter().skip(1).map(|(time, _)| *time).chain([end]);
    changes.iter().zip(ends).map(|(&(begin, value), end)| (begin, end.max(begin), value)).collect()
}

/// The time that is measured: from the first outage until the clients stop.
struct Window<'a> {
    outages: &'a [Outage],
    end: Duration,
}

impl Window<'_> {
    /// Returns how much of a period counts towards a limit.
    fn counted(&self, begin: Duration, end: Duration) -> Duration {
        let mut begin = begin.max(self.outages.first().map_or(Duration::ZERO, |first| first.begin));
        let end = end.min(self.end);
        let mut before = Duration::ZERO;
        for outage in self.outages {
            if begin < outage.detected && end > outage.begin && outage.begin < outage.detected {
                before = before.max(outage.begin.saturating_sub(begin));
                begin = outage.detected;
            }
        }
        before.max(end.saturating_sub(begin))
    }

    fn longest_gap(&self, times: &BTreeSet<Duration>, begin: Duration, end: Duration) -> Duration {
        let inner = times.range(begin..=end.max(begin)).copied();
        let gaps = [begin].into_iter().chain(inner.clone()).zip(inner.chain([end]));
        gaps.map(|(begin, end)| self.counted(begin, end)).max().unwrap_or_default()
    }
}

/// Checks a run whose clients stopped sending at `end`.
pub(crate) fn check(record: &Record, outages: &[Outage], end: Duration, limits: Limits) -> Report {
    let (history, window) = (History::new(record), Window { outages, end });
    let lost = history.lost();
    let mut patterns = BTreeMap::from(Pattern::ALL.map(|each| (each, history.counts(each, &lost))));
    let mut instances: BTreeMap<_, _> =
        history.lives.keys().map(|&each| (each, history.readiness(each, &window))).collect();
    let mut violations = Vec::new();
    let mut limit = |what: String, time: Duration, limit: Duration| {
        if time > limit {
            violations.push(format!("{what} for {time:.1?}; the limit is {limit:?}"));
        }
    };

    for lane in history.lanes() {
        let extra = limits.extra_for_settings * u32::from(lane.pattern == Pattern::Configuration);
        let results = history.results(lane).map(|(_, at)| at).collect();
        let start = lane.instance.map_or(Duration::ZERO, |each| history.lives[&each].start);
        let end = lane.instance.map_or(end, |each| history.lives[&each].end(end));
        let gap = window.longest_gap(&results, start, end);
        // The time until a new instance has its first result says nothing about the pattern.
        let first = results.first().copied().filter(|_| lane.instance.is_some());
        if lane.client.is_some() && (first.is_some() || lane.instance.is_none()) {
            let gap = window.longest_gap(&results, first.unwrap_or(start), end);
            let row = patterns.get_mut(&lane.pattern).expect("all patterns");
            row.without_result = row.without_result.max(gap);
            limit(format!("{lane}: no result"), gap, limits.without_result.saturating_add(extra));
        }
        if let Some(row) = lane.instance.and_then(|each| instances.get_mut(&each)) {
            row.without_work = row.without_work.max(gap);
            limit(format!("{lane}: no work"), gap, limits.without_work.saturating_add(extra));
        }
    }
    let returned = outages.last().map_or(end, |last| last.end);
    for pattern in Pattern::ALL {
        let delay = history.longest_delay(pattern, returned);
        limit(format!("{pattern:?}: a message waited"), delay, limits.delay_after_return);
    }
    for (instance, row) in &instances {
        let wrong = limits.wrong_readiness;
        limit(format!("instance {instance}: ready without work"), row.wrongly_ready, wrong);
        limit(format!("instance {instance}: working but not ready"), row.wrongly_unready, wrong);
    }

    violations.extend(lost.iter().map(|id| format!("lost: {id:?}")));
    for (pattern, row) in &patterns {
        let must_succeed = *pattern == Pattern::Sagas && !limits.sagas_may_fail;
        let failed = if must_succeed { row.failed } else { 0 };
        let counts =
            [(row.reordered, "reordered"), (row.overlapping, "overlapping"), (failed, "failed")];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        violations.extend(counts.map(|(count, what)| format!("{pattern:?}: {count} {what}")));
    }
    for outage in outages {
        let unrecovered = history.unrecovered(outage.complete, outage.end).into_iter();
        violations.extend(unrecovered.map(|what| format!("{what}: none while the node was gone")));
    }
    for (_, fact) in record {
        if let Fact::StartFailed(instance, error) = fact {
            violations.push(format!("instance {instance} did not start: {error}"));
        }
    }
    Report { patterns, instances, violations }
}

#[cfg(test)]
mod tests;
