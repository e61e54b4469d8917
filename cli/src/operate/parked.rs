use clap::{Args, Subcommand};
use postrider::{
    operations::{Proposal, shell_word},
    store::{Backlog, Lane},
    work_queue::{ParkedTask, ParkedTasks},
};
use serde_json::json;

use super::{
    connection::StoreOption,
    consent::{Consent, counted},
    output::{self, printable, short, table},
    services::Services,
    tenant_option::TenantOption,
};
use crate::Result;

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
    /// List the queues that have parked tasks, or the tasks of one
    List {
        /// Name of the queue, without its prefix
        queue: Option<String>,
        /// Continue an earlier list
        #[arg(long, value_name = "POSITION", requires = "queue")]
        after: Option<String>,
        /// Maximum number of tasks
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        max: u32,
    },
    /// Delete parked tasks for good. Stored ones end as cancelled
    Drop {
        /// Name of the queue, without its prefix
        queue: String,
        /// Whole IDs of the tasks
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        ids: Vec<String>,
        /// All parked tasks of the queue
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(crate) async fn run(Arguments { store, tenant, json, command }: Arguments) -> Result<String> {
    let store = store.open().await?;
    let tenant = match command {
        Command::List { .. } => tenant.or_all(&store, Services::of_environment()).await?,
        Command::Drop { .. } => tenant.for_change(&store, Services::of_environment()).await?,
    };
    let parked = ParkedTasks::new(&store);
    let mut queues = parked.queues().await?;
    queues.retain(|it| tenant.as_ref().is_none_or(|tenant| it.lane.tenant == *tenant));
    match command {
        Command::List { queue: None, .. } => list_queues(&queues, json),
        Command::List { queue: Some(queue), after, max } => {
            let page = parked.list(find(&queues, &queue)?, after.as_deref(), max as usize).await?;
            if json {
                return output::json(&page);
            }
            let text = table(["TASK", "TYPE", "SUBMITTED (UTC)"], page.tasks.iter().map(row));
            let more =
                page.next.map(|next| format!("For more, add: --after {}\n", shell_word(&next)));
            Ok(text + &more.unwrap_or_default())
        }
        Command::Drop { queue, mut ids, all, consent } => {
            let lane = find(&queues, &queue)?;
            ids.sort();
            ids.dedup();
            let proposal = Proposal::parked(&parked, lane, (!all).then_some(&ids[..])).await?;
            let question = format!(
                "{}. They are deleted for good, and stored ones end as cancelled",
                counted(&format!("drop from '{queue}'"), &proposal)
            );
            let dropped = consent.confirm(&question, proposal)?.remove().await?;
            if dropped < ids.len() as u64 {
                let others = "the others have run meanwhile, or their IDs are wrong";
                return Err(format!("{dropped} of {} tasks dropped; {others}", ids.len()).into());
            }
            if all && let Some(left) = parked.queues().await?.iter().find(|it| it.lane == *lane) {
                let advice =
                    "they stay. To drop them too, stop the workers of the queue, and repeat this";
                let left = left.count;
                return Err(
                    format!("{dropped} dropped, but {left} were parked since; {advice}").into()
                );
            }
            if json {
                output::json(&json!({ "dropped": dropped }))
            } else {
                Ok(format!("{dropped} dropped\n"))
            }
        }
    }
}

/// Returns the queue of the only tenant that has parked tasks under this name.
fn find<'a>(queues: &'a [Backlog], name: &str) -> Result<&'a Lane> {
    let lanes: Vec<_> = queues.iter().map(|it| &it.lane).filter(|it| it.name == name).collect();
    match lanes[..] {
        [lane] => Ok(lane),
        [] => {
            Err(format!("the queue '{name}' has no parked tasks; see `postrider parked list`")
                .into())
        }
        _ => {
            let options =
                lanes.iter().map(|it| format!("--tenant {}", shell_word(it.tenant.as_str())));
            let options = options.collect::<Vec<_>>().join(" or ");
            Err(format!("several tenants have parked tasks in '{name}'; add {options}").into())
        }
    }
}

fn list_queues(queues: &[Backlog], json: bool) -> Result<String> {
    if json {
        let object = |it: &Backlog| json!({ "queue": it.lane.name, "tenant": it.lane.tenant, "tasks": it.count });
        return output::json(&queues.iter().map(object).collect::<Vec<_>>());
    }
    let row =
        |it: &Backlog| [it.lane.name.clone(), it.lane.tenant.to_string(), it.count.to_string()];
    Ok(table(["QUEUE", "TENANT", "PARKED"], queues.iter().map(row)))
}

fn row(task: &ParkedTask) -> [String; 3] {
    [
        printable(&task.id),
        task.task_type.as_deref().map_or_else(|| "(unreadable)".to_owned(), short),
        task.submitted_at.map(|at| at.format("%F %T").to_string()).unwrap_or_default(),
    ]
}
