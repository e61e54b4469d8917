//! Collects the problems of all instances, and those that no instance can report.

use std::collections::{BTreeMap, BTreeSet};

use super::{FleetProblem, Overview, QueueOverview, ServiceOverview};
use crate::{
    error::truncate,
    service::{LastError, Problem, ProblemKind, Severity},
};

/// Of one instance. Snapshots come from the network.
const MAX_PROBLEMS: usize = 200;
const MAX_MESSAGE_BYTES: usize = 2_000;

/// Sets the problems of an overview, and the severities of its services. `others` were found in the broker or the store.
pub(super) fn collect(overview: &mut Overview, others: Vec<FleetProblem>) {
    let mut problems = Vec::new();
    for service in &overview.services {
        problems.extend(reported(service));
        if service.instances.is_empty() {
            problems.extend(of_stopped(overview, service));
        }
        problems.extend(dead_letters(overview, service));
    }
    problems.extend(others);
    problems.sort_by_key(|problem| (problem.severity, problem.kind));
    for service in &mut overview.services {
        let own: Vec<_> =
            problems.iter().filter(|it| it.service.as_ref() == Some(&service.name)).collect();
        service.severity = own.first().map(|problem| problem.severity);
        for part in &mut service.parts {
            let applies = |it: &&FleetProblem| {
                it.part.as_ref().map_or(it.severity == Severity::Down, |name| *name == part.name)
            };
            part.problem = own.iter().copied().find(applies).cloned();
        }
    }
    overview.problems = each_outbox_once(problems);
}

/// Every service reports the outbox of its store.
fn each_outbox_once(problems: Vec<FleetProblem>) -> Vec<FleetProblem> {
    let mut listed = Vec::<FleetProblem>::new();
    for problem in problems {
        let is_same =
            |it: &&mut FleetProblem| (&it.store, it.severity) == (&problem.store, problem.severity);
        let Some(known) = problem.store.as_ref().and_then(|_| listed.iter_mut().find(is_same))
        else {
            listed.push(problem);
            continue;
        };
        // Only the service with the active relay can add its error.
        if problem.message.contains(": ") && !known.message.contains(": ") {
            known.message = problem.message;
        }
        known.other_services.extend(problem.service);
        known.instances.extend(problem.instances);
    }
    listed
}

/// Instances word a problem differently, for example with the counts of different moments. So the first problem of an instance
/// about a subject is the same as the first one of another instance, and so on.
fn reported(service: &ServiceOverview) -> impl Iterator<Item = FleetProblem> {
    let mut merged = BTreeMap::new();
    for instance in &service.instances {
        let mut counts = BTreeMap::new();
        let problems = instance.problems.iter().take(MAX_PROBLEMS);
        // The counts of dead letters are read during the survey, so that a repair shows at once.
        for problem in problems.filter(|it| it.kind != ProblemKind::DeadLetters) {
            let topic = (problem.severity, problem.kind, &problem.part, &problem.subject);
            let number = *counts.entry(topic).and_modify(|count| *count += 1).or_insert(0_usize);
            let known = merged.entry((topic, number)).or_insert_with(|| FleetProblem {
                message: truncate(&problem.message, MAX_MESSAGE_BYTES).into_owned(),
                ..FleetProblem::of(&service.name, problem.clone())
            });
            known.instances.push(instance.instance.clone());
        }
    }
    merged.into_values()
}

fn of_stopped(overview: &Overview, service: &ServiceOverview) -> Vec<FleetProblem> {
    let last_seen = service.last_seen.format("%F %T UTC");
    let margin = count(service.last_seen_margin_seconds.div_ceil(60), "minute");
    let message = format!(
        "no instance answers; one was still running at {last_seen}, and maybe for {margin} more"
    );
    let mut problems = vec![FleetProblem {
        service: Some(service.name.clone()),
        ..FleetProblem::new(Severity::Down, ProblemKind::NoInstance, message)
    }];
    for (part, queue) in queues(overview, service) {
        if let (Some(waiting @ 1..), Some(0)) = (queue.waiting, queue.consumers) {
            let waiting = count(waiting, "message");
            let message = format!("queue '{}' has {waiting} and no consumer", queue.name);
            let problem = FleetProblem::new(Severity::Degraded, ProblemKind::Backlog, message);
            problems.push(about(problem, service, part, queue));
        }
    }
    let paused = service.parts.iter().filter(|part| part.is_paused);
    problems
        .extend(paused.map(|part| FleetProblem::of(&service.name, Problem::paused(&part.name))));
    problems
}

fn dead_letters(overview: &Overview, service: &ServiceOverview) -> Vec<FleetProblem> {
    // The instances of an ephemeral subscription have their own queues, but share their dead letters.
    let mut seen = BTreeSet::new();
    let queues = queues(overview, service).filter(|(_, it)| seen.insert(&it.dead_letter_queue));
    let problems = queues.filter_map(|(part, queue)| {
        let letters = count(queue.dead_letters.filter(|count| *count > 0)?, "dead letter");
        let mut message = format!("queue '{}' has {letters}", queue.name);
        if let Some(error) = latest_error(service, part, queue) {
            let error = truncate(&error.message, MAX_MESSAGE_BYTES);
            message = format!("{message}; its last failure was {error}");
        }
        let problem = FleetProblem::new(Severity::Notice, ProblemKind::DeadLetters, message);
        Some(about(problem, service, part, queue))
    });
    problems.collect()
}

/// Returns the error of a part's latest dead letter, unless that may have been discarded or redriven.
///
/// It judges by counts, because reading the dead letters can hide them from other tools. Counts miss a removal while
/// another instance adds a dead letter, so the message does not claim that this one is still there.
fn latest_error<'a>(
    service: &'a ServiceOverview,
    part: &str,
    queue: &QueueOverview,
) -> Option<&'a LastError> {
    let parts = service.instances.iter().flat_map(|it| &it.parts).filter(|it| it.name == part);
    let errors = parts.filter_map(|it| Some((it, it.last_dead_letter.as_ref()?)));
    let (writer, error) = errors.max_by_key(|(_, error)| error.at)?;
    let may_be_gone = writer.queues.iter().any(|sampled| {
        // The survey's count is newer than that of the instance.
        let added = sampled.uncounted_dead_letters.unwrap_or(0);
        let has_shrunk = sampled.dead_letter_queue == queue.dead_letter_queue
            && sampled.dead_letters.map(|count| count.saturating_add(added)) > queue.dead_letters;
        has_shrunk || sampled.dead_letters_removed_at >= Some(error.at)
    });
    (!may_be_gone).then_some(error)
}

/// Returns the queues of a service, each with the name of its part.
fn queues<'a>(
    overview: &'a Overview,
    service: &'a ServiceOverview,
) -> impl Iterator<Item = (&'a str, &'a QueueOverview)> {
    service.parts.iter().flat_map(move |part| {
        part.queues.iter().filter_map(move |name| {
            let index = overview.queues.binary_search_by(|queue| queue.name.cmp(name)).ok()?;
            Some((&*part.name, &overview.queues[index]))
        })
    })
}

fn about(
    problem: FleetProblem,
    service: &ServiceOverview,
    part: &str,
    queue: &QueueOverview,
) -> FleetProblem {
    let (service, subject) = (Some(service.name.clone()), Some(queue.name.clone()));
    FleetProblem { service, part: Some(part.to_owned()), subject, ..problem }
}

pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
