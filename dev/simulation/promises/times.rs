//! The promises about when a task starts.

use std::time::Duration;

use postrider_testkit::simulation::Fault;

use super::Case;
use crate::{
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

pub(super) fn expiry(case: &Case<'_>) -> Result<(), String> {
    for (item, sent) in case.sent(Kind::Task) {
        let (Some(ttl), Some(run)) = (item.ttl, first_run(case, item)) else { continue };
        let has_wrong_clock =
            item.lacks_store && case.has_fault(&[Fault::WrongClock], sent.began..run.start);
        let is_in_time = run.start <= sent.began + item.delay + ttl + STARTING_TIME;
        case.require(is_in_time || has_wrong_clock, "a task has started too late", &[item])?;
    }
    Ok(())
}

pub(super) fn delay(case: &Case<'_>) -> Result<(), String> {
    for (item, sent) in case.sent(Kind::Task) {
        let is_due = first_run(case, item).is_none_or(|run| run.start >= sent.began + item.delay);
        case.require(is_due, "a task has started too early", &[item])?;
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
    }
    Ok(())
}
