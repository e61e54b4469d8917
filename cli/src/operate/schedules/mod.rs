mod set;

use std::{collections::BTreeSet, sync::Arc};

use clap::{Args, Subcommand};
use postrider::{
    Schedules, Store,
    operations::{Proposal, shell_word},
    schedule::ScheduleInfo,
    store::Tenant,
};
use serde_json::json;

use self::set::Set;
use super::{
    connection::StoreOption,
    consent::Consent,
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
    /// List schedules with their next and last run
    List(Paging),
    /// Create a schedule that submits a task, or change the given parts of one. A service with `run_time_schedules` runs it
    Set(Box<Set>),
    /// Run a schedule once now, also if it is paused
    Run(Name),
    /// Stop a schedule on all instances. Its ticks during the pause are not made up
    Pause(Name),
    /// Let a paused schedule run again, from its next tick on
    Resume(Name),
    /// Forget a schedule that no running instance defines, or delete one that was set at run time
    Remove {
        #[command(flatten)]
        schedule: Name,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
struct Name {
    /// Name of the schedule
    name: String,
}

#[derive(Args)]
struct Paging {
    /// List only the schedules that were set at run time, after this name
    #[arg(long, value_name = "NAME", allow_hyphen_values = true)]
    after: Option<String>,
    /// Maximum number of the schedules that were set at run time, for each tenant
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    max: u32,
}

pub(crate) async fn run(Arguments { store, tenant, json, command }: Arguments) -> Result<String> {
    let store = store.open().await?;
    let services = Services::of_environment();
    let (name, consent) = match command {
        Command::List(paging) => {
            return list_all(&store, tenant.or_all(&store, services).await?, &paging, json).await;
        }
        Command::Set(set) => return set.run(&store, tenant.named(), json).await,
        Command::Run(ref it) | Command::Pause(ref it) | Command::Resume(ref it) => {
            (&it.name, Consent::default())
        }
        Command::Remove { ref schedule, consent } => (&schedule.name, consent),
    };
    let schedules = find(&store, tenant.for_change(&store, services).await?, name).await?;
    let (done, run_id) = match command {
        Command::Run(_) => {
            let id = schedules.run_now(name).await?;
            (format!("is requested to run, with the ID {id}"), Some(id))
        }
        Command::Pause(_) => (schedules.pause(name).await.map(|()| "paused")?.to_owned(), None),
        Command::Resume(_) => (schedules.resume(name).await.map(|()| "resumed")?.to_owned(), None),
        _ => (remove(&schedules, name, consent).await.map(|()| "removed")?.to_owned(), None),
    };
    if json {
        return output::json(&json!({ "run_id": run_id, "schedule": schedules.get(name).await? }));
    }
    Ok(format!("{} {done}\n", printable(name)))
}

async fn remove(schedules: &Schedules, name: &str, consent: Consent) -> Result<()> {
    let propose = async || {
        let definition =
            schedules.get(name).await?.ok_or("the schedule was just removed")?.definition;
        let question = format!("remove: the schedule '{name}' ({definition}) is deleted");
        Ok((question, Proposal::listing([name]).of(definition)))
    };
    consent.confirm_unchanged(propose).await?;
    Ok(schedules.remove(name).await?)
}

async fn tenants(store: &Arc<dyn Store>, selected: Option<Tenant>) -> Result<BTreeSet<Tenant>> {
    if let Some(tenant) = selected {
        return Ok(BTreeSet::from([tenant]));
    }
    let defined = Schedules::list_all(store).await?.into_iter().map(|it| it.tenant);
    Ok(defined.chain(Schedules::run_time_tenants(store).await?).collect())
}

async fn list_all(
    store: &Arc<dyn Store>,
    tenant: Option<Tenant>,
    paging: &Paging,
    json: bool,
) -> Result<String> {
    let (mut listed, mut more) = (Vec::new(), String::new());
    for tenant in tenants(store, tenant).await? {
        let schedules = Schedules::new(store, tenant.clone());
        if paging.after.is_none() {
            listed.extend(schedules.list().await?);
        }
        let page = schedules.list_run_time(paging.after.as_deref(), paging.max as usize).await?;
        listed.extend(page.schedules);
        if let Some(next) = page.next {
            let [tenant, next] =
                [tenant.as_str(), &next].map(|it| shell_word(&printable(it)).to_string());
            more += &format!("For more, add: --tenant {tenant} --after {next}\n");
        }
    }
    if json { output::json(&listed) } else { Ok(list(&listed) + &more) }
}

/// Returns the schedules of the only tenant that has this name.
async fn find(store: &Arc<dyn Store>, selected: Option<Tenant>, name: &str) -> Result<Schedules> {
    let mut tenants = Vec::new();
    for tenant in self::tenants(store, selected).await? {
        tenants.extend(Schedules::new(store, tenant).get(name).await?.map(|it| it.tenant));
    }
    match &tenants[..] {
        [tenant] => Ok(Schedules::new(store, tenant.clone())),
        [] => Err(format!("there is no schedule '{name}'; see `postrider schedules list`").into()),
        _ => {
            let options = tenants.iter().map(|it| format!("--tenant {}", shell_word(it.as_str())));
            let options = options.collect::<Vec<_>>().join(" or ");
            Err(format!("several tenants have the schedule '{name}'; add {options}").into())
        }
    }
}

fn list(listed: &[ScheduleInfo]) -> String {
    let header = ["SCHEDULE", "STATE", "WHEN", "ACTION", "NEXT (UTC)", "LAST (UTC)", "NOTE"];
    let tables = listed.chunk_by(|a, b| a.tenant == b.tenant).map(|schedules| {
        let rows = table(header, schedules.iter().map(row));
        if schedules.len() == listed.len() {
            return rows;
        }
        format!("tenant {}\n{rows}", printable(schedules[0].tenant.as_str()))
    });
    if listed.is_empty() { table(header, []) } else { tables.collect::<Vec<_>>().join("\n") }
}

fn row(info: &ScheduleInfo) -> [String; 7] {
    let definition = &info.definition;
    let zone = definition.time_zone.as_ref().map(|zone| format!(" ({zone})"));
    [
        info.name.clone(),
        info.state.as_str().to_owned(),
        format!("{}{}", definition.timing, zone.unwrap_or_default()),
        definition.action.clone(),
        info.next_run.map(|time| time.format(TIME).to_string()).unwrap_or_default(),
        info.last_run.as_ref().map(|run| run.time.format(TIME).to_string()).unwrap_or_default(),
        info.notes().iter().map(|note| short(note)).collect::<Vec<_>>().join("; "),
    ]
}
