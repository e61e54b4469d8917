//! The promises that something happens.

use std::{collections::BTreeSet, time::Duration};

use postrider::{
    StoredStatus,
    error::codes,
    reexports::chrono::TimeDelta,
    service::{ProblemKind, Severity},
};

use postrider_testkit::simulation::Fault;

use super::Case;
use crate::{
    applied::{note, note_if},
    history::{Role, Run},
    plan::{Feature, Item, Kind, SECOND, TICK_INTERVAL},
    reports::{is_redriven, queue_of},
};

/// The time in which a message reaches an idle instance with its handler.
const SOON: Duration = Duration::from_secs(5);

/// Whether some work may need a handler that only the new release had.
fn lacks_handler(case: &Case<'_>) -> bool {
    !case.facts.has_new_release() && case.facts.submissions.values().any(|it| it.is_new)
}

fn is_named(case: &Case<'_>, role: Role) -> bool {
    case.reports.problems.iter().any(|it| {
        // A task that waits for a limit is in no queue, so the store names it.
        let is_in_store = it.kind == ProblemKind::Backlog && it.message.contains("has no handler");
        (it.kind == ProblemKind::Part || is_in_store)
            && it.subject.as_ref().is_some_and(|it| it.starts_with(queue_of(role)))
    })
}

/// Whether another task may have been in the queue at the end of a run.
fn may_have_backlog(case: &Case<'_>, run: &Run) -> bool {
    case.sent(Kind::Task).any(|(other, sent)| {
        let is_done = |it: &Run| it.has_worked() && it.end.saturating_add(SECOND) < run.end;
        other.number != run.number
            && sent.began <= run.end.saturating_add(SECOND)
            && !case.facts.runs_of(other.number, Role::Worker).any(is_done)
    })
}

fn has_ended(case: &Case<'_>, item: &Item, role: Role) -> bool {
    let (facts, submission) = (case.facts, &case.facts.submissions[&item.number]);
    if let Some(letter) = case.reports.dead_letter(item.number, role) {
        return case.plan.repair_at.is_none() || !is_redriven(role, letter);
    }
    if item.has(Feature::Stored) {
        return case.record(item).map_or(submission.id().is_none(), |it| it.status.is_finished());
    }
    let has_twin = || {
        let twins = case.sent(Kind::Task).filter(|(it, _)| {
            it.has(Feature::Unique) && !it.has(Feature::Stored) && it.customer == item.customer
        });
        let mut runs = twins.flat_map(|(it, _)| facts.runs_of(it.number, role));
        // A task has succeeded when that is recorded, which a fault can delay.
        let is_open = |run: &Run| {
            run.end.saturating_add(SECOND) >= submission.began
                || (run.has_worked() && !case.is_calm(run.end..submission.began))
        };
        let has_own_time = item.lacks_store
            && case.has_fault(&[Fault::WrongClock], submission.began..submission.began);
        let is_misdated = |run: &Run| {
            let has_detour = !item.delay.is_zero()
                || item.has(Feature::Outbox)
                || facts.runs_of(item.number, role).next().is_some()
                || !case.plan.limits.is_empty();
            has_own_time
                && (has_detour
                    || may_have_backlog(case, run)
                    || !case.is_calm(submission.began..Duration::MAX))
        };
        runs.any(|run| run.number != item.number && (is_open(run) || is_misdated(run)))
    };
    let has_worked = match role {
        Role::Audit => !case.effects(item.number, role).is_empty(),
        _ => facts.runs_of(item.number, role).any(|run| run.has_worked()),
    };
    has_worked
        || case.was_purged(role, submission.began)
        || (item.has(Feature::Unique) && has_twin())
}

/// Being named counts only for sagas and for work without a handler, because nothing else keeps work from going on after the faults.
pub(super) fn work_ends(case: &Case<'_>) -> Result<(), String> {
    let may_wait = |role| lacks_handler(case) && is_named(case, role);
    for (item, submission) in case.sent(Kind::Task).chain(case.sent(Kind::Event)) {
        for role in case.roles(item).into_iter().filter(|_| case.is_accepted(item)) {
            let needs_new = submission.is_new || item.is_merged() || role == Role::Ledger;
            let holds = has_ended(case, item, role) || (needs_new && may_wait(role));
            case.require(holds, &format!("{role:?} has neither ended nor named"), &[item])?;
            note_if(case.has_met_fault(item), "work ends");
        }
    }
    for (item, submission) in case.sent(Kind::Saga) {
        let status = case.reports.sagas.get(&item.number);
        // Its pauses between retries grow to a minute.
        let name = format!("saga '{}' ", item.number);
        let is_named = case.reports.problems.iter().any(|it| it.message.starts_with(&name));
        // A saga that was named until its hold ended may be in its next steps, or in a short pause between them.
        let late = case.faults_ended + Duration::from_secs(60);
        let runs: Vec<_> = case.facts.runs.iter().filter(|run| run.number == item.number).collect();
        let recently = late.max(case.now.saturating_sub(Duration::from_secs(20)));
        let has_just_resumed = runs.windows(2).any(|pair| {
            pair[1].start > recently.max(pair[0].end.saturating_add(Duration::from_secs(30)))
        });
        let goes_on =
            has_just_resumed || runs.iter().any(|run| run.start > late && run.end == Duration::MAX);
        let holds =
            status.map_or(!submission.is_accepted(), |it| it.is_final() || is_named || goes_on);
        case.require(holds, &format!("a saga is {status:?}"), &[item])?;
    }
    for (item, submission) in case.sent(Kind::Call) {
        case.require(submission.ended.is_some(), "a call has not returned", &[item])?;
    }
    let mut tasks = case.reports.tasks.values();
    let end = case.start + case.faults_ended;
    match tasks.find(|it| !it.status.is_finished() && it.submitted_at < end) {
        Some(task) if !may_wait(Role::Worker) => Err(format!("a stored task is open: {task:?}")),
        _ => Ok(()),
    }
}

