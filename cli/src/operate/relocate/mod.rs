//! `postrider move`: copies a stopped program from its SQLite file to servers.
//!
//! It decides and checks everything before it writes. It then copies, and checks that the file has stayed as it was, and that
//! the broker has kept the confirmed messages. A repeat compares the records of the earlier attempt with the file
//! and with both servers.

mod earlier;
mod fitting;
mod inspection;
mod ledger;
mod marker;
mod messages;
mod obstacles;
mod reader;
mod rows;
mod store;

use std::{sync::Arc, time::Duration};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use postrider::{
    Store, Transport,
    operations::{Proposal, explain},
    store::Tenants,
    transport_sqlite::snapshot::Snapshot,
};

use self::{
    earlier::Review,
    marker::{Marker, Step},
    reader::Source,
    store::Target,
};
use super::{
    connection::{BrokerOption, StoreOption, UsageError},
    consent::Consent,
    output::printable,
};
use crate::Result;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Arguments {
    /// The file of the program, as sqlite:PATH. It is only read
    file: String,
    #[command(flatten)]
    store: StoreOption,
    #[command(flatten)]
    broker: BrokerOption,
    /// Where the copies of an earlier attempt no longer match the file, delete them and copy again
    #[arg(long)]
    restart: bool,
    /// Copy nothing again that an earlier attempt has copied, because your program has handled it on the servers
    #[arg(long, conflicts_with = "restart")]
    skip_copied: bool,
    #[command(flatten)]
    consent: Consent,
}

/// What to do if the copies of an earlier attempt differ from the file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDifference {
    Refuse,
    Restart,
    Skip,
}

pub(crate) async fn run(arguments: Arguments) -> Result<String> {
    let Arguments { file, store, broker, restart, skip_copied, consent } = arguments;
    let on_difference = match (restart, skip_copied) {
        (true, _) => OnDifference::Restart,
        (_, true) => OnDifference::Skip,
        _ => OnDifference::Refuse,
    };
    let reason =
        "the new store must be PostgreSQL; add --store postgres://USER:PASSWORD@HOST/DATABASE";
    let url = store.postgres_url().ok_or(UsageError(reason))?.to_owned();
    let snapshot = Snapshot::open(&file).map_err(|error| format!("{file}: {}", explain(&error)))?;
    let source = Source { topology: snapshot.topology()?, file: snapshot };
    if !source.topology.queues.is_empty() && broker.is_local() {
        return Err(UsageError("the file has queues; add --broker with the URL of a server").into());
    }
    rows::check_tables(source.file.connection())?;
    store.clone().migrate().await?;
    let store = store.open_any().await?;
    // Even without queues, the broker must be able to take the messages in the store.
    let transport = if broker.is_local() {
        None
    } else {
        broker.clone().migrate().await?;
        Some(broker.connect().await?)
    };
    let was_broker = !source.topology.queues.is_empty();
    let moved = async {
        let output =
            relocate(source, &url, &*store, transport.as_deref(), on_difference, consent).await?;
        if let Some(transport) = &transport {
            record_broker(&Tenants::new(&store), transport, was_broker).await?;
        }
        Ok(output)
    };
    let moved = moved.await;
    if let Some(transport) = transport {
        // All that counts was confirmed before.
        let _late = transport.close(CLOSE_TIMEOUT).await;
    }
    moved
}

/// Keeps a program on another broker from coming first. If the file was only a store, each of its tenants may have another broker.
async fn record_broker(
    tenants: &Tenants,
    transport: &Arc<dyn Transport>,
    was_broker: bool,
) -> Result<()> {
    let admitted = tenants.admitted().await?;
    for tenant in admitted.iter().filter(|_| was_broker || admitted.len() == 1) {
        tenants.follow_move(tenant, transport).await?;
    }
    Ok(())
}

