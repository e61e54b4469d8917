use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use postrider::{
    ErrorKind, HandlerError,
    operations::{explain, shell_word},
    saga::{
        Action, Cause, FailedAttempts, Outcome, Progress, SagaClient, SagaDetails, SagaFilter,
        SagaInfo, SagaQuery, SagaStatus, StepId,
    },
};
use serde_json::{Value, json};

use super::{
    abbreviations::{AbbreviationOption, suggest},
    connection::StoreOption,
    output::{self, name, printable, short, table},
};
use crate::Result;

const TIME: &str = "%Y-%m-%d %H:%M:%S";
const MAX_SUGGESTIONS: usize = 10;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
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
    /// Continue a stuck saga, after the cause of its problem was removed
    Retry {
        /// Whole ID of the saga
        saga: String,
    },
    /// Record that a step was undone by hand
    Skip {
        /// Whole ID of the saga
        saga: String,
        /// Number of the step
        step: StepId,
    },
    /// Supply the result of a step
    Answer {
        /// Whole ID of the saga
        saga: String,
        /// Number of the step
        step: StepId,
        /// Result as JSON, such as 7, null or '"text"'
        #[arg(value_parser = parse_json, allow_negative_numbers = true)]
        result: Value,
    },
    /// Send a signal, which is kept until the saga asks for it
    Signal {
        /// Whole ID of the saga
        saga: String,
        /// Name of the signal
        name: String,
        /// Value as JSON, such as true or '"text"'
        #[arg(value_name = "JSON", default_value = "null", value_parser = parse_json, allow_negative_numbers = true)]
        value: Value,
    },
    /// Undo a saga
    Cancel {
        /// Whole ID of the saga
        saga: String,
        /// Reason, which becomes the error of the saga
        #[arg(long, default_value = "cancelled by an operator")]
        reason: String,
    },
    /// Print a saga as a file for `postrider_testkit::saga::replay`
    Export {
        /// ID of the saga, or a unique beginning of it
        saga: String,
    },
}

#[derive(Args)]
struct Filter {
    /// running, compensating, stuck, completed, compensated, failing, unfinished or all
    #[arg(long)]
    status: Option<SagaFilter>,
    /// List only sagas whose ID begins with this text, also finished ones
    #[arg(long, value_name = "PREFIX")]
    id: Option<String>,
    /// Name of the saga function
    #[arg(long)]
    name: Option<String>,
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

/// Otherwise, clap would accept any text as a JSON string.
fn parse_json(text: &str) -> std::result::Result<Value, String> {
    let advise = |error| format!("{error}. The result must be JSON, for example '\"DHL-77\"'");
    serde_json::from_str(text).map_err(advise)
}

pub(crate) async fn run(Arguments { store, ids, command }: Arguments) -> Result<String> {
    let sagas = SagaClient::new(&store.open().await?);
    let prefix = match command {
        Command::List(filter) => return list(&sagas, filter).await,
        Command::Show { saga, json } => return show(&find(&sagas, &saga).await?, json),
        Command::Export { saga } => return export(&find(&sagas, &saga).await?),
        Command::Retry { ref saga }
        | Command::Skip { ref saga, .. }
        | Command::Answer { ref saga, .. }
        | Command::Signal { ref saga, .. }
        | Command::Cancel { ref saga, .. } => saga,
    };
    let saga = match ids.abbreviated {
        true => resolve(&sagas, prefix).await?,
        false => check_whole_id(&sagas, prefix).await.map(|()| prefix.clone())?,
    };
    let result = match &command {
        Command::Skip { step, .. } => sagas.skip(&saga, *step).await,
        Command::Answer { step, result, .. } => sagas.answer(&saga, *step, result).await,
        Command::Signal { name, value, .. } => sagas.signal(&saga, name, value).await,
        Command::Cancel { reason, .. } => sagas.cancel(&saga, reason).await,
        _ => sagas.retry(&saga).await,
    };
    match result {
        Ok(()) => {
            let resolved =
                if saga == *prefix { String::new() } else { format!(" {}", printable(&saga)) };
            Ok(format!("stored; a running instance of the service continues the saga{resolved}\n"))
        }
        Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NotFound) => {
            let end_of_options = if saga.starts_with('-') { "-- " } else { "" };
            let show = format!("postrider sagas show {end_of_options}{}", shell_word(&saga));
            Err(format!("{}. See its steps with `{show}`", explain(&error)).into())
        }
        Err(error) => Err(error.into()),
    }
}

