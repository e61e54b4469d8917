//! The command `projections`.

mod repairs;
mod rows;

use clap::{Args, Subcommand};
use postrider::{Projection, event_sourcing::ProjectionStatus};

use super::{
    connection::StoreOption,
    consent::Consent,
    output::{self, table},
    tenant_option,
};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List projections with their lag and progress, and the events on which they fail
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the stored rows of a view, in the order of their keys
    Rows(rows::Arguments),
    /// Move a projection past its next event without handling it, and print that event
    Skip {
        /// Name of the projection, with its version if it has one
        name: String,
        /// Position of the event. Default: the one on which the projection fails
        position: Option<u64>,
        /// Instead, declare that it does not need the events that it has missed in a deploy
        #[arg(long, conflicts_with = "position")]
        missed: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete the rows of a projection's view, and handle all events again.
    ///
    /// An `SqlProjection` clears its tables itself. If a projection has its own handler, other effects remain and happen
    /// again: rows in your own tables or in views that you do not name, and messages. Unless they are idempotent, stop the
    /// projection and remove them first.
    Rebuild {
        /// Name of the projection, and of its view. It includes any version, as in `statements.v1`
        name: String,
        /// Another view that the projection writes. Can be repeated
        #[arg(long = "view", value_name = "VIEW")]
        views: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete a stopped projection, and the rows of its view. Your own tables remain
    Remove {
        /// Name of the projection, and of its view. It includes any version, as in `statements.v1`
        name: String,
        /// Another view that only the projection has written. Can be repeated
        #[arg(long = "view", value_name = "VIEW")]
        views: Vec<String>,
        /// Only take it off the list, because other code uses or writes its rows
        #[arg(long, conflicts_with = "views")]
        keep_rows: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(crate) async fn run(Arguments { store, command }: Arguments) -> Result<String> {
    let store = store.open().await?;
    if !matches!(command, Command::List { .. } | Command::Rows(_)) {
        tenant_option::check_broker(&store).await?;
    }
    match command {
        Command::List { json: true } => output::json(&Projection::list(&store).await?),
        Command::List { json: false } => {
            let header = ["PROJECTION", "STATE", "POSITION", "LAG", "PROGRESS", "PROBLEM"];
            Ok(table(header, Projection::list(&store).await?.iter().map(row)))
        }
        Command::Rows(arguments) => rows::run(&store, arguments).await,
        Command::Skip { name, missed: true, consent, .. } => {
            repairs::skip_missed(&store, &name, consent).await
        }
        Command::Skip { name, position, consent, .. } => {
            repairs::skip(&store, &name, position, consent).await
        }
        Command::Rebuild { name, views, consent } => {
            repairs::rebuild(&store, &name, &views, consent).await
        }
        Command::Remove { name, keep_rows: true, .. } => repairs::retire(&store, &name).await,
        Command::Remove { name, views, consent, .. } => {
            repairs::remove(&store, &name, &views, consent).await
        }
    }
}

fn row(status: &ProjectionStatus) -> [String; 6] {
    let replaced = status.replaced_by.as_ref().map(|other| format!("was replaced by '{other}'"));
    let failure = status.failure.as_ref().map(ToString::to_string);
    [
        status.name.clone(),
        status.state().to_owned(),
        status.position.to_string(),
        status.lag.to_string(),
        format!("{} %", status.percent),
        replaced.or(failure).or_else(|| status.describe_missed()).unwrap_or_default(),
    ]
}
