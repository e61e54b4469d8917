//! The promises about when a task starts.

use std::time::Duration;

use postrider::{StoredStatus, dead_letters::DeadReason, error::codes};
use postrider_testkit::simulation::Fault;

use super::{Case, keys};
use crate::{
    applied::note_if,
    history::{Role, Run},
    plan::{Feature, Item, Kind, SECOND},
};

/// A start takes a few calls of the store.
const STARTING_TIME: Duration = Duration::from_millis(1_200);

/// How long a task may wait although its limits and a handler are free.
const MAX_IDLE_WAIT: Duration = Duration::from_millis(2_500);

/// A unique task that waits for its twin looks at the key again after this time.
const MAX_TWIN_DELAY: Duration = Duration::from_secs(5);

fn first_run<'a>(case: &Case<'a>, item: &Item) -> Option<&'a Run> {
    case.facts.runs_of(item.number, Role::Worker).next()
}

/// Whether a task was due at `time`, but has started later.
fn waits_at(case: &Case<'_>, item: &Item, time: Duration) -> bool {
    let accepted = case.facts.submissions[&item.number].ended;
    accepted.is_some_and(|it| it + item.delay + STARTING_TIME < time)
        && first_run(case, item).is_some_and(|run| run.start > time)
}

fn has_expired(case: &Case<'_>, item: &Item) -> bool {
    let error = case.record(item).and_then(|task| task.error.as_ref());
    let letter = case.reports.dead_letter(item.number, Role::Worker);
    error.is_some_and(|it| it.code() == codes::EXPIRED)
        || letter.is_some_and(|it| {
            it.reason() == DeadReason::Expired || it.code() == Some(codes::EXPIRED)
        })
}

pub(super) fn expiry(case: &Case<'_>) -> Result<(), String> {
    for (item, sent) in case.sent(Kind::Task) {
        let Some(ttl) = item.ttl else { continue };
        let Some(run) = first_run(case, item) else {
            note_if(has_expired(case, item), "expiry");
            continue;
        };
        let has_wrong_clock =
            item.lacks_store && case.has_fault(&[Fault::WrongClock], sent.began..run.start);
        // The run also serves the duplicates that have joined the task, and lasts as long as any of them.
        let mut joined = case.sent(Kind::Task).filter(|(other, its)| {
            let is_duplicate =
                case.record(other).is_some_and(|it| it.status == StoredStatus::Duplicate);
            other.number != item.number
                && [item, other].iter().all(|it| it.has(Feature::UntilStarted))
                && other.customer == item.customer
                && (sent.began..run.start).contains(&its.began)
                && (is_duplicate || !its.is_accepted() || its.id() == sent.id())
        });
        let lasts = |ttl, item: &Item, began| run.start <= began + item.delay + ttl + STARTING_TIME;
        let is_in_time = lasts(ttl, item, sent.began)
            || joined.any(|(other, its)| other.ttl.is_none_or(|ttl| lasts(ttl, other, its.began)));
        case.require(is_in_time || has_wrong_clock, "a task has started too late", &[item])?;
    }
    Ok(())
}

pub(super) fn delay(case: &Case<'_>) -> Result<(), String> {
    let pairs = keys::pairs(case, Feature::UntilStarted);
    for (item, sent) in case.sent(Kind::Task) {
        let Some(run) = first_run(case, item) else { continue };
        // A duplicate gives its earlier time to the waiting task.
        let twins = pairs.iter().filter(|((it, _), _)| it.number == item.number);
        let times = twins.map(|(_, (twin, sent))| sent.began + twin.delay);
        case.require(
            run.start >= times.fold(sent.began + item.delay, Duration::min),
            "a task has started too early",
            &[item],
        )?;
        note_if(!item.delay.is_zero(), "delay");
    }
    Ok(())
}

pub(super) fn limits(case: &Case<'_>) -> Result<(), String> {
    let runs = || case.facts.runs.iter().filter(|run| run.role == Role::Worker);
    let item = |run: &Run| &case.plan.items[run.number];
    for (rule, run) in case.plan.limits.iter().flat_map(|rule| runs().map(move |run| (rule, run))) {
        let counts = |other: &&Run| match rule.period {
            _ if other.index > run.index || rule.key(item(other)) != rule.key(item(run)) => false,
            // The start of a task in a batch counts when it joins.
            Some(_) if item(other).has(Feature::Batched) => false,
            Some(period) => other.start + period > run.start,
            None => other.index == run.index || other.end > run.start,
        };
        let counted: Vec<_> = runs().filter(counts).map(item).collect();
        let holds = counted.len() <= rule.tasks as usize;
        case.require(holds, &format!("a limit is exceeded: {rule:?}"), &counted)?;
        let mut peers = runs().map(item).filter(|it| rule.key(it) == rule.key(item(run)));
        let is_full = counted.len() == rule.tasks as usize;
        note_if(is_full && peers.any(|it| waits_at(case, it, run.start)), "limits");
    }
    Ok(())
}

pub(super) fn no_blocking(case: &Case<'_>) -> Result<(), String> {
    // A task in a batch holds its permits before it starts, and until the whole batch has ended.
    if case.plan.concurrency < 16 || case.plan.has(Feature::Batched) {
        return Ok(());
    }
    let runs = || case.facts.runs.iter().filter(|run| run.role == Role::Worker);
    for (item, sent) in case.sent(Kind::Task) {
        let (Some(run), Some(accepted)) = (first_run(case, item), sent.ended) else { continue };
        if !sent.is_accepted() || sent.is_new || item.is_merged() || item.has(Feature::Outbox) {
            continue;
        }
        let is_free = |from: Duration| {
            let until = from + MAX_IDLE_WAIT;
            let has_room = case.plan.limits.iter().all(|rule| {
                let is_near = |other: &&Run| {
                    rule.key(&case.plan.items[other.number]) == rule.key(item)
                        && other.start <= until
                        && other.end.saturating_add(rule.period.unwrap_or_default()) >= from
                };
                runs().filter(is_near).count() < rule.tasks as usize
            });
            let has_twin = runs().any(|twin| {
                let other = &case.plan.items[twin.number];
                item.has(Feature::Unique)
                    && other.has(Feature::Unique)
                    && other.customer == item.customer
                    && twin.start <= until
                    && twin.end.saturating_add(MAX_TWIN_DELAY) >= from
            });
            has_room && !has_twin && case.is_calm(from..until)
        };
        let times = (0..).map(|step| accepted + item.delay + step * SECOND / 2);
        let mut times = times.take_while(|from| *from + MAX_IDLE_WAIT < run.start);
        if let Some(from) = times.find(|from| is_free(*from)) {
            let limits = &case.plan.limits;
            let why = format!(
                "a task has waited although its limits were free from {from:?}: {limits:?}"
            );
            return case.require(false, &why, &[item]);
        }
        let due = accepted + item.delay;
        let has_overtaken =
            |(other, _): (&Item, _)| waits_at(case, other, due) && waits_at(case, other, run.start);
        note_if(
            !case.plan.limits.is_empty()
                && case.is_calm(due..run.start)
                && case.sent(Kind::Task).any(has_overtaken),
            "no blocking",
        );
    }
    Ok(())
}
