//! Changes one stored task, or those that a search selects.

use axum::{
    Router,
    extract::{Query, State},
    routing::post,
};
use chrono::{DateTime, Utc};
use postrider_core::ErrorKind;
use postrider_patterns::{
    CancelOutcome, ChangeOutcome, StoredStatus, TaskInfo, Tasks,
    message::MessageId,
    operations::{Proposal, TaskRepair, run_time},
    work_queue::{PayloadEdit, TaskQuery},
};

use super::{Search, Selection, shown};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{ago, link, plural, sentence, short, time},
    page::Failure,
    pages::stored::{MAX_BODY_CHARS, conditions, read},
    questions::{agreed, agreed_while},
    selections::{self, Counted, Work},
};

const CANCELLING: &str = "A waiting task does not run. A running handler is asked to stop, and what it has done remains.";
const NOT_COMPARED: &str = "The console cannot compare the payloads, because the store does not have all of the old one as JSON. \
    Check that the new one has every field.";
const OUTDATED: &str = "Nothing was changed, because the task was changed after you had opened it, perhaps by another operator. \
    Go back, and compare your text with its present payload.";

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/tasks/cancel", post(cancel))
        .route("/tasks/run-now", post(run_now))
        .route("/tasks/reschedule", post(reschedule))
        .route("/tasks/replace", post(replace))
        .route("/tasks/repair", post(repair))
}

/// With a broker, the console publishes a change itself, and needs no worker for that.
async fn client(app: &App) -> Result<Tasks, Failure> {
    let transport = app.transport().ok().filter(|it| it.health().is_ready());
    let tasks = transport.iter().fold(Tasks::new(&app.store()?), Tasks::on).of_all_tenants();
    Ok(app.tenant().await?.into_iter().fold(tasks, Tasks::of_tenant))
}

async fn find(app: &App, id: &str) -> Result<TaskInfo, Failure> {
    let task = read(app.tasks().await?.get(&id.to_owned().into())).await?;
    task.ok_or_else(|| Failure::not_found(format!("There is no task “{id}”.")))
}

async fn cancel(
    State(app): State<App>,
    change: Change,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    let describe = async {
        let task = find(&app, &id).await?;
        let mut question =
            Question::new(&format!("Cancel task {id}?"), CANCELLING, "Cancel this task");
        question.facts = vec![
            ("Type", task.task_type.clone()),
            ("Status", task.state().to_owned()),
            ("Payload", task.preview("")),
        ];
        Ok((question, task.submitted_at))
    };
    agreed_while(&app, &change, &id, describe).await?;
    let message = match app.tasks().await?.cancel(&MessageId::from(id.clone())).await? {
        CancelOutcome::TooLate(status) => {
            return Err(Failure::too_late(format!("Task {id} has ended as {status}.")));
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
    conclude(&id, "runs now", client(&app).await?.run_now(&id.clone().into()).await?)
}

async fn reschedule(
    State(app): State<App>,
    change: Change,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    let at = run_time(change.field("at"), app.now())?;
    conclude(
        &id,
        &format!("runs at {}", time(at)),
        client(&app).await?.reschedule(&id.clone().into(), at).await?,
    )
}

async fn replace(
    State(app): State<App>,
    change: Change,
    Query(Selection { id }): Query<Selection>,
) -> Result<Done, Failure> {
    let propose = async {
        let (edit, task) = (PayloadEdit::replace(change.field("payload"))?, find(&app, &id).await?);
        if change.fields("revision").any(|opened| opened != task.revision.to_string()) {
            return Err(Failure::too_late(OUTDATED));
        }
        Ok((replacing(&task, &edit)?, Proposal::listing([&id]).of((task.revision, edit))))
    };
    let (revision, edit) = agreed(&app, &change, propose).await?;
    match client(&app).await?.edit(&id.clone().into(), revision, &edit).await {
        Err(error) if error.kind() == ErrorKind::Mismatch => Err(Failure::too_late(OUTDATED)),
        outcome => conclude(&id, "has the new payload", outcome?),
    }
}

fn replacing(task: &TaskInfo, edit: &PayloadEdit) -> Result<Question, Failure> {
    let mut question = Question::new(
        &format!("Replace the payload of task {}?", task.id),
        "The old payload and any checkpoint are not kept. The task keeps its time.",
        "Replace payload",
    );
    match task.dropped_by(edit).as_deref() {
        Some([]) => question.consequence.insert_str(0, "The new payload drops no field. "),
        Some(fields) => question.warnings.push(format!(
            "The new payload drops {}: “{}”. The task fails if its handler needs a dropped field.",
            plural(fields.len() as u64, "field"),
            short(&fields.join("”, “"), MAX_BODY_CHARS)
        )),
        None => question.warnings.push(NOT_COMPARED.to_owned()),
    }
    question.bodies.extend(task.payload().map(|old| ("Old payload", shown(&old))));
    question.bodies.push(("New payload", shown(&task.edited_payload(edit)?)));
    Ok(question)
}

fn conclude(id: &str, effect: &str, outcome: ChangeOutcome) -> Result<Done, Failure> {
    let effect = match outcome {
        ChangeOutcome::TooLate(status) => {
            return Err(Failure::too_late(format!("Task {id} is {status}, and was not changed.")));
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
    selections::repair(&app, &change, |max| count(&app, &change, &search, max)).await
}

async fn count(
    app: &App,
    change: &Change,
    search: &Search,
    max: usize,
) -> Result<Counted, Failure> {
    let now = app.now();
    let (verb, consequence, repair) = match change.field("repair") {
        "run-now" => ("Run now", "Their delays end.".to_owned(), TaskRepair::RunNow),
        "reschedule" => {
            let at = run_time(change.field("at"), now)?;
            let consequence = format!("They run at {} ({}).", time(at), ago(at, now));
            ("Reschedule", consequence, TaskRepair::Reschedule(at))
        }
        "cancel" => ("Cancel", CANCELLING.to_owned(), TaskRepair::Cancel),
        _ => return Err(Failure::invalid("Choose what to do with the tasks.")),
    };
    let query = repair.narrow(search.query(app)?);
    app.check_one_tenant().await?;
    let selection = client(app).await?.select(&query).await?.first(max);
    let preview = selection.preview(&repair).await?;
    let tasks = plural(selection.ids().len() as u64, "task");
    let button = match repair {
        TaskRepair::RunNow => format!("Run {tasks} now"),
        _ => format!("{verb} {tasks}"),
    };
    let mut warnings = preview.warnings();
    if let (Some(earlier), Some(latest)) = (warnings.first_mut(), preview.latest_run_at) {
        *earlier += &format!(" ({})", ago(latest, now));
    }
    let question = Question {
        warnings: warnings.iter().map(String::as_str).map(sentence).collect(),
        facts: describe(&query, app.now()),
        ..Question::new(&format!("{button}?"), &consequence, &button)
    };
    Ok(Counted { work: Work::Tasks(selection, repair), verb, question })
}

fn describe(query: &TaskQuery, now: DateTime<Utc>) -> Vec<(&'static str, String)> {
    let status = query.status.map_or("queued, retrying or running", StoredStatus::as_str);
    let texts = [
        ("Queue", query.queue.as_deref()),
        ("Text", query.text.as_deref()),
        ("Type", query.task_type.as_deref()),
        ("Tag", query.tag.as_deref()),
        ("Error code", query.error_code.as_deref()),
    ];
    let times = [
        ("Changed since", query.since),
        ("Changed before", query.before),
        ("Next run after", query.due_after),
        ("Next run before", query.due_before),
    ];
    conditions(status.to_owned(), &texts, &times, now)
}
