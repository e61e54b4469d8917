use clap::Args;
use postrider::{SubmitOptions, WorkQueue, operations::explain};

use super::{connection::StoreOption, json_input, output::printable, services::Services};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    services: Services,
    /// Queue of the task, without the prefix
    queue: String,
    /// The parameters: JSON, @FILE, or - for the standard input
    #[arg(default_value = "null", allow_negative_numbers = true)]
    json: String,
    /// Type of the task, if it is not the name of its queue
    #[arg(long = "type", value_name = "TYPE")]
    task_type: Option<String>,
    /// Keep its status and result in the store, for `postrider tasks`
    #[arg(long)]
    stored: bool,
    #[command(flatten)]
    store: StoreOption,
}

pub(crate) async fn run(
    Arguments { services, queue, json, task_type, stored, store }: Arguments,
) -> Result<String> {
    let params = json_input::read(&json)?;
    let store = if stored { Some(store.open().await?) } else { None };
    services
        .with(async |transport, naming| {
            // Submitting would create the queue, and hide a wrong name.
            let name = naming.task_queue(&queue);
            let info = transport.queue_info(&name).await;
            if let Ok(None) = info {
                let advice = "Check its name and --prefix, and start its worker once";
                return Err(format!("there is no queue '{name}'. {advice}").into());
            }
            if let Err(error) = &info {
                let warning = format!("cannot check that '{name}' exists: {}", explain(error));
                eprintln!("warning: {}", printable(&warning));
            }
            let (mut tasks, mut options) =
                (WorkQueue::builder(transport), SubmitOptions::default());
            if let Some(store) = &store {
                (tasks, options) = (tasks.store(store), options.stored());
            }
            let task_type = task_type.as_ref().unwrap_or(&queue);
            let id =
                tasks.connect().await?.submit_named(&queue, task_type, &params, options).await?;
            if matches!(info, Ok(Some(info)) if info.consumers == 0) {
                eprintln!("warning: '{}' has no worker; the task waits for one", printable(&name));
            }
            Ok(format!("{id}\n"))
        })
        .await
}
