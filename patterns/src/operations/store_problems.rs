//! The problems that only the store knows, because no running instance reports them.

use std::{sync::Arc, time::Duration};

use postrider_core::Result;
use tokio::time::timeout;

use super::{FleetProblem, Overview, paused_schedules, problems::count};
use crate::{
    consumer::{Defaults, brief},
    event_sourcing::Projection,
    outbox::OutboxStatus,
    saga::SagaClient,
    service::{Problem, ProblemKind, Severity, remote::wire::Link},
    store::{
        Counting, MANY, Store, Tenant, Tenants, has_run_time_scheduler, kinds::PARKED_TASK,
        stranded, with_clock_of, with_run_time_schedules, without_worker,
    },
    work_queue::{HeldLine, unattended_since},
};

/// Sagas that are listed one by one.
const MAX_SAGAS: usize = 10;

/// Only reads the store. Cancellation safe.
pub(super) async fn read(
    store: &Arc<dyn Store>,
    link: &Link,
    limit: Duration,
) -> Vec<FleetProblem> {
    let reading = async {
        tokio::try_join!(
            sagas(store),
            projections(store),
            outbox(store),
            lines(store),
            paused_schedules::read(store),
            unattended_work(store, link)
        )
    };
    let (severity, message) = match timeout(limit, reading).await {
        Ok(Ok((sagas, projections, outbox, lines, paused, tenants))) => {
            return [sagas, projections, outbox, lines, paused, tenants].concat();
        }
        Ok(Err(error)) => (Severity::Down, format!("the store is unavailable: {}", brief(error))),
        Err(_elapsed) => (Severity::Degraded, format!("the store did not answer within {limit:?}")),
    };
    vec![FleetProblem::new(severity, ProblemKind::Store, message)]
}

/// Removes the problems that an instance reports too, and assigns the others to the service that has their part.
pub(super) fn unreported(mut found: Vec<FleetProblem>, overview: &Overview) -> Vec<FleetProblem> {
    let instances = overview.services.iter().flat_map(|service| &service.instances);
    let reported: Vec<_> = instances.flat_map(|instance| &instance.problems).collect();
    found.retain(|own| {
        if let Some(own) = &own.reassignment {
            return !reported.iter().flat_map(|it| &it.reassignment).any(|it| it.from == own.from);
        }
        let is_like = |other: &Problem| match own.kind {
            ProblemKind::Outbox => other.severity == own.severity,
            ProblemKind::Backlog => other.part == own.part,
            _ => true,
        };
        let mut of_kind =
            reported.iter().filter(|it| it.kind == own.kind && it.reassignment.is_none());
        !of_kind.any(|it| it.subject == own.subject && is_like(it))
    });
    for problem in &mut found {
        let mut owners = overview.services.iter().filter(|service| {
            service.parts.iter().any(|part| Some(&part.name) == problem.part.as_ref())
        });
        problem.service = match (owners.next(), owners.next()) {
            (Some(only), None) => Some(only.name.clone()),
            _ => None,
        };
    }
    found
}

fn degraded(kind: ProblemKind, part: &str, subject: Option<&str>, message: String) -> FleetProblem {
    let (part, subject) = (Some(part.to_owned()), subject.map(str::to_owned));
    FleetProblem { part, subject, ..FleetProblem::new(Severity::Degraded, kind, message) }
}

async fn sagas(store: &Arc<dyn Store>) -> Result<Vec<FleetProblem>> {
    let client = SagaClient::new(store);
    let (trouble, unattended, full) = tokio::try_join!(
        client.trouble_with(Counting::UpToMany, MAX_SAGAS),
        client.unattended(),
        client.full_inboxes()
    )?;
    let listed = trouble.sagas.iter().filter_map(|saga| {
        let message = format!("saga '{}' ({}): {}", saga.id, saga.name, brief(saga.trouble()?));
        let problem = degraded(ProblemKind::Saga, "sagas", Some(&saga.id), message);
        Some(FleetProblem { names_repair: saga.ignores_retry(), ..problem })
    });
    let mut problems: Vec<_> = listed.collect();
    problems.extend(unattended.map(|message| degraded(ProblemKind::Saga, "sagas", None, message)));
    problems.extend(
        full.into_iter()
            .map(|(id, message)| degraded(ProblemKind::Saga, "sagas", Some(&id), message)),
    );
    let total = trouble.stuck + trouble.failing;
    if total > MAX_SAGAS as u64 {
        let total = if total > MANY { format!("more than {MANY}") } else { total.to_string() };
        let message = format!("{total} sagas are stuck or keep failing");
        problems.push(degraded(ProblemKind::Saga, "sagas", None, message));
    }
    Ok(problems)
}

