use std::sync::Arc;

use clap::{Args, Subcommand};
use postrider::{Schedules, Store, operations::shell_word, schedule::ScheduleInfo};
use serde_json::json;

use super::{
    connection::StoreOption,
    output::{self, printable, short, table},
    tenants::TenantOption,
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
    List,
    /// Run a schedule once now, also if it is paused
    Run(Name),
    /// Stop a schedule on all instances. Its ticks during the pause are not made up
    Pause(Name),
    /// Let a paused schedule run again, from its next tick on
    Resume(Name),
    /// Forget a schedule that no running instance defines
    Remove(Name),
}

#[derive(Args)]
struct Name {
    /// Name of the schedule
    name: String,
}

pub(crate) async fn run(Arguments { store, tenant, json, command }: Arguments) -> Result<String> {
    let store = store.open().await?;
    let listed = match tenant.get() {
        Some(tenant) => Schedules::new(&store, tenant).list().await?,
        None => Schedules::list_all(&store).await?,
    };
    let (Command::Run(Name { name })
    | Command::Pause(Name { name })
    | Command::Resume(Name { name })
    | Command::Remove(Name { name })) = &command
    else {
        return if json { output::json(&listed) } else { Ok(list(&listed)) };
    };
    let schedules = find(&store, &listed, name)?;
    let (done, run_id) = match command {
        Command::Run(_) => {
            let id = schedules.run_now(name).await?;
            (format!("is requested to run, with the ID {id}"), Some(id))
        }
        Command::Pause(_) => (schedules.pause(name).await.map(|()| "paused")?.to_owned(), None),
        Command::Resume(_) => (schedules.resume(name).await.map(|()| "resumed")?.to_owned(), None),
        _ => (schedules.remove(name).await.map(|()| "removed")?.to_owned(), None),
    };
    if json {
        return output::json(&json!({ "run_id": run_id, "schedule": schedules.get(name).await? }));
    }
    Ok(format!("{} {done}\n", printable(name)))
}

/// Returns the schedules of the only tenant that has this name.
fn find(store: &Arc<dyn Store>, listed: &[ScheduleInfo], name: &str) -> Result<Schedules> {
    let tenants: Vec<_> = listed.iter().filter(|it| it.name == name).map(|it| &it.tenant).collect();
    match tenants[..] {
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
