//! The command `entities`.

use std::sync::Arc;

use clap::{Args, Subcommand};
use postrider::{
    Store,
    codec::ReadableBody,
    event_sourcing::{Origin, unique_names},
    reexports::chrono::{DateTime, Utc},
    store::{EventQuery, StoredEvent},
};
use serde::Serialize;

use super::{
    connection::StoreOption,
    output::{self, printable},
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
    /// Show the events of an entity, the oldest first, each with the command and the metadata that have caused it
    Show(Show),
}

#[derive(Args)]
struct Show {
    /// Type of the entity, such as `account`
    #[arg(value_name = "TYPE")]
    entity_type: String,
    /// ID of the entity
    id: String,
    /// Show only events after this version
    #[arg(long, value_name = "VERSION", default_value_t = 0)]
    after: u64,
    /// Maximum number of events, up to 10,000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    max: u16,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Entry {
    version: u64,
    position: u64,
    id: String,
    time: DateTime<Utc>,
    #[serde(rename = "type")]
    event_type: String,
    type_version: u32,
    data: ReadableBody,
    origin: Option<Origin>,
}

pub(crate) async fn run(Arguments { store, command }: Arguments) -> Result<String> {
    let Command::Show(Show { entity_type, id, after, max, json }) = command;
    let store = store.open().await?;
    let stream = format!("{entity_type}/{id}");
    let max = usize::from(max);
    let mut events = store.events(&EventQuery::stream(&*stream, max + 1).with_after(after)).await?;
    if events.is_empty() && store.events(&EventQuery::stream(&*stream, 1)).await?.is_empty() {
        let advice = "Use its type and its whole ID. An erased entity has none";
        return Err(format!("the entity '{stream}' has no events. {advice}").into());
    }
    let has_more = events.len() > max;
    events.truncate(max);
    let mut entries = Vec::new();
    for event in events {
        entries.push(Entry::read(&store, event).await?);
    }
    if json {
        return output::json(&entries);
    }
    let Some(last) = entries.last() else {
        return Ok(format!("no events after version {after}\n"));
    };
    let mut blocks = entries.iter().map(Entry::text).collect::<Result<Vec<_>>>()?;
    let names = unique_names(&*store, &stream).await?;
    blocks.extend(
        (!names.is_empty())
            .then(|| format!("It holds these unique values: {}\n", printable(&names.join(", ")))),
    );
    blocks.extend(has_more.then(|| format!("For more, add: --after {}\n", last.version)));
    Ok(blocks.join("\n"))
}

impl Entry {
    async fn read(store: &Arc<dyn Store>, event: StoredEvent) -> Result<Self> {
        Ok(Self {
            origin: Origin::read(store, &event).await?,
            version: event.version,
            position: event.position,
            id: event.id.to_string(),
            time: event.time,
            type_version: event.type_version,
            data: ReadableBody::new(Some("application/json"), &event.data),
            event_type: event.record.event_type,
        })
    }

    fn text(&self) -> Result<String> {
        let Self { version, time, event_type, type_version, data, .. } = self;
        let mut text =
            format!("version {version}  {}  {}", time.format("%F %T UTC"), printable(event_type));
        if *type_version != 1 {
            text += &format!(" (type version {type_version})");
        }
        let origin = self.origin.clone().unwrap_or_default();
        let metadata = (!origin.metadata.is_null()).then(|| output::json_cell(&origin.metadata));
        let facts = [
            ("data", Some(output::json_cell(data)?)),
            ("caused by", origin.message_type),
            ("causation ID", origin.causation_id),
            ("correlation ID", origin.correlation_id),
            ("metadata", metadata.transpose()?),
        ];
        for (name, value) in facts {
            text.extend(value.map(|value| format!("\n  {name:14}  {}", printable(&value))));
        }
        Ok(text + "\n")
    }
}