async fn list(sagas: &SagaClient, filter: Filter) -> Result<String> {
    let Filter { status, id, name: function, after, newest_first, max, json } = filter;
    let status =
        status.unwrap_or(if id.is_some() { SagaFilter::All } else { SagaFilter::Unfinished });
    let mut query =
        SagaQuery::new(status, max).with_prefix(id.unwrap_or_default()).with_after(after);
    query.name = function;
    query.newest_first = newest_first;
    let page = sagas.page(&query).await?;
    if json {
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
    if status == SagaFilter::Status(SagaStatus::Stuck)
        && !sagas.page(&SagaQuery::new(SagaFilter::Failing, 1)).await?.sagas.is_empty()
    {
        text += "Other sagas have a step that keeps failing; see --status failing\n";
    }
    Ok(text)
}

/// Fails unless a saga has exactly this ID.
async fn check_whole_id(sagas: &SagaClient, id: &str) -> Result<()> {
    let query = SagaQuery::new(SagaFilter::All, MAX_SUGGESTIONS).with_prefix(id);
    let found = sagas.page(&query).await?.sagas;
    // An ID sorts before longer ones that begin with it.
    match found.first() {
        Some(first) if first.id == id => Ok(()),
        Some(_) if !id.is_empty() => {
            let advice = suggest(found.iter().map(|info| &info.id));
            Err(format!("there is no saga '{id}'; {advice}").into())
        }
        _ => Err(unknown(id).into()),
    }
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

fn show(SagaDetails { info, journal, attempts, .. }: &SagaDetails, json: bool) -> Result<String> {
    let attempts_of = |id: StepId| attempts.iter().filter(move |attempts| attempts.step == id);
    let outcomes: BTreeMap<StepId, &Outcome> = journal
        .iter()
        .filter_map(|entry| match &entry.cause {
            Cause::Replied(step, outcome) => Some((*step, outcome)),
            _ => None,
        })
        .collect();
    let steps = journal.iter().collect::<Progress>().steps;
    let steps = steps.iter().enumerate().map(|(id, step)| (id, step, outcomes.get(&id).copied()));
    if json {
        let steps = steps.map(|(id, step, outcome)| {
            let (result, error) = split(outcome);
            json!({
                "step": id,
                "status": step.status,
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
        return output::json(&saga);
    }
    let mut facts = vec![
        ["name".to_owned(), info.name.clone()],
        ["status".to_owned(), name(info.status)],
        ["started".to_owned(), format!("{} UTC", info.started_at.format(TIME))],
    ];
    facts.extend(info.ended_at.map(|at| ["ended".to_owned(), format!("{} UTC", at.format(TIME))]));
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
    let rows = steps.map(|(id, step, outcome)| {
        let result = match outcome {
            Some(Ok(value)) => value.to_string(),
            Some(Err(error)) => error.to_string(),
            None => String::new(),
        };
        let action = short(&step.request.action.to_string());
        let is_failing = info.failing.as_ref().is_some_and(|failing| failing.step == id);
        let status = if is_failing { "failing".to_owned() } else { name(step.status) };
        [id.to_string(), status, action, short(&result)]
    });
    let steps = table(["STEP", "STATUS", "ACTION", "RESULT"], rows);
    let failures = attempts.iter().map(|it| {
        let (undo, last) = (if it.is_undo { " (undo)" } else { "" }, it.last_at.format(TIME));
        [format!("{}{undo}", it.step), it.count.to_string(), last.to_string(), short(&it.error)]
    });
    let mut text = format!("{}\n{steps}", table(["saga", &info.id], facts));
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
    if !attempts.is_empty() {
        text +=
            &format!("\n{}", table(["STEP", "FAILED ATTEMPTS", "LAST (UTC)", "ERROR"], failures));
    }
    Ok(text)
}

fn export(SagaDetails { info, journal, .. }: &SagaDetails) -> Result<String> {
    output::json(&json!({ "id": info.id, "name": info.name, "journal": journal }))
}

fn to_json(info: &SagaInfo) -> Value {
    let (result, error) = split(info.result.as_ref());
    json!({
        "id": info.id,
        "name": info.name,
        "status": info.status,
        "started_at": info.started_at,
        "ended_at": info.ended_at,
        "stuck_since": info.stuck_since,
        "problem": info.trouble(),
        "failing": info.failing.as_ref().map(attempts_json),
        "result": result,
        "error": error,
        "parent": info.parent_id(),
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