pub(super) fn handler_reached(case: &Case<'_>) -> Result<(), String> {
    // A busy worker or a limit may hold a message for longer.
    if !case.facts.has_new_release() || !case.plan.limits.is_empty() || case.plan.concurrency < 16 {
        return Ok(());
    }
    for (item, submission) in case.sent(Kind::Task).chain(case.sent(Kind::Event)) {
        let is_direct = submission.is_accepted() && !item.is_merged() && !item.has(Feature::Outbox);
        for role in case.roles(item).into_iter().filter(|_| submission.is_new && is_direct) {
            let holds = case.facts.runs_of(item.number, role).next().is_some()
                || has_ended(case, item, role)
                || case.reports.dead_letter(item.number, role).is_some()
                || case.was_purged(role, submission.began);
            case.require(holds, &format!("{role:?} of the new release has not received"), &[item])?;
            note("handler reached");
            // An ordered event also waits for those in front of it.
            let (due, first) =
                (submission.began + item.delay, case.facts.runs_of(item.number, role).next());
            let is_soon = first.is_none_or(|run| run.start < due + SOON || role == Role::Ledger);
            let holds = is_soon
                || !case.is_calm(submission.began..due + SOON)
                || case.has_fault(&[Fault::Rollback], Duration::ZERO..due);
            case.require(
                holds,
                &format!("{role:?} of the new release has waited long for"),
                &[item],
            )?;
        }
    }
    Ok(())
}

pub(super) fn every_tick(case: &Case<'_>) -> Result<(), String> {
    let Some(first) = case.facts.first_start.filter(|_| case.plan.has(Feature::Scheduled)) else {
        return Ok(());
    };
    let interval = TICK_INTERVAL.as_secs();
    for number in first.as_secs() / interval + 1..=case.faults_ended.as_secs() / interval {
        let time = case.start + TimeDelta::seconds((number * interval).cast_signed());
        for at_run_time in [false, true] {
            let runs = case.facts.ticks.iter().filter(|it| (it.0, it.1) == (at_run_time, time));
            let ids: BTreeSet<_> = runs.map(|it| &it.2).collect();
            // A purged task ends as lost, but not while tasks of its queue wait for a handler.
            let may_be_open = lacks_handler(case)
                && is_named(case, Role::Worker)
                && case.was_purged(Role::Worker, Duration::from_secs(number * interval));
            let is_lost = || {
                case.reports.tasks.values().any(|it| {
                    let has_ended =
                        it.error.as_ref().is_some_and(|it| it.code() == codes::MESSAGE_LOST);
                    let is_open =
                        it.status == StoredStatus::Queued && it.submitted_at < time + TICK_INTERVAL;
                    it.task_type == "beat"
                        && it.submitted_at >= time
                        && (has_ended || (is_open && may_be_open))
                })
            };
            if ids.len() > 1 || (ids.is_empty() && !is_lost()) {
                return Err(format!(
                    "the tick {time} has the runs {ids:?}; at run time: {at_run_time}"
                ));
            }
        }
        let due = Duration::from_secs(number * interval);
        note_if(case.has_fault(Fault::ALL, due..due + TICK_INTERVAL), "every tick");
    }
    Ok(())
}

pub(super) fn true_health(case: &Case<'_>) -> Result<(), String> {
    if case.facts.instances.len() < case.plan.instances {
        return Err("an instance has not started".to_owned());
    }
    note_if(case.facts.had_problem && !lacks_handler(case), "true health");
    let mut problems = case.reports.problems.iter().filter(|it| it.severity != Severity::Notice);
    match problems.find(|it| !lacks_handler(case) || it.severity == Severity::Down) {
        Some(problem) => Err(format!("a problem remains: {}", problem.message)),
        None => Ok(()),
    }
}
