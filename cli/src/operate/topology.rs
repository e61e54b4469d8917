use std::{collections::BTreeMap, env, time::Duration};

use clap::{Args, Subcommand};
use postrider::{
    Defaults, Naming,
    core::{Overflow, Queue, Topology},
    delay_topology,
    message::NameTemplate,
    pubsub::Migration,
    service::definitions,
};
use serde_json::{Value, json};

use super::{
    admin::read,
    connection::{BrokerOption, as_postgres_url},
    retire,
};
use crate::Result;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Print the queues, exchanges and bindings that a running service declares, and its footprint on RabbitMQ
    Plan {
        /// Address of the service's admin endpoint, such as 127.0.0.1:8080
        address: String,
    },
    /// Print the topology of running services as definitions that RabbitMQ imports, or as streams of NATS
    Export(Export),
    /// Move the events of a stopped subscription after a change of `ordered_by_key`
    Migrate(Migrate),
    /// Remove a retired queue with its bindings
    Remove(retire::Arguments),
}

#[derive(Args)]
pub(crate) struct Export {
    /// Addresses of the services' admin endpoints, such as 127.0.0.1:8080
    #[arg(required = true, value_name = "ADDRESS")]
    addresses: Vec<String>,
    /// Virtual host into which the definitions will be imported
    #[arg(long, default_value = "/")]
    vhost: String,
    /// Add the delay queues for tasks with delays up to this time. Those for retries are always included
    #[arg(long, value_name = "QUEUE=SECONDS", value_parser = parse_delay)]
    delay: Vec<(String, Duration)>,
    /// Add the delay queues for priorities from 5, which RabbitMQ 4.0 to 4.2 needs
    #[arg(long)]
    two_priorities: bool,
    /// Print the streams for this URL of NATS instead, with its namespace, `replicas` and `max_bytes`
    #[arg(long, value_name = "URL", conflicts_with_all = ["vhost", "delay", "two_priorities"])]
    nats: Option<String>,
    /// Add the stream of a queue that is no part of the services; once for each
    #[arg(long, requires = "nats")]
    queue: Vec<String>,
}

#[derive(Args)]
pub(crate) struct Migrate {
    #[command(flatten)]
    broker: BrokerOption,
    /// Queue of the subscription without partitions: SERVICE.SUBSCRIPTION
    queue: String,
    /// New number of partitions, or 0 if the subscription is no longer ordered
    #[arg(long, value_name = "NUMBER")]
    partitions: u32,
    /// Event type or pattern of a handler; once for each
    #[arg(long, required = true)]
    key: Vec<String>,
    /// Delivery limit of the new queues
    #[arg(long, value_name = "NUMBER", default_value_t = Queue::DEFAULT_DELIVERY_LIMIT)]
    delivery_limit: u32,
    /// How long to wait for delayed retries: the longest delay of the retry policy. Adding an order needs it while events may wait for one
    #[arg(long, value_name = "SECONDS")]
    wait: Option<u64>,
    /// Prefix of the service's names. QUEUE includes it
    #[arg(long, default_value = "")]
    prefix: String,
    /// Exchange of the events, if it is not the default one with the prefix
    #[arg(long)]
    exchange: Option<String>,
}

fn parse_delay(text: &str) -> std::result::Result<(String, Duration), &'static str> {
    let parsed = text.rsplit_once('=').filter(|(queue, _)| !queue.is_empty());
    let parsed = parsed.and_then(|(queue, seconds)| Some((queue, seconds.parse().ok()?)));
    let (queue, seconds) = parsed.ok_or("write QUEUE=SECONDS, such as send_email=3600")?;
    Ok((queue.to_owned(), Duration::from_secs(seconds)))
}

pub(crate) async fn run(command: Command) -> Result<String> {
    match command {
        Command::Plan { address } => read(&address, "plan"),
        Command::Export(Export { addresses, nats: Some(url), queue, .. }) => {
            export_streams(&addresses, queue, &url)
        }
        Command::Remove(arguments) => retire::run(arguments).await,
        Command::Export(arguments) => export(arguments),
        Command::Migrate(arguments) => migrate(arguments).await,
    }
}

