//! Commands for a saga, which need its whole ID, and for those that a search selects.

use axum::{
    Router,
    extract::{Form, Query, State},
    routing::post,
};
use chrono::{DateTime, Utc};
use postrider_patterns::{
    operations::{SagaRepair, exact_json},
    saga::{SagaFilter, SagaInfo, SagaQuery, SagaStatus, StepId},
};
use serde::Deserialize;
use serde_json::Value;

use super::{Search, badge, children, saga_link};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format,
    page::Failure,
    pages::stored::{MAX_BODY_CHARS, conditions},
    questions::agreed_while,
    selections::{self, Counted, Work},
};

const CANCELLED: &str = "cancelled by an operator";
const RERUNNING: &str =
    "A lost task may have run, and would then run twice. The dead letter of a failed one stays.";
const UNDOING: &str = "They are cancelled, and their steps are undone. They cannot be continued afterwards. \
    Those that have passed their pivot go on.";
const PAUSING: &str =
    "No further step begins until you resume, also in children. Attempts in progress finish.";
const RESTARTING: &str = "The input starts again under a new ID, and all steps run again.";
const DELETING: &str = "This cannot be undone. The ID can then start a new saga.";

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/sagas/retry", post(retry))
        .route("/sagas/cancel", post(cancel))
        .route("/sagas/signal", post(signal))
        .route("/sagas/answer", post(answer))
        .route("/sagas/skip", post(skip))
        .route("/sagas/rerun", post(rerun))
        .route("/sagas/pause", post(pause))
        .route("/sagas/resume", post(resume))
        .route("/sagas/restart", post(restart))
        .route("/sagas/delete", post(delete))
        .route("/sagas/dismiss", post(dismiss))
        .route("/sagas/repair", post(repair))
}

#[derive(Deserialize)]
struct Saga {
    #[serde(default)]
    id: String,
}

#[derive(Deserialize)]
struct Step {
    #[serde(default)]
    id: String,
    step: StepId,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    name: String,
    value: String,
    reason: String,
}

impl Fields {
    fn json(&self) -> Result<Value, Failure> {
        if self.value.trim().is_empty() {
            return Ok(Value::Null);
        }
        Ok(exact_json(&self.value)?)
    }
}

fn stored(command: &str, id: &str) -> Done {
    let message =
        format!("Stored {command} for saga {id}. A running instance of its service continues it.");
    Done::new(message, saga_link("/sagas/show", id))
}

/// Adds the saga to a question, and returns its state.
async fn introduce(app: &App, id: &str, question: &mut Question) -> Result<SagaInfo, Failure> {
    let info = app.sagas().await?.status(id).await?;
    let info = info.ok_or_else(|| Failure::not_found(format!("There is no saga “{id}”.")))?;
    question.facts = vec![
        ("Function", info.name.clone()),
        ("Status", badge(&info).0),
        ("Started", format::time(info.started_at)),
    ];
    Ok(info)
}

/// A later saga can have the same ID, and must not be changed.
async fn confirm(
    app: &App,
    change: &Change,
    id: &str,
    mut question: Question,
) -> Result<(), Failure> {
    let describe = async {
        let info = introduce(app, id, &mut question).await?;
        Ok((question, info.started_at))
    };
    agreed_while(app, change, id, describe).await
}

async fn retry(State(app): State<App>, Query(Saga { id }): Query<Saga>) -> Result<Done, Failure> {
    app.sagas().await?.retry(&id).await?;
    Ok(stored("the retry", &id))
}

async fn cancel(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
    Form(Fields { reason, .. }): Form<Fields>,
) -> Result<Done, Failure> {
    let consequence = "Its steps are undone, the latest first. It cannot be continued afterwards.";
    let client = app.sagas().await?;
    let describe = async {
        let title = format!("Cancel and undo saga {id}?");
        let mut question = Question::new(&title, consequence, "Undo this saga");
        let info = introduce(&app, &id, &mut question).await?;
        children::offer_cancellation(
            &mut question,
            &client.attached(&id).await,
            Some(info.is_paused()),
        );
        Ok((question, info.started_at))
    };
    agreed_while(&app, &change, &id, describe).await?;
    let reason = if reason.is_empty() { CANCELLED } else { &reason };
    client.cancel(&id, reason).await?;
    let included =
        children::include(&client, &change, &id, &SagaRepair::Cancel(reason.to_owned())).await?;
    Ok(stored("the cancellation", &id).and(included))
}

