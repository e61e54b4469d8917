//! The command `restore`.

use clap::{Args, Subcommand, ValueEnum};
use postrider::{
    operations::{ChangedSubjects, Disagreement, Reconciliation},
    store::{Restore, Restored},
};

use super::{
    bulk::{Time, parse_past},
    connection::StoreOption,
    output::{self, name, table},
    services::Services,
    tenant_option,
};
use crate::Result;

const FORGOTTEN: &str = "The restored store has forgotten all that has happened since its backup, and no command can find that. \
    Its unfinished sagas and delayed tasks go on, even if they have since been cancelled, changed or completed. Review them with \
    `postrider sagas list` and `postrider tasks list --status queued`. Tasks that were delayed after the backup show only when they are due.\n";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// State which side has gone back, before the services start. For six days, sagas with a lost task are then held
    Declare {
        /// What you have restored
        restored: Side,
        /// When it has taken the place of the old one, if services have run since: a time, or an age such as 40m
        #[arg(long, value_name = "TIME", value_parser = parse_past)]
        lost_at: Option<Time>,
    },
    /// List where the store and the broker disagree. Fails if they do
    Check(Options),
    /// Repair what is safe to repair, and list the rest. Fails if any is left
    Repair(Options),
    /// Stop listing the lost tasks that have been found so far, once you have dealt with them
    Dismiss,
}

#[derive(Clone, Copy, ValueEnum)]
enum Side {
    Store,
    Broker,
}

#[derive(Args)]
struct Options {
    #[command(flatten)]
    services: Services,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(
    Arguments { store, command }: Arguments,
    changed: &ChangedSubjects,
) -> Result<String> {
    let store = store.open().await?;
    let (Options { services, json }, repairs) = match command {
        Command::Declare { restored, lost_at } => {
            let restored = match restored {
                Side::Store => Restored::Store,
                Side::Broker => Restored::Broker,
            };
            let restore = match lost_at {
                Some(time) => Restore::declare_lost_at(&*store, restored, time).await?,
                None => Restore::declare(&*store, restored).await?,
            };
            let until = restore.holds_until().format("%F %T");
            let mut text = format!("declared; sagas with a lost task are held until {until} UTC\n");
            if lost_at.is_some() {
                text +=
                    &format!("the time of the loss is {} UTC\n", restore.lost_at().format("%F %T"));
            }
            return Ok(if restored == Restored::Store { text + FORGOTTEN } else { text });
        }
        Command::Dismiss => {
            Reconciliation::dismiss_lost_tasks(&*store).await?;
            return Ok(
                "the lost tasks found so far are no longer listed; they stay failed\n".to_owned()
            );
        }
        Command::Check(options) => (options, false),
        Command::Repair(options) => (options, true),
    };
    let found = services.with(async |transport, _| {
        let transport = tenant_option::identify(&store, transport).await?;
        let reconciliation = Reconciliation::new(&transport, &store).with_changed(changed);
        Ok(if repairs { reconciliation.repair().await? } else { reconciliation.check().await? })
    });
    let found = found.await?;
    let row = |it: &Disagreement| {
        let state = match it.is_repairable {
            true if repairs => "repaired",
            true => "repairable",
            false => "open",
        };
        [
            name(it.kind),
            it.subject.clone(),
            it.tasks.to_string(),
            state.to_owned(),
            it.advice.to_owned(),
        ]
    };
    let is_store = Restore::latest(&*store)
        .await?
        .is_some_and(|it| it.restored == Restored::Store && it.holds_until() > store.timestamp());
    let mut text = match json {
        true => output::json(&found)?,
        false if found.is_empty() => "the workers have found no disagreement\n".to_owned(),
        false => table(["KIND", "SUBJECT", "TASKS", "STATE", "ADVICE"], found.iter().map(row)),
    };
    if is_store && !json {
        text += FORGOTTEN;
    }
    let left: u64 =
        found.iter().filter(|it| !(repairs && it.is_repairable)).map(|it| it.tasks).sum();
    if left == 0 {
        return Ok(text);
    }
    crate::print(&text)?;
    Err(format!("tasks on which the store and the broker may disagree: {left}").into())
}
