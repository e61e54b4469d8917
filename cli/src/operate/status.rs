//! The command `status`.

use std::{fmt, sync::Arc, time::Duration};

use clap::Args;
use postrider::{
    Store,
    core::{self, Env},
    operations::{
        Fleet, FleetProblem, Overview, PartOverview, QueueOverview, ServiceOverview, shell_word,
    },
    service::{ProblemKind, ServiceSnapshot, Severity},
};
use tokio::time::timeout;

use super::{
    connection::{StoreOption, UsageError},
    fleet::FleetOptions,
    output::{self, printable, short, table},
};
use crate::Result;

const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// A new connection needs a few seconds to learn why the broker does not answer, such as a lock in PostgreSQL.
const CAUSE_TIME: Duration = Duration::from_secs(6);

#[derive(Args)]
pub(crate) struct Arguments {
    /// Show only this service, with its parts
    service: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    fleet: FleetOptions,
    #[command(flatten)]
    store: StoreOption,
}

/// The options that a suggested command must repeat.
struct Given {
    broker: Option<String>,
    store: Option<String>,
    prefix: String,
}

pub(crate) async fn run(Arguments { service, json, fleet, store }: Arguments) -> Result<String> {
    let given = Given {
        broker: fleet.services.broker.as_argument(),
        store: store.as_argument(),
        prefix: fleet.services.prefix.clone(),
    };
    let (store, store_problem) = open(store).await?;
    let surveying = fleet.with(async |fleet| match store {
        Some(store) => survey(fleet.store(store)).await,
        None => survey(fleet).await,
    });
    let mut overview = surveying.await?;
    overview.problems.splice(..0, store_problem);
    if let Some(service) = &service {
        overview = overview.only(service)?;
    }
    let text =
        if json { output::json(&overview)? } else { text(&overview, service.is_some(), &given) };
    if overview.problems.is_empty() {
        return Ok(text);
    }
    crate::print(&text)?;
    Err(FoundProblems.into())
}

/// The command has succeeded, and has printed problems.
#[derive(Debug)]
pub(crate) struct FoundProblems;

impl fmt::Display for FoundProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("there are problems")
    }
}

impl std::error::Error for FoundProblems {}

/// Repeats a survey that has found neither services nor the reason for that.
async fn survey(fleet: Fleet) -> core::Result<Overview> {
    let began = Env::system().now();
    loop {
        let overview = fleet.survey().await?;
        let is_unexplained =
            overview.services.is_empty() && has_broker_problem(&overview, Severity::Degraded);
        if !is_unexplained || began.elapsed() >= CAUSE_TIME {
            return Ok(overview);
        }
    }
}

fn has_broker_problem(overview: &Overview, severity: Severity) -> bool {
    overview.problems.iter().any(|it| it.kind == ProblemKind::Broker && it.severity == severity)
}

/// A store that cannot be opened is a problem to show, because the operator may be looking for just that.
async fn open(store: StoreOption) -> Result<(Option<Arc<dyn Store>>, Option<FleetProblem>)> {
    if !store.is_set() {
        return Ok((None, None));
    }
    let cause = match timeout(STORE_TIMEOUT, store.open()).await {
        Ok(Ok(store)) => return Ok((Some(store), None)),
        Ok(Err(error)) if error.is::<UsageError>() => return Err(error),
        Ok(Err(error)) => error.to_string().trim_start_matches("store: ").to_owned(),
        Err(_elapsed) => format!("it has not answered for {STORE_TIMEOUT:?}"),
    };
    let mut problem = FleetProblem::default();
    (problem.severity, problem.kind) = (Severity::Down, ProblemKind::Store);
    problem.message = format!("the store cannot be opened: {cause}");
    Ok((None, Some(problem)))
}