async fn signal(
    State(app): State<App>,
    Query(Saga { id }): Query<Saga>,
    Form(fields): Form<Fields>,
) -> Result<Done, Failure> {
    let name = fields.name.trim();
    if name.is_empty() {
        return Err(Failure::invalid("The signal needs a name."));
    }
    app.sagas().await?.signal(&id, name, &fields.json()?).await?;
    Ok(stored(&format!("the signal '{name}'"), &id))
}

async fn answer(
    State(app): State<App>,
    change: Change,
    Query(Step { id, step }): Query<Step>,
    Form(fields): Form<Fields>,
) -> Result<Done, Failure> {
    let result = fields.json()?;
    let consequence = format!(
        "The step is not tried again. The saga continues as if it had returned {}.",
        format::short(&result.to_string(), 200)
    );
    let question =
        Question::new(&format!("Answer step {step} of saga {id}?"), &consequence, "Answer step");
    confirm(&app, &change, &id, question).await?;
    app.sagas().await?.answer(&id, step, &result).await?;
    Ok(stored(&format!("the result of step {step}"), &id))
}

async fn skip(
    State(app): State<App>,
    change: Change,
    Query(Step { id, step }): Query<Step>,
) -> Result<Done, Failure> {
    let consequence = "The saga treats the step as undone. Its effect remains, unless you have undone it by hand.";
    let title = format!("Skip the undo of step {step} of saga {id}?");
    confirm(&app, &change, &id, Question::new(&title, consequence, "Skip undo")).await?;
    app.sagas().await?.skip(&id, step).await?;
    Ok(stored(&format!("the skip of step {step}"), &id))
}

async fn rerun(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    let title = format!("Submit the failed task of saga {id} again?");
    confirm(&app, &change, &id, Question::new(&title, RERUNNING, "Rerun task")).await?;
    app.sagas().await?.rerun(&id).await?;
    Ok(stored("the rerun", &id))
}

/// The page of a saga asks for a question about its children. Other clients get none.
fn may_ask(change: &Change) -> bool {
    change.field("ask") == "yes" && !change.is_confirmed()
}

async fn pause(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    let client = app.sagas().await?;
    if may_ask(&change) {
        let mut question = Question::new(&format!("Pause saga {id}?"), PAUSING, "Pause this saga");
        children::warn_of_tasks(&mut question, &client.attached(&id).await);
        if !question.warnings.is_empty() {
            return Err(change.ask(&question));
        }
    }
    client.pause(&id).await?;

    let left = children::left_running(&client.attached(&id).await);
    Ok(Done::new(format!("Paused saga {id}."), saga_link("/sagas/show", &id)).and(left))
}

async fn resume(
    State(app): State<App>,
    _change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    let client = app.sagas().await?;
    client.resume(&id).await?;
    Ok(stored("the end of the pause", &id))
}

async fn restart(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    let question = Question::new(&format!("Restart saga {id}?"), RESTARTING, "Restart saga");
    confirm(&app, &change, &id, question).await?;
    let new = app.sagas().await?.restart(&id).await?;
    Ok(Done::new(format!("Restarted saga {id} as {new}."), saga_link("/sagas/show", &new)))
}

async fn delete(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    let question = Question::new(&format!("Delete saga {id}?"), DELETING, "Delete saga");
    confirm(&app, &change, &id, question).await?;
    app.sagas().await?.delete(&id).await?;
    Ok(Done::new(format!("Deleted saga {id}."), "/sagas"))
}

async fn dismiss(
    State(app): State<App>,
    _change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    app.sagas().await?.dismiss(&id).await?;
    Ok(Done::new(
        format!("Dismissed the unread signals of saga {id}."),
        saga_link("/sagas/show", &id),
    ))
}

async fn repair(
    State(app): State<App>,
    change: Change,
    Query(search): Query<Search>,
    Form(fields): Form<Fields>,
) -> Result<Done, Failure> {
    selections::repair(&app, &change, |max| count(&app, &change, &search, &fields, max)).await
}

