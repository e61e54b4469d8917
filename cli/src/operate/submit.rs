use std::{sync::Arc, time::Duration};

use clap::Args;
use postrider::{Naming, SubmitOptions, Transport, WorkQueue, operations::explain};

use super::{
    connection::StoreOption, json_input, output::printable, queue_kind::other_purpose,
    services::Services, tenant_option,
};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    services: Services,
    #[command(flatten)]
    task: TaskArguments,
    /// Submit nothing while a task with this key waits for its start, and print the ID of that. Implies --stored
    #[arg(long, value_name = "KEY", conflicts_with = "debounce")]
    unique_until_started: Option<String>,
    /// Wait for further tasks with this key, and run only the last. Implies --stored
    #[arg(long, value_name = "KEY", requires_all = ["quiet", "max_wait"])]
    debounce: Option<String>,
    /// The time without a further task after which a debounced one runs
    #[arg(long, value_name = "SECONDS", requires = "debounce")]
    quiet: Option<u64>,
    /// The time after which a debounced task runs in any case
    #[arg(long, value_name = "SECONDS", requires = "debounce")]
    max_wait: Option<u64>,
    #[command(flatten)]
    store: StoreOption,
}

#[derive(Args)]
pub(super) struct TaskArguments {
    /// Queue of the task, without the prefix
    pub(super) queue: String,
    /// The parameters: JSON, @FILE, or - for the standard input. Default for a new task: null
    #[arg(value_name = "JSON", allow_negative_numbers = true)]
    pub(super) json_params: Option<String>,
    /// Type of the task, if it is not the name of its queue
    #[arg(long = "type", value_name = "TYPE")]
    pub(super) task_type: Option<String>,
    /// Keep its status and result in the store, for `postrider tasks`
    #[arg(long)]
    pub(super) stored: bool,
}

impl TaskArguments {
    pub(super) fn task_type(&self) -> &str {
        self.task_type.as_ref().unwrap_or(&self.queue)
    }

    pub(super) fn options(&self) -> SubmitOptions {
        if self.stored { SubmitOptions::default().stored() } else { SubmitOptions::default() }
    }

    /// Fails if the queue is not for tasks, or does not exist: submitting would create it and hide a wrong name. Returns whether it is
    /// known to have no worker.
    pub(super) async fn check_queue(
        &self,
        transport: &Arc<dyn Transport>,
        naming: &Naming,
    ) -> Result<bool> {
        let name = naming.task_queue(&self.queue);
        match transport.queue_info(&name).await {
            Ok(Some(info)) => match other_purpose(transport, naming, &self.queue).await {
                Some(purpose) => {
                    Err(format!("the queue '{name}' is not for tasks, but for {purpose}").into())
                }
                None => Ok(info.consumers == 0),
            },
            Ok(None) => {
                let advice = "Check its name and --prefix, and start its worker once";
                Err(format!("there is no queue '{name}'. {advice}").into())
            }
            Err(error) => {
                let warning = format!("cannot check that '{name}' exists: {}", explain(&error));
                eprintln!("warning: {}", printable(&warning));
                Ok(false)
            }
        }
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<String> {
    let Arguments { services, task, unique_until_started, debounce, quiet, max_wait, store } =
        arguments;
    let params = json_input::read(task.json_params.as_deref().unwrap_or("null"))?;
    let mut options =
        unique_until_started.into_iter().fold(task.options(), SubmitOptions::unique_until_started);
    if let Some(key) = debounce {
        let [quiet, max_wait] = [quiet, max_wait].map(|it| Duration::from_secs(it.unwrap_or(0)));
        options = options.debounce(key, quiet, max_wait);
    }
    let store = if options.retention.is_some() { Some(store.open().await?) } else { None };
    services
        .with(async |transport, naming| {
            let lacks_worker = task.check_queue(transport, naming).await?;
            let transport = &match &store {
                Some(store) => tenant_option::identify(store, transport).await?,
                None => transport.clone(),
            };
            let tasks =
                store.iter().fold(WorkQueue::builder(transport), |it, store| it.store(store));
            let id = tasks
                .connect()
                .await?
                .submit_named(&task.queue, task.task_type(), &params, options)
                .await?;
            if lacks_worker {
                let name = naming.task_queue(&task.queue);
                eprintln!("warning: '{}' has no worker; the task waits for one", printable(&name));
            }
            Ok(format!("{}\n", printable(id.as_str())))
        })
        .await
}
