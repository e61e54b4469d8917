use std::sync::Arc;

use clap::{Args, Subcommand};
use postrider::{
    Store,
    codec::ReadableBody,
    core::Envelope,
    dead_letters::DeadMessage,
    operations::Proposal,
    outbox::{OutboxStatus, UnpublishedMessage},
    store::{OutboxMessage, Tenants},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    connection::StoreOption,
    consent::{Consent, counted},
    output::{self, short, table},
    services::Services,
    tenant_option::TenantOption,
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
    /// List the messages that could not be published, then those that wait in the outbox
    List {
        /// List only the waiting messages
        #[arg(long)]
        waiting: bool,
        /// List only messages after this ID
        #[arg(long, value_name = "ID", default_value_t = 0)]
        after: u64,
        /// Maximum number of messages
        #[arg(long, default_value_t = 100)]
        max: usize,
        /// Print JSON, with bodies and headers. Without --waiting, only the unpublished messages
        #[arg(long)]
        json: bool,
    },
    /// Print a waiting or unpublished message as JSON, with its decoded body
    Show {
        /// ID of the message
        id: u64,
    },
    /// Return messages to the outbox, so that a running service publishes them
    Publish(Selection),
    /// Publish the messages that wait because the broker is new or was emptied. Start all services first
    Release {
        #[command(flatten)]
        tenant: TenantOption,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete messages
    Discard {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
struct Selection {
    /// IDs of the messages
    #[arg(required_unless_present = "all")]
    ids: Vec<u64>,
    /// All messages that could not be published
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    #[command(flatten)]
    tenant: TenantOption,
}

impl Selection {
    async fn ids(self, store: &Arc<dyn Store>) -> Result<Vec<u64>> {
        let tenant = self.tenant.for_change(store, Services::of_environment()).await?;
        let ids = if self.all { UnpublishedMessage::ids(&**store).await? } else { self.ids };
        let Some(tenant) = tenant else { return Ok(ids) };
        let own = UnpublishedMessage::of_tenant(&**store, ids.clone(), &tenant).await?;
        match ids.iter().find(|id| !self.all && !own.contains(id)) {
            Some(id) => {
                Err(format!("the tenant '{tenant}' has no unpublished message {id}").into())
            }
            None => Ok(own),
        }
    }
}

pub(crate) async fn run(Arguments { store, command }: Arguments) -> Result<String> {
    let store = store.open().await?;
    let (changed, done) = match command {
        Command::List { waiting: true, after, max, json } => {
            return list_waiting(&store, after, max, json).await;
        }
        Command::List { after, max, json, .. } => return list(&store, after, max, json).await,
        Command::Show { id } => return show(&*store, id).await,
        Command::Release { tenant, consent } => return release(&store, &tenant, consent).await,
        Command::Publish(selection) => {
            let ids = selection.ids(&store).await?;
            (UnpublishedMessage::publish_all(&*store, &ids).await, "returned to the outbox")
        }
        Command::Discard { selection, consent } => {
            let ids = selection.ids(&store).await?;
            let proposal = Proposal::listing(&ids).of(ids);
            let question = format!("{}. They are never published", counted("discard", &proposal));
            let ids = consent.confirm(&question, proposal)?;
            (UnpublishedMessage::discard_all(&*store, &ids).await, "discarded")
        }
    };
    Ok(format!("{} {done}\n", changed.map_err(|error| error.message().to_owned())?))
}

async fn release(
    store: &Arc<dyn Store>,
    tenant: &TenantOption,
    consent: Consent,
) -> Result<String> {
    let (tenants, mut was_held) = (Tenants::new(store), false);
    let selected = match tenant.for_change(store, Services::of_environment()).await? {
        Some(tenant) => vec![tenant],
        None => tenants.admitted().await?,
    };
    let question = format!(
        "release the outbox, which has {} messages. A subscription that has not started on this broker misses its events",
        OutboxStatus::read(store).await?.waiting
    );
    for tenant in &consent.confirm(&question, Proposal::listing(["the outbox"]).of(selected))? {
        was_held |= tenants.release_outbox(tenant).await?;
    }
    Ok(if was_held { "the outbox is released\n" } else { "the outbox was not held\n" }.to_owned())
}

async fn list(store: &Arc<dyn Store>, after: u64, max: usize, json: bool) -> Result<String> {
    let found = UnpublishedMessage::list(&**store, after, max).await?;
    if json {
        let to_json =
            |it: &UnpublishedMessage| to_json(it.id, &it.key, Some(&it.reason), it.envelope());
        return output::json(&found.iter().map(to_json).collect::<Vec<_>>());
    }
    let row = |message: &UnpublishedMessage| {
        let destination = message.envelope().map(|envelope| envelope.address.to_string());
        let (key, reason) = (short(&message.key), short(&message.reason));
        [message.id.to_string(), key, destination.unwrap_or_default(), reason]
    };
    let mut text = table(["ID", "KEY", "DESTINATION", "REASON"], found.iter().map(row));
    if let Some(last) = found.last().filter(|_| found.len() == max) {
        text += &format!("For more, add: --after {}\n", last.id);
    }
    if after == 0 && !store.messages(0, 1).await?.is_empty() {
        let unpublished = if found.is_empty() { "No message is unpublished.\n" } else { &text };
        text = format!("{unpublished}\n{}", list_waiting(store, 0, max, false).await?);
    }
    Ok(text)
}

async fn list_waiting(
    store: &Arc<dyn Store>,
    after: u64,
    max: usize,
    json: bool,
) -> Result<String> {
    let found = store.messages(after, max).await?;
    if json {
        let to_json = |it: &OutboxMessage| readable(it.id, &it.key, None, it.envelope());
        return output::json(&found.iter().map(to_json).collect::<Vec<_>>());
    }
    let row = |message: &OutboxMessage| {
        let (destination, created) = match message.envelope() {
            Ok(it) => (it.address.to_string(), OutboxStatus::created_at(&it.message)),
            Err(error) => (short(&error.to_string()), None),
        };
        let created = created.map(|time| time.format("%Y-%m-%d %H:%M:%S").to_string());
        [message.id.to_string(), short(&message.key), destination, created.unwrap_or_default()]
    };
    let status = OutboxStatus::read(store).await?;
    let relay = if status.has_relay { "a relay is running" } else { "no relay is running" };
    let mut text = format!("{} waiting in the outbox; {relay}\n", status.waiting);
    text += &table(["ID", "KEY", "DESTINATION", "CREATED (UTC)"], found.iter().map(row));
    if let Some(last) = found.last().filter(|_| found.len() == max) {
        text += &format!("For more, add: --waiting --after {}\n", last.id);
    }
    Ok(text)
}

async fn show(store: &dyn Store, id: u64) -> Result<String> {
    // In this order, a message that is set aside between the queries is found.
    let waiting = store.messages(id.saturating_sub(1), 1).await?;
    if let Some(message) = waiting.iter().find(|message| message.id == id) {
        return output::json(&readable(id, &message.key, None, message.envelope()));
    }
    let message = UnpublishedMessage::find(store, id).await?;
    let message = message.ok_or("no message has this ID; see `postrider messages list`")?;
    output::json(&readable(id, &message.key, Some(&message.reason), message.envelope()))
}

/// A message with its body as JSON.
#[derive(Serialize)]
struct Readable {
    #[serde(flatten)]
    fields: Value,
    body: Option<ReadableBody>,
}

fn readable(
    id: u64,
    key: &str,
    reason: Option<&str>,
    envelope: postrider::Result<Envelope>,
) -> Readable {
    let message = envelope.as_ref().ok().map(|envelope| &envelope.message);
    let body = message.map(|it| ReadableBody::new(it.content_type.as_deref(), &it.body));
    let mut fields = to_json(id, key, reason, envelope);
    if let Some(message) = fields["message"].as_object_mut() {
        message.remove("body");
    }
    Readable { fields, body }
}

/// The destination and the message are null if they cannot be decoded.
fn to_json(
    id: u64,
    key: &str,
    reason: Option<&str>,
    envelope: postrider::Result<Envelope>,
) -> Value {
    let envelope = envelope.ok();
    let mut json = json!({
        "id": id,
        "key": key,
        "destination": envelope.as_ref().map(|envelope| envelope.address.to_string()),
        "reason": reason,
        // The readable form of messages.
        "message": envelope.map(|envelope| DeadMessage::new(Arc::new(envelope))),
    });
    if let Some(message) = json["message"].as_object_mut() {
        // It describes why a message was dead-lettered.
        message.remove("summary");
    }
    json
}
