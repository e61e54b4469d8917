mod conditions;
mod questions;
mod repairs;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use postrider::{
    ErrorKind, HandlerError,
    operations::ChangeRecord,
    saga::{
        Action, Cause, FailedAttempts, Outcome, Progress, SagaClient, SagaDetails, SagaFilter,
        SagaInfo, SagaQuery, SagaStatus, StepId,
    },
};
use serde_json::{Value, json};

use self::{conditions::Conditions, repairs::Repair};
use super::{
    abbreviations::AbbreviationOption,
    changes,
    connection::StoreOption,
    output::{self, name, printable, short, table},
    services::Services,
    tenant_option::TenantOption,
};
use crate::Result;

const TIME: &str = "%Y-%m-%d %H:%M:%S";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(flatten)]
    tenant: TenantOption,
    #[command(flatten)]
    ids: AbbreviationOption,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List unfinished sagas, or those with a status
    List(Filter),
    /// Show the state and the steps of a saga
    Show {
        /// ID of the saga, or a unique beginning of it
        saga: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    #[command(flatten)]
    Repair(Repair),
    /// Print a saga as a file for `postrider_testkit::saga::replay`
    Export {
        /// ID of the saga, or a unique beginning of it
        saga: String,
    },
}

#[derive(Args)]
struct Filter {
    #[command(flatten)]
    conditions: Conditions,
    /// List only sagas after this ID
    #[arg(long, value_name = "SAGA", default_value = "", allow_hyphen_values = true)]
    after: String,
    /// Begin with the sagas that have started or ended last. --after then takes what the previous page suggests
    #[arg(long)]
    newest_first: bool,
    /// Maximum number of sagas
    #[arg(long, default_value_t = 100)]
    max: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(
    Arguments { store, tenant, ids, command }: Arguments,
    record: Option<&ChangeRecord>,
) -> Result<String> {
    if let Command::Repair(repair) = &command {
        repair.check()?;
    }
    let store = store.open().await?;
    let tenant = match command {
        Command::Repair(_) => tenant.for_change(&store, Services::of_environment()).await?,
        _ => tenant.or_all(&store, Services::of_environment()).await?,
    };
    let sagas = tenant.into_iter().fold(SagaClient::new(&store), SagaClient::of_tenant);
    match command {
        Command::List(filter) => list(&sagas, filter).await,
        Command::Show { saga, json } => {
            let details = find(&sagas, &saga).await?;
            show(
                &details,
                &changes::of(&store, "sagas", &details.info.id, details.info.started_at).await?,
                json,
            )
        }
        Command::Export { saga } => export(&find(&sagas, &saga).await?),
        Command::Repair(repair) => repair.run(&sagas, ids, record).await,
    }
}

async fn list(sagas: &SagaClient, filter: Filter) -> Result<String> {
    let Filter { conditions, after, newest_first, max, json } = filter;
    let usual = if conditions.id.is_some() || conditions.tag.is_some() {
        SagaFilter::All
    } else {
        SagaFilter::Unfinished
    };
    let mut query = conditions.query(usual, max).with_after(after);
    query.newest_first = newest_first;
    let page = sagas.page(&query).await?;
    if json {
        output::suggest_next_page(page.next.as_deref().filter(|_| newest_first));
        return output::json(&page.sagas.iter().map(to_json).collect::<Vec<_>>());
    }
    let row = |info: &SagaInfo| {
        let started = info.started_at.format(TIME).to_string();
        let problem = short(&problem(info).unwrap_or_default());
        [info.id.clone(), info.name.clone(), name(info.status), started, problem]
    };
    let header = ["SAGA", "NAME", "STATUS", "STARTED (UTC)", "PROBLEM"];
    let mut text = table(header, page.sagas.iter().map(row));
    if let Some(next) = page.next {
        text += &format!("For more, add: --after '{}'\n", printable(&next).replace('\'', r"'\''"));
    }
    if query.filter == SagaFilter::Status(SagaStatus::Stuck)
        && !sagas.page(&SagaQuery::new(SagaFilter::Failing, 1)).await?.sagas.is_empty()
    {
        text += "Other sagas have a step that keeps failing; see --status failing\n";
    }
    Ok(text)
}

fn unknown(id: &str) -> String {
    format!("there is no saga '{id}'; list the sagas with `postrider sagas list`")
}

async fn resolve(sagas: &SagaClient, prefix: &str) -> Result<String> {
    let error = match sagas.resolve(prefix).await {
        Err(error) if error.kind() == ErrorKind::NotFound => unknown(prefix),
        resolved => return Ok(resolved?),
    };
    // The prefix may end within a number.
    let found = sagas.page(&SagaQuery::new(SagaFilter::All, 1).with_prefix(prefix)).await?.sagas;
    Err(match found.first().filter(|_| !prefix.is_empty()) {
        Some(SagaInfo { id, .. }) => format!("there is no saga '{prefix}'. Did you mean '{id}'?"),
        None => error,
    }
    .into())
}

async fn find(sagas: &SagaClient, prefix: &str) -> Result<SagaDetails> {
    let details = sagas.details(&resolve(sagas, prefix).await?).await?;
    Ok(details.ok_or("the saga was just deleted")?)
}

fn show(
    SagaDetails { info, journal, attempts, restarted_as, children, .. }: &SagaDetails,
    changes: &[ChangeRecord],
    json: bool,
) -> Result<String> {
    let attempts_of = |id: StepId| attempts.iter().filter(move |attempts| attempts.step == id);
    let outcomes: BTreeMap<StepId, &Outcome> = journal
        .iter()
        .filter_map(|entry| match &entry.cause {
            Cause::Replied(step, outcome) => Some((*step, outcome)),
            _ => None,
        })
        .collect();
    let is_skipped =
        |id: StepId| journal.iter().any(|it| it.is_skipped_undo() && it.cause == Cause::Undone(id));
    let steps = journal.iter().collect::<Progress>().steps;
    let steps = steps.iter().enumerate().map(|(id, step)| (id, step, outcomes.get(&id).copied()));
    if json {
        let steps = steps.map(|(id, step, outcome)| {
            let (result, error) = split(outcome);
            json!({
                "step": id,
                "status": step.status,
                "is_undo_skipped": is_skipped(id),
                "request": step.request,
                "started_id": info.started_id(id, &step.request.action),
                "result": result,
                "error": error,
                "failed_attempts": attempts_of(id).map(attempts_json).collect::<Vec<_>>(),
            })
        });
        let mut saga = to_json(info);
        saga["waiting_commands"] = info.waiting_commands().into();
        saga["steps"] = steps.collect();
        saga["restarted_as"] = restarted_as.clone().into();
        saga["troubled_children"] = children.iter().map(to_json).collect();
        saga["changes"] = changes::to_json(changes);
        return output::json(&saga);
    }
    let rows = steps.map(|(id, step, outcome)| {
        let result = match outcome {
            Some(Ok(value)) => value.to_string(),
            Some(Err(error)) => error.to_string(),
            None => String::new(),
        };
        let action = short(&step.request.action.to_string());
        // The problem of a finished saga concerns no step.
        let is_failing = !info.status.is_final()
            && info.failing.as_ref().is_some_and(|failing| failing.step == id);
        let status = match step.status {
            _ if is_failing => "failing".to_owned(),
            _ if is_skipped(id) => "undo skipped".to_owned(),
            status => name(status),
        };
        [id.to_string(), status, action, short(&result)]
    });
    let steps = table(["STEP", "STATUS", "ACTION", "RESULT"], rows);
    let failures = attempts.iter().map(|it| {
        let (undo, last) = (if it.is_undo { " (undo)" } else { "" }, it.last_at.format(TIME));
        [format!("{}{undo}", it.step), it.count.to_string(), last.to_string(), short(&it.error)]
    });
    let mut text = format!("{}\n{steps}", facts(info, restarted_as.as_deref()));
    let actions =
        journal.iter().flat_map(|entry| &entry.steps).map(|step| &step.action).enumerate();
    let started: Vec<_> = actions
        .filter_map(|(step, action)| {
            let kind = if matches!(action, Action::Child(_)) { "saga" } else { "task" };
            Some([step.to_string(), kind.to_owned(), info.started_id(step, action)?])
        })
        .collect();
    if !started.is_empty() {
        text += &format!("\n{}", table(["STEP", "STARTED", "ID"], started));
    }
    if !children.is_empty() {
        let row =
            |it: &SagaInfo| [it.id.clone(), name(it.status), it.trouble().unwrap_or_default()];
        text += &format!("\n{}", table(["CHILD", "STATUS", "PROBLEM"], children.iter().map(row)));
    }
    // An operator may have to undo a step by hand, and the problem names no values.
    let undos = journal.iter().flat_map(|entry| &entry.steps).enumerate();
    let undos: Vec<_> = undos
        .filter_map(|(step, it)| Some([step.to_string(), it.undo.as_ref()?.to_string()]))
        .collect();
    if info.status == SagaStatus::Stuck && !undos.is_empty() {
        text += &format!("\n{}", table(["STEP", "UNDO"], undos));
    }
    if !attempts.is_empty() {
        text +=
            &format!("\n{}", table(["STEP", "FAILED ATTEMPTS", "LAST (UTC)", "ERROR"], failures));
    }
    if !changes.is_empty() {
        text += &format!("\n{}", changes::to_table(changes));
    }
    Ok(text)
}

fn facts(info: &SagaInfo, restarted_as: Option<&str>) -> String {
    let mut facts = vec![
        ["name".to_owned(), info.name.clone()],
        ["status".to_owned(), name(info.status)],
        ["started".to_owned(), format!("{} UTC", info.started_at.format(TIME))],
        ["conversation".to_owned(), info.conversation_id()],
    ];
    facts.extend(info.tag.clone().map(|tag| ["tag".to_owned(), tag]));
    facts.extend(info.ended_at.map(|at| ["ended".to_owned(), format!("{} UTC", at.format(TIME))]));
    facts.extend(info.restart_of().map(|id| ["restart of".to_owned(), id.to_owned()]));
    facts.extend(restarted_as.map(|id| ["restarted as".to_owned(), id.to_owned()]));
    facts.extend(info.parent_id().map(|id| ["parent".to_owned(), id.to_owned()]));
    facts.extend(
        (info.earlier_runs > 0).then(|| ["earlier runs".to_owned(), info.earlier_runs.to_string()]),
    );
    facts.extend(
        info.own_status.as_ref().map(|it| ["own status".to_owned(), short(&it.to_string())]),
    );
    let waiting = if info.status.is_final() { "never read" } else { "waiting" };
    facts.extend(problem(info).map(|problem| ["problem".to_owned(), problem]));
    facts.extend(info.waiting_commands().into_iter().map(|it| [waiting.to_owned(), it]));
    table(["saga", &info.id], facts)
}

fn export(SagaDetails { info, journal, .. }: &SagaDetails) -> Result<String> {
    output::json(&json!({ "id": info.id, "name": info.name, "journal": journal }))
}

fn to_json(info: &SagaInfo) -> Value {
    let (result, error) = split(info.result.as_ref());
    json!({
        "id": info.id,
        "name": info.name,
        "tag": info.tag,
        "status": info.status,
        "started_at": info.started_at,
        "ended_at": info.ended_at,
        "stuck_since": info.stuck_since,
        "held_until": info.held_until(),
        "is_paused": info.is_paused(),
        "restart_of": info.restart_of(),
        "problem": info.trouble(),
        "failing": info.failing.as_ref().map(attempts_json),
        "result": result,
        "error": error,
        "parent": info.parent_id(), "conversation_id": info.conversation_id(),
        "earlier_runs": info.earlier_runs,
        "own_status": info.own_status,
        "unread_signals": info.unread_signals().map(|(name, value)| json!({ "name": name, "value": value })).collect::<Vec<_>>(),
    })
}

fn attempts_json(attempts: &FailedAttempts) -> Value {
    let FailedAttempts { step, is_undo, count, error, since, last_at, .. } = attempts;
    json!({
        "step": step,
        "is_undo": is_undo,
        "attempts": count,
        "error": error,
        "since": since,
        "last_at": last_at,
    })
}

fn split(outcome: Option<&Outcome>) -> (Option<&Value>, Option<&HandlerError>) {
    match outcome {
        Some(Ok(value)) => (Some(value), None),
        Some(Err(error)) => (None, Some(error)),
        None => (None, None),
    }
}

/// Returns why the saga needs attention or has failed.
fn problem(info: &SagaInfo) -> Option<String> {
    let error = split(info.result.as_ref()).1.map(ToString::to_string);
    info.trouble().or(error).or_else(|| info.missed_signals())
}
