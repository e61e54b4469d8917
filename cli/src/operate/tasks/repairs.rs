//! The commands that change one stored task, or a selection.

use clap::{Args, Subcommand};
use postrider::{
    CancelOutcome, ChangeOutcome, Tasks,
    operations::{ChangeRecord, TaskRepair},
    store::Tenant,
};
use serde_json::Value;

use super::{
    Detailed,
    conditions::Conditions,
    find,
    replacement::{self, Replaced},
};
use crate::{
    Result,
    operate::{
        bulk::{Bulk, Time, parse_future},
        output::{self, printable},
        services::Services,
    },
};

#[derive(Subcommand)]
pub(super) enum Repair {
    /// End the wait of tasks for a retry. With an ID, --status or a due time, also a delay
    RunNow(Published),
    /// Set when waiting tasks run
    Reschedule {
        #[command(flatten)]
        target: Published,
        /// A time, or a delay from now such as 90m
        #[arg(long, value_name = "TIME", value_parser = parse_future)]
        at: Time,
    },
    /// Replace the payload of waiting tasks. Prints the old one, and warns of dropped fields
    Replace {
        #[command(flatten)]
        target: Published,
        /// The whole new payload
        #[arg(long, value_name = "JSON", value_parser = parse_json, allow_negative_numbers = true)]
        payload: Value,
    },
    /// Cancel tasks. Fails if one has ended otherwise
    Cancel(Target),
}

#[derive(Args)]
pub(super) struct Target {
    /// ID of the task
    id: Option<String>,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    bulk: Bulk,
}

/// With a broker, the command publishes the change itself, and needs no worker for that.
#[derive(Args)]
pub(super) struct Published {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    services: Services,
}

fn parse_json(text: &str) -> std::result::Result<Value, String> {
    serde_json::from_str(text).map_err(|error| format!("{error}. The payload must be JSON"))
}

impl Repair {
    /// Fails for the wrong arguments that clap cannot detect.
    pub(super) fn check(&self) -> Result<()> {
        let target = match self {
            Self::RunNow(it)
            | Self::Reschedule { target: it, .. }
            | Self::Replace { target: it, .. } => &it.target,
            Self::Cancel(target) => target,
        };
        target.bulk.check(target.id.is_some(), !target.conditions.is_empty())
    }

    pub(super) async fn run(
        self,
        tasks: Tasks,
        tenant: Option<Tenant>,
        json: bool,
        record: Option<&ChangeRecord>,
    ) -> Result<String> {
        let (Published { target, services }, verb, repair) = match self {
            Self::Cancel(target) => {
                return target.run(&tasks, "cancel", &TaskRepair::Cancel, json, record).await;
            }
            Self::RunNow(target) => (target, "run now", TaskRepair::RunNow),
            Self::Reschedule { target, at } => (target, "reschedule", TaskRepair::Reschedule(at)),
            Self::Replace { target, payload } => {
                (target, "replace the payload", TaskRepair::Replace(payload))
            }
        };
        if !services.broker.is_set() {
            return target.run(&tasks, verb, &repair, json, record).await;
        }
        let published = services.with(async |transport, _| {
            let tasks =
                tenant.into_iter().fold(tasks.on(transport).of_all_tenants(), Tasks::of_tenant);
            target.run(&tasks, verb, &repair, json, record).await
        });
        published.await
    }
}

impl Target {
    async fn run(
        self,
        tasks: &Tasks,
        verb: &str,
        repair: &TaskRepair,
        json: bool,
        record: Option<&ChangeRecord>,
    ) -> Result<String> {
        let Self { id, conditions, bulk } = self;
        let Some(id) = id else {
            let selection =
                tasks.select(&repair.narrow(conditions.query())).await?.first(bulk.max());
            for warning in selection.preview(repair).await?.warnings() {
                eprintln!("warning: {}", printable(&warning));
            }
            return bulk
                .run(verb, selection.ids().collect(), record, async |options| {
                    if matches!(repair, TaskRepair::Replace(_)) {
                        replacement::print_old_payloads(tasks, &selection, options).await?;
                    }
                    selection.repair(repair, options).await
                })
                .await;
        };
        let old = find(tasks, id).await?;
        let id = old.id.clone();
        let text = match repair {
            TaskRepair::Cancel => match tasks.cancel(&id).await? {
                CancelOutcome::TooLate(status) => {
                    return Err(format!("too late: the task has ended as {status}").into());
                }
                CancelOutcome::Requested => "the handler is asked to stop; it may still finish\n",
                _ => "cancelled\n",
            },
            TaskRepair::Reschedule(time) => describe(tasks.reschedule(&id, *time).await?)?,
            TaskRepair::Replace(payload) => {
                replacement::review(&old, payload, bulk.yes)?;
                describe(tasks.replace_json(&id, payload).await?)?
            }
            _ => describe(tasks.run_now(&id).await?)?,
        };
        if !json {
            return Ok(text.to_owned());
        }
        let new = find(tasks, id.to_string()).await?;
        match repair {
            TaskRepair::Replace(payload) => output::json(&Replaced::new(&old, &new, payload)),
            _ => output::json(&Detailed::of(&new)),
        }
    }
}

fn describe(outcome: ChangeOutcome) -> Result<&'static str> {
    match outcome {
        ChangeOutcome::TooLate(status) => Err(format!("too late: the task is {status}").into()),
        ChangeOutcome::AlreadyDue => Ok("nothing was changed, because the task is due already\n"),
        _ => Ok("changed\n"),
    }
}