fn export(Export { addresses, vhost, mut delay, two_priorities, .. }: Export) -> Result<String> {
    // No error, because the export may prepare a move to RabbitMQ.
    if env::var("POSTRIDER_BROKER").is_ok_and(|url| as_postgres_url(&url).is_some()) {
        eprintln!(
            "warning: these definitions are only for RabbitMQ; on PostgreSQL, services declare their own topology"
        );
    }
    let mut parts = Vec::new();
    for address in &addresses {
        let invalid = |error| format!("{address} has not sent definitions: {error}");
        let part: Value = serde_json::from_str(&read(address, "definitions")?).map_err(invalid)?;
        let retries: BTreeMap<String, u64> =
            serde_json::from_value(part["retry_delays"].clone()).map_err(invalid)?;
        delay.extend(retries.into_iter().map(|(queue, it)| (queue, Duration::from_millis(it))));
        parts.push(part);
    }
    let delays = delay.iter().map(|(queue, max)| delay_topology(queue, *max, two_priorities));
    let delays = delays.fold(Topology::new(), Topology::and);
    parts.push(serde_json::from_str(&definitions(&delays, &vhost))?);
    let mut all = json!({});
    for list in ["exchanges", "queues", "bindings"] {
        all[list] = merge(&parts, list, &vhost)?.into();
    }
    Ok(format!("{all:#}\n"))
}

fn export_streams(addresses: &[String], further: Vec<String>, url: &str) -> Result<String> {
    let mut parts = Vec::new();
    for address in addresses {
        let part: Value = serde_json::from_str(&read(address, "definitions")?)
            .map_err(|error| format!("{address} has not sent definitions: {error}"))?;
        parts.extend([part["operations"].clone(), part]);
    }
    // The other arguments of a queue are no settings of its stream.
    let with_limits = |definition: &Value| {
        let (mut queue, arguments) =
            (Queue::durable(definition["name"].as_str()?.to_owned()), &definition["arguments"]);
        [queue.max_length, queue.max_length_bytes] =
            ["x-max-length", "x-max-length-bytes"].map(|it| arguments[it].as_u64());
        let rejects = arguments["x-overflow"] == Overflow::RejectPublish.to_string();
        Some(queue.with_overflow(if rejects {
            Overflow::RejectPublish
        } else {
            Overflow::DropHead
        }))
    };
    let topology = merge(&parts, "queues", "/")?
        .iter()
        .filter_map(with_limits)
        .chain(further.into_iter().map(Queue::durable))
        .fold(Topology::new(), Topology::queue);
    Ok(postrider::nats::definitions(&topology, url)?)
}

/// RabbitMQ would import only the first of two definitions with the same name.
fn merge(parts: &[Value], list: &str, vhost: &str) -> Result<Vec<Value>> {
    let mut merged = BTreeMap::new();
    for item in parts.iter().filter_map(|part| part[list].as_array()).flatten() {
        let Value::Object(mut item) = item.clone() else { continue };
        item.insert("vhost".to_owned(), vhost.into());
        let item = Value::Object(item);
        let name = item["name"].as_str().map_or_else(|| item.to_string(), str::to_owned);
        if merged.insert(name.clone(), item.clone()).is_some_and(|other| other != item) {
            return Err(format!("the services declare '{name}' with different options").into());
        }
    }
    Ok(merged.into_values().collect())
}

async fn migrate(arguments: Migrate) -> Result<String> {
    let Migrate { broker, queue, partitions, key, delivery_limit, wait, prefix, exchange } =
        arguments;
    let mut naming = Naming::default().prefixed(&prefix);
    if let Some(exchange) = exchange {
        naming = naming.with_template(NameTemplate::EventExchange, exchange);
    }
    let mut migration = Migration::new(queue, key).delivery_limit(delivery_limit);
    migration =
        wait.map(Duration::from_secs).into_iter().fold(migration, Migration::wait_for_retries);
    if partitions > 0 {
        migration = migration.ordered_by_key(partitions);
    }
    let transport = Defaults::new().naming(naming).on(&broker.connect().await?);
    let moves = migration.run(&transport).await;
    // Sends the last acknowledgements, so that a repetition does not move their events again.
    let closed = transport.close(TIMEOUT).await;
    let moves = moves?;
    closed?;
    Ok(format!("migrated; moves of events: {moves}\n"))
}
