//! The promises of unique and debounced tasks.

use std::time::Duration;

use postrider::{StoredStatus, error::codes};
use postrider_testkit::simulation::Fault;

use super::Case;
use crate::{
    applied::{note, note_if},
    history::{Answer, Role, Submission},
    plan::{Feature, Item, Kind},
};

/// A purge has taken the message of a task that had started, and another task with its key has followed.
pub(crate) const LOST_TWIN: &str = "a lost twin";

type Sent<'a> = (&'a Item, &'a Submission);

/// Returns the pairs of different tasks with this option and the same key, in both orders.
pub(super) fn pairs<'a>(case: &Case<'a>, option: Feature) -> Vec<(Sent<'a>, Sent<'a>)> {
    let tasks = case.sent(Kind::Task).filter(|(item, _)| item.has(option));
    let pairs = tasks.clone().flat_map(|a| tasks.clone().map(move |b| (a, b)));
    let shares_key = |a: &Item, b: &Item| {
        a.customer == b.customer && a.has(Feature::Stored) == b.has(Feature::Stored)
    };
    pairs.filter(|((a, _), (b, _))| a.number != b.number && shares_key(a, b)).collect()
}

pub(super) fn uniqueness(case: &Case<'_>) -> Result<(), String> {
    let success = |item: &Item| match item.commits() {
        true => case.effects(item.number, Role::Worker).pop(),
        false => case.facts.runs_of(item.number, Role::Worker).find(|run| run.has_worked()),
    };
    for ((first, _), (second, sent)) in pairs(case, Feature::Unique) {
        let Some(done) = success(first) else { continue };
        let is_duplicate = sent.ended.is_some_and(|ended| ended < done.end);
        // Only a stored task commits its key with its effect.
        let may_repeat = |until| {
            !first.commits() && case.has_fault(Fault::ALL, sent.began.min(done.start)..until)
        };
        let Some(again) = success(second) else {
            let has_met = is_duplicate && sent.is_accepted() && done.start < sent.began;
            note_if(has_met && !may_repeat(done.end), "uniqueness");
            continue;
        };
        // Only the clock of its submitter dates it, so it runs if it has also waited in its queue.
        let is_in_doubt = second.lacks_store && !second.delay.is_zero();
        let holds =
            !is_duplicate || is_in_doubt || again.index <= done.index || may_repeat(again.end);
        case.require(holds, "a duplicate has run", &[first, second])?;
    }
    for (item, sent) in case.sent(Kind::Task).filter(|(item, _)| item.has(Feature::UntilStarted)) {
        // A committed task keeps its own ID, so any task of its key can stand for it.
        let is_joined = case.record(item).is_some_and(|it| it.status == StoredStatus::Duplicate);
        let mut peers = case.sent(Kind::Task).map(|(it, _)| it).filter(|it| {
            it.number == item.number
                || (is_joined && it.has(Feature::UntilStarted) && it.customer == item.customer)
        });
        // A submission that has failed with `Unknown` has no ID, and so no record here.
        let is_unknown = |it: &Item| {
            case.sent(Kind::Task)
                .any(|(of, sent)| of.number == it.number && sent.answer == Answer::Unknown)
        };
        let is_dead = |it: &Item| case.reports.dead_letter(it.number, Role::Worker).is_some();
        let tasks: Vec<_> = peers.clone().filter_map(|it| case.record(it)).collect();
        if tasks.is_empty()
            || peers.clone().any(is_unknown)
            || peers.any(is_dead)
            || tasks
                .iter()
                .any(|it| !matches!(it.status, StoredStatus::Done | StoredStatus::Duplicate))
        {
            continue;
        }

        let is_seen = case.facts.runs.iter().any(|run| {
            tasks.iter().any(|task| run.id == task.id.as_str()) && run.start >= sent.began
        });
        case.require(is_seen, "a submission has joined a task that had started", &[item])?;
    }
    Ok(())
}

