//! The promises that statuses, results and dead letters are true, and that effects happen once.

use std::{collections::BTreeSet, time::Duration};

use postrider::{
    CancelOutcome, StoredStatus, TaskInfo,
    dead_letters::DeadReason,
    error::codes,
    reexports::chrono::{DateTime, Utc},
    saga::SagaStatus,
};
use postrider_testkit::simulation::Fault;

use super::Case;
use crate::{
    applied::note_if,
    history::{Answer, Ending, FLAKY, REFUSED, Role, Run},
    plan::{Feature, Item, Kind},
};

pub(super) fn one_effect(case: &Case<'_>) -> Result<(), String> {
    let mut tasks = BTreeSet::new();
    for number in case.facts.submissions.keys() {
        let item = &case.plan.items[*number];
        for role in case.roles(item) {
            let effects = case.effects(item.number, role);
            let is_once = effects.len() <= 1
                && effects.iter().all(|run| role != Role::Worker || tasks.insert(&run.id));
            case.require(is_once, &format!("{role:?} has committed twice"), &[item])?;
            let successes = case.facts.runs_of(item.number, role).filter(|run| run.has_worked());
            note_if(!effects.is_empty() && successes.count() > 1, "one effect");
        }
    }
    Ok(())
}

pub(super) fn true_status(case: &Case<'_>) -> Result<(), String> {
    for (number, submission) in &case.facts.submissions {
        let item = &case.plan.items[*number];
        let first_run = case.facts.runs.iter().find(|run| run.number == *number);
        let is_lost = submission.answer == Answer::Refused
            || (item.has(Feature::Outbox) && !case.reports.committed.contains(number));
        case.require(!is_lost || first_run.is_none(), "work has run that was refused", &[item])?;
        if let Answer::Replied(run) = submission.answer {
            let has_effect = case.effects(*number, Role::Call).iter().any(|it| it.index == run);
            case.require(has_effect, "a reply is not that of the effect", &[item])?;
        }
        if let Some(task) = case.record(item) {
            case.require(is_true(case, item, task), "the status of a task is wrong", &[item])?;
            note_if(task.status.is_finished() && case.has_met_fault(item), "true status");
        }
        let holds = match submission.cancellation {
            Some((CancelOutcome::Cancelled, _)) => case.effects(*number, Role::Worker).is_empty(),
            _ => true,
        };
        case.require(holds, "a task has an effect after its cancellation", &[item])?;
    }
    for (role, number, letter) in &case.reports.dead_letters {
        let Some(item) = number.map(|number| &case.plan.items[number]) else { continue };
        let expired = (letter.reason() == DeadReason::Expired).then_some(codes::EXPIRED);
        let (code, at) = (letter.code().or(expired).unwrap_or_default(), letter.dead_lettered_at());
        case.require(
            has_cause(case, item, *role, code, at),
            "a dead letter has no cause",
            &[item],
        )?;
    }
    for (item, _) in case.sent(Kind::Saga) {
        let counts = case.roles(item).into_iter().map(|role| case.effects(item.number, role).len());
        let holds = match (case.reports.sagas.get(&item.number), &counts.collect::<Vec<_>>()[..]) {
            (Some(SagaStatus::Completed), counts) => counts == [1, 0, 1, 0],
            (Some(SagaStatus::Compensated), [reserved, released, paid, refunded]) => {
                reserved <= released && paid <= refunded
            }
            _ => true,
        };
        case.require(holds, "a saga has ended with the wrong effects", &[item])?;
    }
    Ok(())
}

fn is_true(case: &Case<'_>, item: &Item, task: &TaskInfo) -> bool {
    // Merged submissions share their task, which has the payload of one of them.
    let runs: Vec<&Run> = case.facts.runs.iter().filter(|run| run.id == task.id.as_str()).collect();
    let effect = runs.iter().find(|run| case.reports.effects.contains(&run.index));
    let code = task.error.as_ref().map_or("", |error| error.code());
    match task.status {
        StoredStatus::Done if item.commits() => {
            effect.is_some_and(|run| task.result().is_ok_and(|result: usize| result == run.index))
        }
        StoredStatus::Done => runs.iter().any(|run| run.has_worked()),
        _ if effect.is_some() => false,
        StoredStatus::Failed if code == codes::MESSAGE_LOST => {
            case.was_purged(Role::Worker, Duration::ZERO)
        }
        StoredStatus::Failed if item.is_merged() => {
            let mut peers = case.sent(Kind::Task).filter(|it| it.0.customer == item.customer);
            peers.any(|(peer, _)| {
                peer.is_merged() && has_cause(case, peer, Role::Worker, code, task.finished_at)
            })
        }
        StoredStatus::Failed => has_cause(case, item, Role::Worker, code, task.finished_at),
        StoredStatus::Cancelled => item.has(Feature::Cancelled),
        StoredStatus::Duplicate => {
            item.has(Feature::Unique)
                || item.has(Feature::Debounced)
                || (item.is_merged() && item.has(Feature::Outbox))
        }
        _ => true,
    }
}

fn has_cause(
    case: &Case<'_>,
    item: &Item,
    role: Role,
    code: &str,
    at: Option<DateTime<Utc>>,
) -> bool {
    let has_run = |ending| case.facts.runs_of(item.number, role).any(|run| run.ending == ending);
    let submission = &case.facts.submissions[&item.number];
    match code {
        REFUSED => has_run(Ending::Refused),
        // Kills and lost connections use up retries too.
        FLAKY => has_run(Ending::Failed) && !case.reports.incidents.is_empty(),
        codes::KEY_BLOCKED => case.sent(Kind::Event).any(|(other, _)| {
            let has_failed = |run: &Run| matches!(run.ending, Ending::Refused | Ending::Failed);
            other.customer == item.customer
                && case.facts.runs_of(other.number, role).any(has_failed)
        }),
        codes::EXPIRED => item.ttl.is_some_and(|ttl| {
            let end = submission.began + item.delay + ttl;

            // Without a store, the clock of the submitter decides. That of the worker dates the dead letter.
            at.is_none_or(|found| found + ttl / 10 >= case.start + end)
                || case.has_fault(&[Fault::WrongClock], submission.began..Duration::MAX)
        }),
        _ => false,
    }
}
