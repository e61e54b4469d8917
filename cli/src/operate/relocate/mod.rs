//! `postrider move`: copies a stopped program from its SQLite file to servers.

mod messages;
mod progress;
mod store;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use postrider::{operations::explain, transport_sqlite::snapshot::Snapshot};

use self::progress::Progress;
use super::connection::{BrokerOption, StoreOption, UsageError};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// The file of the program, as sqlite:PATH. It is only read
    file: String,
    #[command(flatten)]
    store: StoreOption,
    #[command(flatten)]
    broker: BrokerOption,
}

pub(crate) async fn run(Arguments { file, store, broker }: Arguments) -> Result<String> {
    let reason =
        "the new store must be PostgreSQL; add --store postgres://USER:PASSWORD@HOST/DATABASE";
    let url = store.postgres_url().ok_or(UsageError(reason))?.to_owned();
    let snapshot = Snapshot::open(&file).map_err(|error| format!("{file}: {}", explain(&error)))?;
    let topology = snapshot.topology()?;
    if !topology.queues.is_empty() && broker.is_local() {
        return Err(UsageError("the file has queues; add --broker with the URL of a server").into());
    }
    // Both servers must answer before anything is copied.
    store.clone().migrate().await?;
    let transport = match topology.queues.is_empty() {
        true => None,
        false => Some(broker.clone().migrate().await.and(broker.connect().await)?),
    };
    let version = format!("{} {}", store::version(snapshot.connection())?, snapshot.version()?);
    let (progress, mut output) = (Progress::new(store.open().await?), String::new());
    match progress.version().await? {
        None => {
            let rows =
                store::copy(snapshot.connection(), &url, &version, &bar("copying the store")?)
                    .await?;
            output += &format!("copied {rows} rows of the store\n");
        }
        Some(earlier) if earlier == version => output += "the store was copied before\n",
        Some(_) => {
            let reason = "this store was filled from another file, or the program has run on the file since. To begin again, \
                          use an empty database and broker";
            return Err(reason.into());
        }
    }
    if let Some(transport) = transport {
        let copied =
            messages::copy(&snapshot, &topology, &*transport, &progress, &bar("copying messages")?)
                .await;
        output += &copied.map_err(|error| {
            format!("{error}. Correct the cause, and repeat this command; it continues")
        })?;
        if transport.virtual_host() != "/" {
            output += "the program has another tenant on this broker; move its work with `postrider tenants reassign`\n";
        }
    }
    Ok(output + "the file is unchanged. Your own tables in it were not copied\n")
}

/// It is drawn only on a terminal.
fn bar(title: &str) -> Result<ProgressBar> {
    let style =
        ProgressStyle::with_template(&format!("{title} {{wide_bar}} {{human_pos}}/{{human_len}}"))?;
    Ok(ProgressBar::no_length().with_style(style))
}
