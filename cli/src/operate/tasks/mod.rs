mod conditions;
mod repairs;
mod replacement;

use std::time::Duration;

use clap::{Args, Subcommand};
use postrider::{
    TaskInfo, Tasks,
    codec::ReadableBody,
    message::MessageId,
    operations::{ChangeRecord, shell_word},
    work_queue::TaskQuery,
};
use serde::{Serialize, de::IgnoredAny};
use serde_json::{Value, json};
use tokio::time::timeout;

use self::{conditions::Conditions, repairs::Repair};
use super::{
    changes,
    connection::StoreOption,
    output::{self, printable, short, table},
    services::Services,
    tenant_option::TenantOption,
};
use crate::Result;

const TIME: &str = "%F %T";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(flatten)]
    tenant: TenantOption,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List stored tasks in the order of their IDs, or the newest first
    List(Filter),
    /// Show the status, progress and error of a task
    Status {
        /// ID of the task
        id: String,
    },
    /// Print the result of a task as JSON. Fails unless the task is done
    Result {
        /// ID of the task
        id: String,
        /// Wait until the task has ended
        #[arg(long)]
        wait: bool,
        /// How long to wait. Default: without a limit
        #[arg(long, value_name = "SECONDS", requires = "wait")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        timeout: Option<u64>,
    },
    #[command(flatten)]
    Repair(Repair),
}

#[derive(Args)]
struct Filter {
    #[command(flatten)]
    conditions: Conditions,
    /// List only tasks after this ID
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    after: Option<String>,
    /// Begin with the tasks that have changed last. --after then takes what the previous page suggests
    #[arg(long)]
    newest_first: bool,
    /// Maximum number of tasks
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    max: u32,
}

pub(crate) async fn run(
    Arguments { store, tenant, json, command }: Arguments,
    record: Option<&ChangeRecord>,
) -> Result<String> {
    if let Command::Repair(repair) = &command {
        repair.check()?;
    }
    let store = store.open().await?;
    let tenant = match &command {
        Command::Repair(repair) => tenant.for_change(&store, repair.services()).await?,
        _ => tenant.or_all(&store, Services::of_environment()).await?,
    };
    let tasks = tenant.clone().into_iter().fold(Tasks::new(&store), Tasks::of_tenant);
    match command {
        Command::List(filter) => list(&tasks, filter, json).await,
        Command::Status { id } => {
            let task = find(&tasks, id).await?;
            let changes = changes::of(&store, "tasks", task.id.as_str(), task.submitted_at).await?;
            let mut detailed = Detailed::of(&task);
            detailed.fields["changes"] = changes::to_json(&changes);
            match json {
                true => output::json(&detailed),
                false if changes.is_empty() => Ok(status(&task)),
                false => Ok(format!("{}\n{}", status(&task), changes::to_table(&changes))),
            }
        }
        Command::Result { id, wait, timeout: seconds } => {
            let mut task = find(&tasks, id).await?;
            if wait {
                let limit = seconds.map_or(Duration::MAX, Duration::from_secs);
                task = match timeout(limit, tasks.wait(&task.id)).await {
                    Ok(ended) => ended?,
                    Err(_elapsed) => find(&tasks, task.id.to_string()).await?,
                };
            }
            result(&task, wait)
        }
        Command::Repair(repair) => repair.run(&store, tenant, json, record).await,
    }
}

async fn find(tasks: &Tasks, id: String) -> Result<TaskInfo> {
    let id = MessageId::from(id);
    if let Some(task) = tasks.get(&id).await? {
        return Ok(task);
    }
    let mut query = TaskQuery::default().with_max(1);
    query.after = Some(id.clone());
    // Without a suggestion, the error is still right.
    let next = tasks.list(&query).await.ok().and_then(|page| page.tasks.into_iter().next());
    let is_meant =
        |it: &TaskInfo| !id.as_str().is_empty() && it.id.as_str().starts_with(id.as_str());
    let advice = match next.filter(is_meant) {
        Some(task) => format!("Use the whole ID, such as '{}'", task.id),
        None => "Use the whole ID, and check --tenant. Only stored tasks have a status, until their retention ends"
            .to_owned(),
    };
    Err(format!("there is no task '{id}'. {advice}").into())
}