async fn count(
    app: &App,
    change: &Change,
    search: &Search,
    fields: &Fields,
    max: usize,
) -> Result<Counted, Failure> {
    // The button has the count after its action.
    let (verb, action, consequence, repair) = match change.field("repair") {
        "retry" => (
            "Retry",
            "Retry",
            "Those that are stuck and not paused continue at once.",
            SagaRepair::Retry,
        ),
        "rerun" => {
            ("Rerun failed tasks", "Rerun the failed tasks of", RERUNNING, SagaRepair::Rerun)
        }
        "answer" => (
            "Answer step",
            "Answer the step of",
            "The step is not tried again.",
            SagaRepair::Answer(fields.json()?),
        ),
        "skip" => {
            ("Skip undo", "Skip the undo of", "The effect of the step remains.", SagaRepair::Skip)
        }
        "cancel" => ("Cancel", "Undo", UNDOING, SagaRepair::Cancel(CANCELLED.to_owned())),
        "pause" => ("Pause", "Pause", PAUSING, SagaRepair::Pause),
        "resume" => (
            "Resume",
            "Resume",
            "Those that are paused continue, with their children.",
            SagaRepair::Resume,
        ),
        "restart" => ("Restart", "Restart", RESTARTING, SagaRepair::Restart),
        "delete" => ("Delete", "Delete", DELETING, SagaRepair::Delete),
        _ => return Err(Failure::invalid("Choose what to do with the sagas.")),
    };
    let mut query = search.query(app)?;
    query.has_whole_words = true;
    if query.filter == SagaFilter::All {
        query.filter = candidates(&repair);
    }
    app.check_one_tenant().await?;
    let all = app.sagas().await?.select(&query).await?;
    let all = if repair == SagaRepair::Restart { all.without_children() } else { all };
    let selection = all.changeable(&repair).await?.first(max);
    let button = format!("{action} {}", format::plural(selection.ids().len() as u64, "saga"));
    let mut question = Question::new(&format!("{button}?"), consequence, &button);
    question.facts = describe(&query, app.now());
    if let refusing @ [first, ..] = selection.refusing() {
        let (others, id, reason) =
            (format::plural(refusing.len() as u64, "matching saga"), &first.id, &first.reason);
        question
            .warnings
            .push(format!("The repair cannot change {others}, such as {id}: {reason}."));
    }
    match &repair {
        SagaRepair::Pause => children::warn_of_tasks(&mut question, &selection.attached().await),

        SagaRepair::Cancel(_) => {
            children::offer_cancellation(&mut question, &selection.attached().await, None);
        }
        SagaRepair::Answer(result) => {
            let json = format::short_json(&format!("{result:#}"), MAX_BODY_CHARS);
            question.bodies.push(("Result", json));
        }
        _ => {}
    }
    Ok(Counted { work: Work::Sagas(selection, repair), verb, question })
}

/// Returns the sagas that a repair can change, so that a question does not count the others.
const fn candidates(repair: &SagaRepair) -> SagaFilter {
    match repair {
        SagaRepair::Retry | SagaRepair::Rerun => SagaFilter::Status(SagaStatus::Stuck),
        SagaRepair::Resume => SagaFilter::Paused,
        SagaRepair::Restart => SagaFilter::Status(SagaStatus::Compensated),
        SagaRepair::Delete => SagaFilter::All,
        _ => SagaFilter::Unfinished,
    }
}

fn describe(query: &SagaQuery, now: DateTime<Utc>) -> Vec<(&'static str, String)> {
    let status = match query.filter {
        SagaFilter::Status(SagaStatus::Stuck) => "stuck, which includes held and paused".to_owned(),
        filter => filter.to_string(),
    };
    let texts = [
        ("ID begins with the words", Some(query.prefix.as_str()).filter(|it| !it.is_empty())),
        ("Function", query.name.as_deref()),
        ("Tag", query.tag.as_deref()),
        ("Step", query.step.as_deref()),
        ("Error code", query.error_code.as_deref()),
    ];
    conditions(status, &texts, &[("Since", query.since), ("Before", query.before)], now)
}
