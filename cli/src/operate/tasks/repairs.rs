//! The commands that change one stored task, or a selection.

use std::sync::Arc;

use clap::{ArgGroup, Args, Subcommand};
use postrider::{
    CancelOutcome, ChangeOutcome, Store, StoredStatus, TaskInfo, Tasks,
    operations::{ChangeRecord, Proposal, TaskRepair},
    store::Tenant,
    work_queue::PayloadEdit,
};

use super::{
    Detailed,
    conditions::Conditions,
    find,
    replacement::{self, Replaced},
};
use crate::{
    Result,
    operate::{
        UsageError,
        bulk::{Bulk, Time, parse_run_time},
        consent::Consent,
        output,
        services::Services,
        tenant_option,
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
        /// A time in the future, or a delay from now such as 90m
        #[arg(long, value_name = "TIME", value_parser = parse_run_time)]
        at: Time,
    },
    /// Change fields in the payload of waiting tasks, or replace all of it. Prints the old one, and warns of dropped fields
    #[command(group = ArgGroup::new("edit").required(true))]
    Replace {
        #[command(flatten)]
        target: Published,
        /// The fields to change, as an object. The others stay, also nested ones
        #[arg(long, value_name = "JSON", value_parser = parse_merge, group = "edit")]
        merge: Option<PayloadEdit>,
        /// The whole new payload
        #[arg(long, value_name = "JSON", value_parser = parse_payload, allow_negative_numbers = true, group = "edit")]
        payload: Option<PayloadEdit>,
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

fn parse_merge(text: &str) -> std::result::Result<PayloadEdit, String> {
    PayloadEdit::merge(text).map_err(|error| error.message().to_owned())
}

fn parse_payload(text: &str) -> std::result::Result<PayloadEdit, String> {
    PayloadEdit::replace(text).map_err(|error| error.message().to_owned())
}

impl Repair {
    pub(super) fn services(&self) -> Services {
        match self {
            Self::Cancel(_) => Services::of_environment(),
            Self::RunNow(target)
            | Self::Reschedule { target, .. }
            | Self::Replace { target, .. } => target.services.clone(),
        }
    }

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
        store: &Arc<dyn Store>,
        tenant: Option<Tenant>,
        json: bool,
        record: Option<&ChangeRecord>,
    ) -> Result<String> {
        let tasks = tenant.clone().into_iter().fold(Tasks::new(store), Tasks::of_tenant);
        let (Published { target, services }, verb, repair) = match self {
            Self::Cancel(target) => {
                return target.run(&tasks, "cancel", &TaskRepair::Cancel, json, record).await;
            }
            Self::RunNow(target) => (target, "run now", TaskRepair::RunNow),
            Self::Reschedule { target, at } => (target, "reschedule", TaskRepair::Reschedule(at)),
            Self::Replace { target, merge, payload } => {
                let edit = merge.or(payload).ok_or(UsageError("give --merge or --payload"))?;
                (target, "replace the payload", TaskRepair::Edit(edit))
            }
        };
        if !services.broker.is_set() {
            return target.run(&tasks, verb, &repair, json, record).await;
        }
        let published = services.with(async |transport, _| {
            // Also with `--tenant`, no task may go to a foreign broker.
            let transport = &tenant_option::identify(store, transport).await?;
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
            let mut warnings = selection.preview(repair).await?.warnings();
            if matches!(repair, TaskRepair::Edit(_)) && !bulk.consent.is_given() {
                warnings.push("the old payloads and any checkpoints are not kept".to_owned());
            }
            let proposal = Proposal::listing(selection.ids()).with_warnings(warnings).of(selection);
            return bulk
                .run(verb, proposal, 0, record, async |selection, options| {
                    if matches!(repair, TaskRepair::Edit(_)) {
                        replacement::print_old_payloads(tasks, &selection, options).await?;
                    }
                    selection.repair(repair, options).await
                })
                .await;
        };
        let old = find(tasks, id).await?;
        let id = old.id.clone();
        let text = match repair {
            TaskRepair::Cancel => cancel(tasks, &old, bulk.consent).await?,
            TaskRepair::Reschedule(time) => describe(tasks.reschedule(&id, *time).await?)?,
            TaskRepair::Edit(edit) => {
                let revision = replacement::confirm(&old, edit, bulk.consent)?;
                describe(tasks.edit(&id, revision, edit).await?)?
            }
            _ => describe(tasks.run_now(&id).await?)?,
        };
        if !json {
            return Ok(text.to_owned());
        }
        let new = find(tasks, id.to_string()).await?;
        match repair {
            TaskRepair::Edit(edit) => output::json(&Replaced::new(&old, &new, edit)),
            _ => output::json(&Detailed::of(&new)),
        }
    }
}

async fn cancel(tasks: &Tasks, task: &TaskInfo, consent: Consent) -> Result<&'static str> {
    let propose = async || {
        let task = find(tasks, task.id.to_string()).await?;
        let TaskInfo { id, task_type, queue, status, .. } = &task;
        if status.is_finished() && *status != StoredStatus::Failed {
            return Err(format!("too late: the task has ended as {status}").into());
        }
        let question =
            format!("cancel: the task '{id}' of the type '{task_type}' in '{queue}' is {status}");
        // An ID can be used again.
        Ok((question, Proposal::listing([id]).of(task.submitted_at)))
    };
    consent.confirm_unchanged(propose).await?;
    match tasks.cancel(&task.id).await? {
        CancelOutcome::TooLate(status) => {
            Err(format!("too late: the task has ended as {status}").into())
        }
        CancelOutcome::Requested => Ok("the handler is asked to stop; it may still finish\n"),
        _ => Ok("cancelled\n"),
    }
}

fn describe(outcome: ChangeOutcome) -> Result<&'static str> {
    match outcome {
        ChangeOutcome::TooLate(status) => Err(format!("too late: the task is {status}").into()),
        ChangeOutcome::AlreadyDue => Ok("nothing was changed, because the task is due already\n"),
        _ => Ok("changed\n"),
    }
}
