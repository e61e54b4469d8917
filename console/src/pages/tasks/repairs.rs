//! Changes one stored task, or those that a search selects.

use axum::{
    Router,
    extract::{Query, State},
    http::StatusCode,
    routing::post,
};
use postrider_patterns::{
    CancelOutcome, ChangeOutcome, Tasks,
    codec::Limits,
    message::MessageId,
    operations::{TaskRepair, future_time},
};

use super::{Search, Selection};
use crate::{
    app::App,
    change::{Change, Done},
    format::{link, time},
    page::Failure,
    selections::{self, Counted, Work},
};

const CANCELLING: &str = "A waiting task does not run. A running handler is asked to stop, and what it has done remains.";

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/tasks/cancel", post(cancel))
        .route("/tasks/run-now", post(run_now))
        .route("/tasks/reschedule", post(reschedule))
        .route("/tasks/replace", post(replace))
        .route("/tasks/repair", post(repair))
}

/// With a broker, the console publishes a change itself, and needs no worker for that.
fn client(app: &App) -> Result<Tasks, Failure> {
    let tasks = Tasks::new(&app.store()?);
    let transport = app.transport().ok().filter(|it| it.health().is_ready());
    Ok(transport.iter().fold(tasks, Tasks::on).of_all_tenants())
}

async fn cancel(
    State(app): State<App>,
    change: Change,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    change.confirm(format!("Cancel task {id}?"), CANCELLING, "Cancel task")?;
    let message = match Tasks::new(&app.store()?).cancel(&MessageId::from(id.clone())).await? {
        CancelOutcome::TooLate(status) => {
            let text = format!("Task {id} has ended as {status}.");
            return Err(Failure::new(StatusCode::CONFLICT, "Too late", text));
        }
        CancelOutcome::Requested => {
            format!("Asked the handler of task {id} to stop. It may still finish.")
        }
        _ => format!("Cancelled task {id}."),
    };
    Ok(Done::new(message, link("/tasks/show", &[("id", &id)])))
}

async fn run_now(
    State(app): State<App>,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    conclude(&id, "runs now", client(&app)?.run_now(&id.clone().into()).await?)
}

async fn reschedule(
    State(app): State<App>,
    change: Change,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    let at = future_time(change.field("at"), app.now())?;
    conclude(
        &id,
        &format!("runs at {}", time(at)),
        client(&app)?.reschedule(&id.clone().into(), at).await?,
    )
}

async fn replace(
    State(app): State<App>,
    change: Change,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    let json = Limits::default().check_json(change.field("payload"), 0)?;
    let payload = serde_json::from_str(json.get()).map_err(Failure::invalid)?;
    let consequence = "The old payload and any checkpoint are not kept. The task keeps its time.";
    change.confirm(format!("Replace the payload of task {id}?"), consequence, "Replace payload")?;
    conclude(
        &id,
        "has the new payload",
        client(&app)?.replace_json(&id.clone().into(), &payload).await?,
    )
}

fn conclude(id: &str, effect: &str, outcome: ChangeOutcome) -> Result<Done, Failure> {
    let effect = match outcome {
        ChangeOutcome::TooLate(status) => {
            return Err(Failure::new(
                StatusCode::CONFLICT,
                "Too late",
                format!("Task {id} is {status}, and was not changed."),
            ));
        }
        ChangeOutcome::AlreadyDue => "is due already, and waits for a worker or a limit",
        _ => effect,
    };
    Ok(Done::new(format!("Task {id} {effect}."), link("/tasks/show", &[("id", id)])))
}

async fn repair(
    State(app): State<App>,
    change: Change,
    Query(search): Query<Search>,
) -> Result<Done, Failure> {
    let select = |max| {
        let (app, change, search) = (&app, &change, &search);
        async move {
            let (verb, consequence, repair) = match change.field("repair") {
                "run-now" => ("Run now", "Their delays end.".to_owned(), TaskRepair::RunNow),
                "reschedule" => {
                    let at = future_time(change.field("at"), app.now())?;
                    ("Reschedule", format!("They run at {}.", time(at)), TaskRepair::Reschedule(at))
                }
                "cancel" => ("Cancel", CANCELLING.to_owned(), TaskRepair::Cancel),
                _ => return Err(Failure::invalid("Choose what to do with the tasks.")),
            };
            let selection = client(app)?.select(&search.query(app)?).await?.first(max);
            Ok(Counted { work: Work::Tasks(selection, repair), verb, consequence })
        }
    };
    selections::repair(&app, change.clone(), select).await
}