async fn projections(store: &Arc<dyn Store>) -> Result<Vec<FleetProblem>> {
    let mut problems = Vec::new();
    for status in Projection::list(store).await? {
        let stopped = (!status.has_instances && status.lag > 0).then(|| {
            let lag = count(status.lag, "event");
            format!("is stopped, with a lag of {lag}; start its service, or run `postrider projections remove` if it was replaced")
        });
        let name = &status.name;
        let problem = |what: String| {
            degraded(
                ProblemKind::Projection,
                &format!("projection {name}"),
                Some(name),
                format!("projection '{name}' {what}"),
            )
        };
        let with_repair = |what| FleetProblem { names_repair: true, ..problem(what) };
        // No instance runs it, so its lag and its failure affect no query.
        if let Some(other) = &status.replaced_by {
            let what = format!("was replaced by '{other}'; remove it when no rollback needs it");
            problems.push(FleetProblem { severity: Severity::Notice, ..with_repair(what) });
            continue;
        }
        let failing = status.failure.as_ref();
        let failing =
            failing.map(|it| FleetProblem { names_repair: it.is_clearing, ..problem(brief(it)) });
        problems.extend(failing.or(stopped.map(with_repair)));
        problems.extend(status.describe_missed().map(with_repair));
    }
    Ok(problems)
}

async fn lines(store: &Arc<dyn Store>) -> Result<Vec<FleetProblem>> {
    let max = HeldLine::MAX_LISTED;
    let (held, since) =
        tokio::try_join!(HeldLine::read(store, max + 1), unattended_since(&**store))?;
    let listed = held.iter().take(max);
    let listed = listed.map(|line| FleetProblem {
        service: None,
        ..FleetProblem::of("", Problem::held_line(line))
    });
    let more =
        (held.len() > max).then(|| format!("more than {max} kept commands hold up their entities"));
    let unattended = since.map(|since| {
        format!(
            "kept commands of entities have waited for a relay since {}; start a service with this store. An earlier \
             release of Postrider does not publish them",
            since.format("%F %T UTC")
        )
    });
    let problem = |message| FleetProblem::new(Severity::Degraded, ProblemKind::Entity, message);
    Ok(listed.chain(more.into_iter().chain(unattended).map(problem)).collect())
}

async fn unattended_work(store: &Arc<dyn Store>, link: &Link) -> Result<Vec<FleetProblem>> {
    let Link { transport, naming } = link;
    let mut own = Tenant::of(&Defaults::of(transport).naming(naming.clone()).on(transport));
    let env = &with_clock_of(store, transport.env());
    let listed = Tenants::new(store).with_env(env).list_with(Counting::UpToMany).await?;
    // The in-memory broker of a tool is never that of a program.
    let running: Vec<_> = listed.iter().filter(|it| it.is_running).collect();
    if let ([only], "memory://") = (&running[..], transport.url()) {
        own = only.tenant.clone();
    }
    let absent = stranded(&**store, listed, &own, env.timestamp()).await?;
    let mut problems: Vec<_> = absent.iter().map(|it| Problem::stranded(it, &own)).collect();
    let mut parked = Counting::UpToMany.backlog(&**store, PARKED_TASK).await?;
    parked.retain(|it| it.lane.tenant == own);
    let parked = without_worker(store, parked, env.timestamp()).await?;
    problems.extend(parked.iter().map(Problem::parked_without_worker));
    for tenant in with_run_time_schedules(&**store).await? {
        if !has_run_time_scheduler(store, &tenant, env.timestamp()).await? {
            problems.push(Problem::schedules_without_scheduler(&tenant));
        }
    }
    Ok(problems
        .into_iter()
        .map(|it| FleetProblem { service: None, ..FleetProblem::of("", it) })
        .collect())
}

async fn outbox(store: &Arc<dyn Store>) -> Result<Vec<FleetProblem>> {
    let status = OutboxStatus::read(store).await?;
    let mut problems = Vec::new();
    if status.waiting > 0 && !status.has_relay {
        let message = format!("the outbox has {}, but no relay", count(status.waiting, "message"));
        problems.push(degraded(ProblemKind::Outbox, "outbox", None, message));
    }
    if status.unpublished > 0 {
        let messages = count(status.unpublished, "message");
        let message = format!("{messages} of the outbox could not be published");
        let problem = degraded(ProblemKind::Outbox, "outbox", None, message);
        problems.push(FleetProblem { severity: Severity::Notice, ..problem });
    }
    Ok(problems)
}