/// Tasks that are not stored have no status, so `work_ends` demands their twins.
pub(super) fn live_twin(case: &Case<'_>) -> Result<(), String> {
    for option in [Feature::Unique, Feature::UntilStarted, Feature::Debounced] {
        let pairs = pairs(case, option);
        note_if(pairs.iter().any(|((twin, _), (_, sent))| was_lost(case, twin, sent)), LOST_TWIN);
        for (item, sent) in case.sent(Kind::Task).filter(|(item, _)| item.has(option)) {
            if case.record(item).is_none_or(|task| task.status != StoredStatus::Duplicate) {
                continue;
            }
            let twins = pairs.iter().filter(|((it, _), _)| it.number == item.number);
            let twins: Vec<_> = twins.map(|(_, twin)| *twin).collect();
            let holds = twins.iter().any(|twin| was_alive(case, *twin, sent.began));
            let items: Vec<_> = [item].into_iter().chain(twins.iter().map(|it| it.0)).collect();
            case.require(holds, "a task was skipped for a dead twin", &items)?;
            note("live twin");
        }
    }
    Ok(())
}

/// Whether a submission has come after the last run of a stored task, and before the loss of that task was recorded.
fn was_lost(case: &Case<'_>, twin: &Item, sent: &Submission) -> bool {
    let Some(task) = case.record(twin) else { return false };
    let last_run = || case.facts.runs_of(twin.number, Role::Worker).last();
    task.error.as_ref().is_some_and(|it| it.code() == codes::MESSAGE_LOST)
        && task.finished_at.is_some_and(|end| case.start + sent.began < end)
        && last_run().is_some_and(|run| run.end < sent.began)
}

/// Whether a stored task has succeeded after `time`, or could still run then. A duplicate stands for no other task.
fn was_alive(case: &Case<'_>, (item, sent): Sent<'_>, time: Duration) -> bool {
    let Some(task) = case.record(item) else { return sent.answer == Answer::Unknown };
    let mut runs = case.facts.runs.iter().filter(|run| run.id == task.id.as_str());
    let has_started = runs.clone().next().is_some();
    match task.error.as_ref().map(|error| error.code()) {
        _ if task.status == StoredStatus::Duplicate => false,
        _ if task.finished_at.is_some_and(|end| end < case.start + time) => false,
        _ if task.status == StoredStatus::Cancelled => {
            sent.cancellation.is_none_or(|(_, cancelled)| cancelled >= time)
        }
        // These two ends are recorded long after their cause.
        Some(codes::MESSAGE_LOST) => {
            case.was_purged(Role::Worker, time) || runs.any(|run| run.end >= time)
        }
        Some(codes::EXPIRED) if !has_started => {
            let ttl = item.ttl.unwrap_or_default();
            sent.ended.is_none_or(|ended| ended + item.delay + ttl >= time)
        }
        _ => true,
    }
}

pub(super) fn last_payload(case: &Case<'_>) -> Result<(), String> {
    let runs = |item: &Item| case.facts.runs_of(item.number, Role::Worker);
    let pairs = pairs(case, Feature::Debounced);
    for ((earlier, _), (later, _)) in pairs.iter().filter(|((_, a), (_, b))| a.precedes(b)) {
        // Runs that start together are the business of a limit.
        let is_stale = runs(later).any(|new| {
            let is_settled = |start| new.end.saturating_add(Duration::from_millis(200)) < start;
            new.has_worked() && runs(earlier).any(|old| is_settled(old.start))
        });
        case.require(!is_stale, "an earlier payload has run after a later one", &[earlier, later])?;
    }
    for (item, sent) in case.sent(Kind::Task).filter(|(item, _)| item.has(Feature::Debounced)) {
        let others = pairs.iter().filter(|((it, _), _)| it.number == item.number);
        let has_others = others.clone().next().is_some();
        let is_last = sent.is_accepted()
            && others.clone().all(|(_, (_, other))| other.is_accepted() && other.precedes(sent));
        let is_over = match case.record(item).map(|task| task.status) {
            Some(StoredStatus::Done) => true,
            // Its payload runs as another task, which may still wait or run, and may fail.
            Some(StoredStatus::Duplicate) => {
                let mut twins = others.filter_map(|(_, (twin, _))| case.record(twin));
                twins.all(|twin| twin.finished_at.is_some())
                    && case.reports.dead_letter(item.number, Role::Worker).is_none()
            }
            _ => false,
        };
        let holds = !is_last || !is_over || runs(item).any(|run| run.has_worked());
        case.require(holds, "the last payload has not run", &[item])?;
        note_if(has_others && is_last && is_over, "last payload");
    }
    Ok(())
}
