//! Creates streams and their consumers. Existing ones stay as an operator has configured them.

mod config;
mod info;
mod outlet;

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result};
use serde_json::{Value, json};

use self::info::{FORMAT, FORMAT_WITHOUT_SCHEDULES};
pub(crate) use self::{
    config::{
        drops_at_limit, drops_head, large_limit, limit, missing_setting, queue_config,
        shared_config,
    },
    info::{StreamInfo, find, id_of_consumer},
    outlet::{ACK_WAIT, Outlet},
};
use crate::link::{Answer, Link, code, count, unavailable};
pub(crate) use crate::names::{CLIENTS, DELAYED, EXCHANGE, LEASES, RETURNS, TOPOLOGY};

pub(crate) const SHARED: [&str; 6] = [TOPOLOGY, CLIENTS, LEASES, RETURNS, DELAYED, EXCHANGE];

/// The shared streams whose records end with the connections, so that they can be in memory.
pub(crate) const VOLATILE: [&str; 2] = [CLIENTS, LEASES];

/// The limit of each stream in an account that requires one, unless the URL has another.
const REQUIRED_BYTES: u64 = 32 << 20;

/// NATS places replicas only on servers that have sent their status. After a start, that can take 10 seconds.
fn lacks_servers(answer: &Answer) -> bool {
    answer.code() == code::NO_PEERS && !lacks_storage(answer)
}

fn lacks_storage(answer: &Answer) -> bool {
    answer.refusal().is_some_and(|it| it.contains("insufficient"))
}

async fn create(link: &Link, stream: &str, config: &Value, patience: Duration) -> Result<Answer> {
    let deadline = link.env.deadline(patience);
    loop {
        let answer = link.api(format!("STREAM.CREATE.{stream}"), config.clone()).await?;
        if !lacks_servers(&answer) || link.env.now() >= deadline {
            return Ok(answer);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Fails for a stream of an operator that cannot work like `wanted`. The inspection reports changes of the others.
fn check(stream: &str, found: StreamInfo, wanted: &Value) -> Result<StreamInfo> {
    let Some(setting) = missing_setting(&found.0["config"], wanted).filter(|_| !found.is_own())
    else {
        return Ok(found);
    };
    let why = format!(
        "the stream needs {setting}; `postrider topology export --nats` prints all settings"
    );
    Err(Error::new(ErrorKind::Unsupported, "JetStream", why).with_context("stream", stream))
}

/// Returns the existing stream, or creates it. `patience` is the time that it waits for missing servers.
pub(crate) async fn ensure(
    link: &Link,
    stream: &str,
    patience: Duration,
    mut config: Value,
) -> Result<StreamInfo> {
    let replicas = link.url.replicas;
    let is_volatile = VOLATILE.iter().any(|it| link.names.stream(it) == stream);
    config["name"] = json!(stream);
    config["num_replicas"] = json!(replicas.unwrap_or(if link.is_cluster { 3 } else { 1 }));
    config["metadata"]["postrider.id"] = json!(format!("{:016x}", link.env.random()));
    // A cluster without memory storage would accept such a stream, and then refuse its messages.
    if is_volatile && !link.is_cluster {
        config["storage"] = json!("memory");
    }
    link.url.max_bytes.into_iter().for_each(|bytes| limit(&mut config, bytes));
    for attempt in 0..10 {
        if let Some(found) = find(link, stream).await? {
            return check(stream, found, &config);
        }
        if link.url.is_provisioned {
            let why = format!(
                "the topology is provisioned, but lacks the stream {stream}; create the streams of `postrider topology export --nats`, with `--queue` for a queue that it omits"
            );
            return Err(Error::new(ErrorKind::NotFound, "declare", why));
        }
        let format =
            if config["allow_msg_schedules"] == false { FORMAT_WITHOUT_SCHEDULES } else { FORMAT };
        config["metadata"]["postrider.format"] = json!(format);
        let answer = create(link, stream, &config, patience).await?;
        let wanted = count(&config["num_replicas"]);
        match answer.code() {
            code::STREAM_EXISTS => tokio::time::sleep(Duration::from_millis(50) * attempt).await,
            code::NOT_CLUSTERED if replicas.is_none() => config["num_replicas"] = json!(1),
            code::NEEDS_MAX_BYTES => limit(&mut config, REQUIRED_BYTES),
            1.. if config["storage"] == "memory" => config["storage"] = json!("file"),
            // `restore_replicas` adds the missing replicas later.
            code::NO_PEERS if is_volatile && wanted > 2 => {
                config["num_replicas"] = json!(wanted - 1);
            }
            _ if lacks_servers(&answer) => {
                let why = answer.refusal().unwrap_or_default();
                let advice = format!("Start {wanted} servers, or set fewer `replicas` in the URL");
                return Err(unavailable(format!("{why}. {advice}")).with_context("stream", stream));
            }
            _ => {
                answer.value().map_err(|error| match config["max_bytes"].as_u64() {
                    Some(bytes) => error
                        .with_context("stream", stream)
                        .with_context("bytes to reserve", bytes.to_string()),
                    None => error.with_context("stream", stream),
                })?;
            }
        }
    }
    Err(unavailable(format!("the stream {stream} was created, but is not found")))
}
