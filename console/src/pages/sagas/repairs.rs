//! Commands for a saga, which need its whole ID, and for those that a search selects.

use axum::{
    Router,
    extract::{Form, Query, State},
    routing::post,
};
use postrider_patterns::{
    codec::Limits,
    operations::SagaRepair,
    saga::{SagaClient, StepId},
};
use serde::Deserialize;
use serde_json::Value;

use super::{Search, saga_link};
use crate::{
    app::App,
    change::{Change, Done},
    format,
    page::Failure,
    selections::{self, Counted, Work},
};

const CANCELLED: &str = "cancelled by an operator";
const RERUNNING: &str =
    "A lost task may have run, and would then run twice. The dead letter of a failed one stays.";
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
        serde_json::from_str(Limits::default().check_json(&self.value, 0)?.get())
            .map_err(Failure::invalid)
    }
}

fn stored(command: &str, id: &str) -> Done {
    let message =
        format!("Stored {command} for saga {id}. A running instance of its service continues it.");
    Done::new(message, saga_link("/sagas/show", id))
}

async fn retry(State(app): State<App>, Query(Saga { id }): Query<Saga>) -> Result<Done, Failure> {
    SagaClient::new(&app.store()?).retry(&id).await?;
    Ok(stored("the retry", &id))
}

async fn cancel(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
    Form(Fields { reason, .. }): Form<Fields>,
) -> Result<Done, Failure> {
    let consequence = "Its steps are undone, the latest first. It cannot be continued afterwards.";
    change.confirm(format!("Cancel saga {id}?"), consequence, "Cancel saga")?;
    let reason = if reason.is_empty() { CANCELLED } else { &reason };
    SagaClient::new(&app.store()?).cancel(&id, reason).await?;
    Ok(stored("the cancellation", &id))
}

async fn signal(
    State(app): State<App>,
    Query(Saga { id }): Query<Saga>,
    Form(fields): Form<Fields>,
) -> Result<Done, Failure> {
    if fields.name.is_empty() {
        return Err(Failure::invalid("The signal needs a name."));
    }
    SagaClient::new(&app.store()?).signal(&id, &fields.name, &fields.json()?).await?;
    Ok(stored(&format!("the signal '{}'", fields.name), &id))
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
    change.confirm(format!("Answer step {step} of saga {id}?"), consequence, "Answer step")?;
    SagaClient::new(&app.store()?).answer(&id, step, &result).await?;
    Ok(stored(&format!("the result of step {step}"), &id))
}

async fn skip(
    State(app): State<App>,
    change: Change,
    Query(Step { id, step }): Query<Step>,
) -> Result<Done, Failure> {
    let consequence = "The saga treats the step as undone. Its effect remains, unless you have undone it by hand.";
    change.confirm(
        format!("Skip the undo of step {step} of saga {id}?"),
        consequence,
        "Skip undo",
    )?;
    SagaClient::new(&app.store()?).skip(&id, step).await?;
    Ok(stored(&format!("the skip of step {step}"), &id))
}

async fn rerun(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    change.confirm(
        format!("Submit the failed task of saga {id} again?"),
        RERUNNING,
        "Rerun task",
    )?;
    SagaClient::new(&app.store()?).rerun(&id).await?;
    Ok(stored("the rerun", &id))
}

async fn pause(State(app): State<App>, Query(Saga { id }): Query<Saga>) -> Result<Done, Failure> {
    SagaClient::new(&app.store()?).pause(&id).await?;
    Ok(Done::new(format!("Paused saga {id}."), saga_link("/sagas/show", &id)))
}

async fn resume(State(app): State<App>, Query(Saga { id }): Query<Saga>) -> Result<Done, Failure> {
    SagaClient::new(&app.store()?).resume(&id).await?;
    Ok(stored("the end of the pause", &id))
}

async fn restart(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    change.confirm(format!("Restart saga {id}?"), RESTARTING, "Restart saga")?;
    let new = SagaClient::new(&app.store()?).restart(&id).await?;
    Ok(Done::new(format!("Restarted saga {id} as {new}."), saga_link("/sagas/show", &new)))
}

async fn delete(
    State(app): State<App>,
    change: Change,
    Query(Saga { id }): Query<Saga>,
) -> Result<Done, Failure> {
    change.confirm(format!("Delete saga {id}?"), DELETING, "Delete saga")?;
    SagaClient::new(&app.store()?).delete(&id).await?;
    Ok(Done::new(format!("Deleted saga {id}."), "/sagas"))
}

async fn repair(
    State(app): State<App>,
    change: Change,
    Query(search): Query<Search>,
    Form(fields): Form<Fields>,
) -> Result<Done, Failure> {
    let select = |max| {
        let (app, change, search, fields) = (&app, &change, &search, &fields);
        async move {
            let (verb, consequence, repair) = match change.field("repair") {
                "retry" => ("Retry", "Those that are stuck continue at once.", SagaRepair::Retry),
                "rerun" => ("Rerun failed tasks", RERUNNING, SagaRepair::Rerun),
                "answer" => (
                    "Answer step",
                    "The step is not tried again.",
                    SagaRepair::Answer(fields.json()?),
                ),
                "skip" => ("Skip undo", "The effect of the step remains.", SagaRepair::Skip),
                "cancel" => {
                    ("Cancel", "Their steps are undone.", SagaRepair::Cancel(CANCELLED.to_owned()))
                }
                "pause" => (
                    "Pause",
                    "They begin no further step until they are resumed.",
                    SagaRepair::Pause,
                ),
                "resume" => ("Resume", "Those that are paused continue.", SagaRepair::Resume),
                "restart" => ("Restart", RESTARTING, SagaRepair::Restart),
                "delete" => ("Delete", DELETING, SagaRepair::Delete),
                _ => return Err(Failure::invalid("Choose what to do with the sagas.")),
            };
            let all = SagaClient::new(&app.store()?).select(&search.query(app)?).await?;
            let selection =
                if repair == SagaRepair::Restart { all.without_children() } else { all }.first(max);
            Ok(Counted {
                work: Work::Sagas(selection, repair),
                verb,
                consequence: consequence.to_owned(),
            })
        }
    };
    selections::repair(&app, change.clone(), select).await
}