async fn relocate(
    source: Source,
    store_url: &str,
    store: &dyn Store,
    transport: Option<&dyn Transport>,
    on_difference: OnDifference,
    consent: Consent,
) -> Result<String> {
    let target = Target::new(store_url)?;
    let _turn = target.lock().await?;
    if on_difference == OnDifference::Restart {
        let propose = async || propose_restart(&source, &target, store, transport).await;
        consent.confirm_unchanged(propose).await?;
    }
    let earlier = Marker::read(store).await?;
    let found = target.contents().await?;
    let mut marker = Marker::of(&source.file)?;
    let step = marker.follow(earlier.as_ref(), &found, on_difference)?;
    let mut output = String::new();
    let mut queues = None;
    if let Some(transport) = transport {
        let review = Review::of(&source, store, transport, on_difference).await?;
        let missing = fitting::missing_topology(&source.topology, transport).await?;
        obstacles::check(&source, &missing, &review, transport).await?;
        // Before the declaration, after which nothing shows that a queue was missing.
        let ledgers = review.apply(store, transport, &mut output).await?;
        transport.declare(&missing).await.map_err(|error| explain(&error))?;
        queues = Some((transport, ledgers));
    }
    if step == Step::Copy {
        let bar = bar("copying the store")?;
        let rows = target.replace(&found, source.file.connection(), &marker, &bar).await?;
        output.insert_str(0, &format!("copied {rows} rows of the store\n"));
        for name in rows::rebuilt_projections(source.file.connection())? {
            output += &format!(
                "the projection '{}' fills its tables again from the first event; create them before your program starts\n",
                printable(&name)
            );
        }
    } else {
        marker.write(store).await?;
        output.insert_str(0, "the store was copied before\n");
    }
    if let Some((transport, mut ledgers)) = queues {
        let bar = bar("copying messages")?;
        let copied = messages::copy(&source, &mut ledgers, store, transport, &bar).await;
        output += &copied.map_err(|error| {
            format!("{error}. Correct the cause, and repeat this command; it continues")
        })?;
        messages::verify(&ledgers, transport).await?;
        if !source.topology.queues.is_empty() && transport.virtual_host() != "/" {
            output += "the program has another tenant on this broker; move its work with `postrider tenants reassign`\n";
        }
    }
    source.file.finish().map_err(|error| {
        let advice = "Stop all its processes, keep them from restarting, and repeat this command";
        format!("{}, so the servers may lack its latest work. {advice}", explain(&error))
    })?;
    marker.is_finished = true;
    marker.write(store).await?;
    Ok(output + "the file is unchanged. Your own tables in it were not copied\n")
}

/// Lists the copies of earlier attempts that `--restart` deletes.
async fn propose_restart(
    source: &Source,
    target: &Target,
    store: &dyn Store,
    transport: Option<&dyn Transport>,
) -> Result<(String, Proposal<Vec<String>>)> {
    let (earlier, found) = (Marker::read(store).await?, target.contents().await?);
    let step = Marker::of(&source.file)?.follow(earlier.as_ref(), &found, OnDifference::Restart)?;
    let mut copies = Vec::new();
    if step == Step::Copy && !found.is_empty() {
        copies.push(format!("{} rows of the store", found.count()));
    }
    if let Some(transport) = transport {
        let review = Review::of(source, store, transport, OnDifference::Restart).await?;
        let purged = review.purged().filter(|(_, count)| *count > 0);
        copies.extend(
            purged.map(|(queue, count)| format!("{} in '{queue}'", count_of_messages(count))),
        );
    }
    let question = format!("restart: these earlier copies are deleted: {}", copies.join(", "));
    Ok((question, Proposal::listing(&copies).of(copies)))
}

/// It is drawn only on a terminal.
fn bar(title: &str) -> Result<ProgressBar> {
    let style =
        ProgressStyle::with_template(&format!("{title} {{wide_bar}} {{human_pos}}/{{human_len}}"))?;
    Ok(ProgressBar::no_length().with_style(style))
}

/// Returns 128 bits that stay the same in later releases.
fn digest(hasher: &blake3::Hasher) -> u128 {
    let mut bytes = [0; 16];
    hasher.finalize_xof().fill(&mut bytes);
    u128::from_le_bytes(bytes)
}

fn count_of_messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}