async fn list(tasks: &Tasks, filter: Filter, json: bool) -> Result<String> {
    let Filter { conditions, after, newest_first, max } = filter;
    let mut query = conditions.query().with_max(max as usize);
    let mut found = Vec::new();
    let containing = query.text.clone();
    query.after = after.map(MessageId::from);
    query.newest_first = newest_first;
    // A page ends early when the store has searched many tasks.
    loop {
        let page = tasks.list(&query).await?;
        (query.after, query.max) = (page.next, query.max - page.tasks.len());
        found.extend(page.tasks);
        if query.after.is_none() || query.max == 0 {
            break;
        }
    }
    if json {
        output::suggest_next_page(
            query.after.as_ref().filter(|_| newest_first).map(MessageId::as_str),
        );
        return output::json(&found.iter().map(to_json).collect::<Vec<_>>());
    }
    let row = |task: &TaskInfo| {
        let error = task.latest_error().map(ToString::to_string).unwrap_or_default();
        [
            task.id.to_string(),
            task.queue.clone(),
            match &task.tag {
                Some(tag) => format!("{} ({})", short(&task.task_type), short(tag)),
                None => short(&task.task_type),
            },
            task.state().to_owned(),
            task.submitted_at.format(TIME).to_string(),
            task.next_run_at.map(|at| at.format(TIME).to_string()).unwrap_or_default(),
            short(&error),
            task.preview(containing.as_deref().unwrap_or_default()),
        ]
    };
    let header =
        ["TASK", "QUEUE", "TYPE", "STATUS", "SUBMITTED (UTC)", "NEXT RUN (UTC)", "ERROR", "BODY"];
    let mut text = table(header, found.iter().map(row));
    if let Some(next) = query.after {
        text += &format!("For more, add: --after {}\n", shell_word(&printable(next.as_str())));
    }
    Ok(text)
}

fn status(task: &TaskInfo) -> String {
    let progress = task.progress.as_ref();
    let payload = task.payload().and_then(|payload| output::json_cell(&payload).ok());
    let facts = [
        ("status", Some(task.state().to_owned())),
        ("queue", Some(task.queue.clone())),
        ("type", Some(task.task_type.clone())),
        ("tag", task.tag.clone()),
        ("tenant", Some(task.tenant.to_string())),
        ("payload", payload.as_deref().map(short)),
        ("attempt", (task.attempt > 0).then(|| task.attempt.to_string())),
        ("progress", progress.map(|it| format!("{:.0} % {}", it.fraction * 100.0, it.message))),
        ("submitted", Some(format!("{} UTC", task.submitted_at.format(TIME)))),
        ("started", task.started_at.map(|at| format!("{} UTC", at.format(TIME)))),
        ("next run", task.next_run_at.map(|at| format!("{} UTC", at.format(TIME)))),
        ("finished", task.finished_at.map(|at| format!("{} UTC", at.format(TIME)))),
        ("error", task.error.as_ref().map(ToString::to_string)),
    ];
    let rows = facts.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?]));
    let mut text = table(["task", &task.id.to_string()], rows);
    if !task.failures.is_empty() {
        let rows = task.failures.iter().map(|it| {
            [it.attempt.to_string(), it.at.format(TIME).to_string(), it.error.to_string()]
        });
        text += &format!("\n{}", table(["ATTEMPT", "FAILED (UTC)", "ERROR"], rows));
    }
    text
}

fn result(task: &TaskInfo, has_waited: bool) -> Result<String> {
    if !task.status.is_finished() {
        let advice = if has_waited { " after the timeout" } else { "; add --wait" };
        return Err(format!("the task is still {}{advice}", task.state()).into());
    }
    let result = task.readable_result();
    if result.is_none() {
        // Succeeds only for a task that is done, and whose handler has no result.
        task.result::<IgnoredAny>()?;
    }
    output::json(&result)
}

/// A task with its payload and its result, whose numbers a [`Value`] could change.
#[derive(Serialize)]
struct Detailed {
    #[serde(flatten)]
    fields: Value,
    payload: Option<ReadableBody>,
    /// Distinguishes an unknown payload from `null`, and text from a JSON string.
    payload_format: Option<&'static str>,
    result: Option<ReadableBody>,
}

impl Detailed {
    fn of(task: &TaskInfo) -> Self {
        let payload = task.payload();
        Self {
            fields: to_json(task),
            payload_format: payload.as_ref().map(ReadableBody::format),
            payload,
            result: task.readable_result(),
        }
    }
}

fn to_json(task: &TaskInfo) -> Value {
    let progress = task.progress.as_ref();
    json!({
        "id": task.id.to_string(),
        "tenant": task.tenant,
        "queue": task.queue,
        "type": task.task_type,
        "tag": task.tag,
        "status": task.status,
        "is_cancelling": task.is_cancelling,
        "attempt": task.attempt,
        "progress": progress.map(|it| json!({ "fraction": it.fraction, "message": it.message })),
        "error": task.error,
        "preview": task.preview(""),
        "submitted_at": task.submitted_at,
        "started_at": task.started_at,
        "updated_at": task.updated_at,
        "finished_at": task.finished_at,
        "next_run_at": task.next_run_at,
        "failures": task.failures,
    })
}
