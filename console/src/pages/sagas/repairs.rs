//! Commands for a saga. They need its whole ID.

use axum::{
    Router,
    extract::{Form, Query, State},
    routing::post,
};
use postrider_patterns::{
    codec::Limits,
    saga::{SagaClient, StepId},
};
use serde::Deserialize;
use serde_json::Value;

use super::saga_link;
use crate::{
    app::App,
    change::{Change, Done},
    format,
    page::Failure,
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/sagas/retry", post(retry))
        .route("/sagas/cancel", post(cancel))
        .route("/sagas/signal", post(signal))
        .route("/sagas/answer", post(answer))
        .route("/sagas/skip", post(skip))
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
    let reason = if reason.is_empty() { "cancelled by an operator" } else { &reason };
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