fn text(overview: &Overview, has_parts: bool, given: &Given) -> String {
    let Overview { problems, services, queues, .. } = overview;
    let mut sections = Vec::new();
    if !problems.is_empty() {
        sections.push(problems.iter().map(|it| problem(it, given)).collect());
    } else if !services.is_empty() {
        sections.push("No problems.\n".to_owned());
    }
    if services.is_empty() {
        let advice = "No service is known. If one is running, compare its URL and prefix with --broker and --prefix.\n";
        if ![Severity::Degraded, Severity::Down]
            .into_iter()
            .any(|it| has_broker_problem(overview, it))
        {
            sections.push(advice.to_owned());
        }
        return sections.join("\n");
    }
    sections.push(table(["SERVICE", "STATE", "INSTANCES", "PARTS"], services.iter().map(service)));
    let instances: Vec<_> = services.iter().flat_map(|it| &it.instances).map(instance).collect();
    if !instances.is_empty() {
        sections.push(table(["INSTANCE", "SERVICE", "HOST", "STATE", "STARTED"], instances));
    }
    let parts: Vec<_> = services.iter().flat_map(|it| &it.parts).map(part).collect();
    if has_parts && !parts.is_empty() {
        sections.push(table(["PART", "STATE", "BACKLOG", "HANDLED", "LAST ERROR"], parts));
    }
    if !queues.is_empty() {
        let header = ["QUEUE", "SERVICE", "WAITING", "UNSETTLED", "CONSUMERS", "DEAD LETTERS"];
        sections.push(table(header, queues.iter().map(queue)));
    }
    sections.join("\n")
}

fn problem(problem: &FleetProblem, Given { broker, store, prefix }: &Given) -> String {
    let severity = output::name(problem.severity).to_uppercase();
    let names = problem.services().collect::<Vec<_>>().join(", ");
    let service = if names.is_empty() { names } else { format!("{names}: ") };
    let mut lines = vec![format!("{severity:<8}  {service}{}", problem.message)];
    for mut command in problem.commands() {
        if problem.kind == ProblemKind::Paused && !prefix.is_empty() {
            command =
                command.replacen("resume", &format!("resume --prefix={}", shell_word(prefix)), 1);
        }
        let needs_broker = matches!(problem.kind, ProblemKind::Paused | ProblemKind::DeadLetters);
        if let Some(option) = if needs_broker { broker } else { store } {
            command = match command.split_once(" -- ").filter(|(start, _)| !start.contains('\'')) {
                Some((start, names)) => format!("{start} {option} -- {names}"),
                None => format!("{command} {option}"),
            };
        }
        lines.push(format!("{:10}  {command}", ""));
    }
    lines.iter().map(|line| printable(line) + "\n").collect()
}

fn service(service: &ServiceOverview) -> [String; 4] {
    let state = service.severity.map_or_else(|| "ok".to_owned(), output::name);
    let (instances, parts) = (service.instances.len(), service.parts.len());
    [short(&service.name), state, instances.to_string(), parts.to_string()]
}

fn instance(instance: &ServiceSnapshot) -> [String; 5] {
    let state = match &*instance.phase {
        "running" if instance.ready => "ready",
        "running" if instance.live => "not ready",
        "running" => "not live",
        phase => phase,
    };
    let started = instance.started_at.format("%F %T UTC").to_string();
    [&*instance.instance, &instance.service, &instance.host, state, &started].map(short)
}

fn part(part: &PartOverview) -> [String; 5] {
    let state = if part.is_paused { "paused" } else { part.condition() };
    let error = part.last_error.as_ref();
    let error = error.map(|it| format!("{}: {}", it.at.format("%F %T UTC"), short(&it.message)));
    let handled = number(part.counters.get("acked").copied());
    [short(&part.name), short(state), number(part.backlog), handled, error.unwrap_or_default()]
}

fn queue(queue: &QueueOverview) -> [String; 6] {
    [
        short(&queue.name),
        short(&queue.service),
        number(queue.waiting),
        queue.unsettled.to_string(),
        number(queue.consumers.map(u64::from)),
        number(queue.dead_letters),
    ]
}

fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}
