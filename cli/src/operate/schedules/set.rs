//! The command `schedules set`.

use std::{sync::Arc, time::Duration};

use clap::Args;
use postrider::{
    Schedule, Schedules, Store, WorkQueue, operations::Proposal, schedule::ScheduleEdit,
    store::Tenant,
};
use serde_json::{json, value::RawValue};

use super::list;
use crate::{
    Result,
    operate::{
        UsageError, consent::Consent, json_input, output, services::Services, submit::TaskArguments,
    },
};

#[derive(Args)]
pub(super) struct Set {
    #[command(flatten)]
    services: Services,
    /// Name of the schedule
    name: String,
    #[command(flatten)]
    task: TaskArguments,
    /// Its times, as in a crontab
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Its interval
    #[arg(long, value_name = "SECONDS", conflicts_with = "cron")]
    every: Option<u64>,
    /// Time zone of the cron expression, such as Europe/Berlin. Default for a new schedule: UTC
    #[arg(long, value_name = "ZONE", conflicts_with = "every")]
    time_zone: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

impl Set {
    pub(super) async fn run(
        self,
        store: &Arc<dyn Store>,
        tenant: Option<Tenant>,
        json: bool,
    ) -> Result<String> {
        let Self { services, name, task, cron, every, time_zone, consent } = self;
        let payload = task.json_params.as_deref().map(json_input::read).transpose()?;
        let mut edit = ScheduleEdit::default();
        (edit.every, edit.cron, edit.time_zone) = (every.map(Duration::from_secs), cron, time_zone);
        (edit.queue, edit.task_type) = (Some(task.queue.as_str()), task.task_type.as_deref());
        (edit.payload, edit.stores) = (payload.as_deref(), task.stored);
        services
            .with(async |transport, naming| {
                let own = Tenant::of(transport);
                if tenant.is_some_and(|tenant| tenant != own) {
                    return Err(format!(
                        "--broker and --prefix select the tenant '{own}'; leave out --tenant"
                    )
                    .into());
                }
                task.check_queue(transport, naming).await?;
                let schedules = Schedules::new(store, own);
                let queue = WorkQueue::builder(transport).store(store).connect().await?;
                if let Some(edited) = schedules.edited(&queue, &name, &edit).await? {
                    let question = format!("set: the task of the schedule '{name}' is replaced");
                    let proposal = Proposal::listing(edited.replaces_task.then_some(&name))
                        .with_warnings(edited.warnings.clone());
                    schedules
                        .save_edited(&consent.confirm(&question, proposal.of(edited))?)
                        .await?;
                } else {
                    let (schedule, kind) =
                        (new_schedule(&name, &edit)?, (&*task.queue, task.task_type()));
                    let payload = edit.payload.unwrap_or(RawValue::NULL);
                    schedules.set_named(&queue, schedule, kind, &payload, task.options()).await?;
                }
                let info = schedules.get(&name).await?;
                if json {
                    output::json(&json!({ "schedule": info }))
                } else {
                    Ok(list(info.as_slice()))
                }
            })
            .await
    }
}

fn new_schedule(name: &str, edit: &ScheduleEdit<'_>) -> Result<Schedule> {
    match (edit.cron.clone(), edit.every) {
        (Some(expression), _) => {
            let zone = edit.time_zone.clone();
            Ok(zone.into_iter().fold(Schedule::cron(name, expression), Schedule::time_zone))
        }
        (None, Some(interval)) => Ok(Schedule::every(name, interval)),
        (None, None) => Err(UsageError("a new schedule needs --cron or --every").into()),
    }
}
