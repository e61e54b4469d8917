//! Creates streams and their consumers. Existing ones stay as an operator has configured them.

use std::time::Duration;

use async_nats::Subject;
use postrider_core::{Error, ErrorKind, Overflow, Queue, Result};
use serde_json::{Value, json};

use crate::{
    link::{Answer, Link, code, count, unavailable},
    names::Names,
    record::Arguments,
};

/// Exchanges, durable queues and their bindings.
pub(crate) const TOPOLOGY: &str = "topology";
/// Consumers and exclusive queues.
pub(crate) const CLIENTS: &str = "clients";
pub(crate) const LEASES: &str = "leases";
/// The counts of messages that have returned to their queues.
pub(crate) const RETURNS: &str = "returns";
pub(crate) const DELAYED: &str = "delayed";
/// What plain clients publish to exchanges.
pub(crate) const EXCHANGE: &str = "exchange";

pub(crate) const SHARED: [&str; 6] = [TOPOLOGY, CLIENTS, LEASES, RETURNS, DELAYED, EXCHANGE];

/// The shared streams that are in memory, so that workers can start, and empty a full disk.
pub(crate) const VOLATILE: [&str; 2] = [CLIENTS, LEASES];

/// A message returns to its queue if its consumer is silent for this time.
pub(crate) const ACK_WAIT: Duration = Duration::from_secs(8);

const FORMAT: &str = "1";

const SECOND: u64 = 1_000_000_000;

pub(crate) fn shared_config(names: &Names, purpose: &str) -> Value {
    let mut config = match purpose {
        TOPOLOGY | CLIENTS => json!({
            "max_msgs_per_subject": 1,
            "discard": "new",
            "allow_msg_ttl": true,
            "republish": { "src": names.subject(format!("{purpose}.>")), "dest": names.subject(format!("changed.{purpose}.>")) },
        }),
        LEASES => json!({ "max_msgs_per_subject": 1, "max_age": 600 * SECOND }),
        RETURNS => {
            json!({ "max_msgs_per_subject": 1, "max_msgs": 250_000, "max_age": 30 * 86_400 * SECOND })
        }
        DELAYED => json!({ "retention": "workqueue", "allow_msg_schedules": true }),
        _ => json!({ "retention": "workqueue", "discard": "new" }),
    };
    if VOLATILE.contains(&purpose) {
        config["storage"] = json!("memory");
    }
    config["subjects"] = json!([names.subject(format!("{purpose}.>"))]);
    config
}

pub(crate) fn drops_head(queue: &Queue) -> bool {
    queue.overflow == Overflow::DropHead && queue.max_length.or(queue.max_length_bytes).is_some()
}

/// Returns a limit in bytes that is set only when the queue grows. NATS reserves it at once, and each dead-letter queue has 1 GiB.
pub(crate) fn large_limit(queue: &Queue) -> Option<u64> {
    queue.max_length_bytes.filter(|it| *it >= 256 << 20 && !queue.exclusive)
}

pub(crate) fn queue_config(names: &Names, queue: &Queue) -> Value {
    let limit = |limit: Option<u64>| limit.and_then(|it| i64::try_from(it).ok()).unwrap_or(-1);
    json!({
        "subjects": [names.queue_subject(&queue.name)],
        "retention": "workqueue",
        // Also without a limit, in case an operator adds one.
        "discard": if drops_head(queue) { "old" } else { "new" },
        "max_msgs": limit(queue.max_length),
        "max_bytes": limit(queue.max_length_bytes.filter(|_| large_limit(queue).is_none())),
        "metadata": { "postrider.queue": json!(Arguments::of(queue)).to_string() },
    })
}

/// The configuration and state of a stream.
#[derive(Debug)]
pub(crate) struct StreamInfo(pub(crate) Value);

impl StreamInfo {
    fn metadata(&self, name: &str) -> &str {
        self.0["config"]["metadata"][name].as_str().unwrap_or_default()
    }

    /// A stream that is created again has another one.
    pub(crate) fn id(&self) -> &str {
        self.metadata("postrider.id")
    }

    /// A stream without one is described by a replica, which may be behind.
    pub(crate) fn has_leader(&self) -> bool {
        self.0["cluster"]["leader"].is_string()
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.0["config"]["storage"] == "memory"
    }

    pub(crate) fn replicas(&self) -> u64 {
        count(&self.0["config"]["num_replicas"])
    }

    pub(crate) fn arguments(&self) -> Arguments {
        serde_json::from_str(self.metadata("postrider.queue")).unwrap_or_default()
    }
}

pub(crate) async fn find(link: &Link, stream: &str) -> Result<Option<StreamInfo>> {
    let asked = link.env.now();
    let found =
        link.api(format!("STREAM.INFO.{stream}"), Value::Null).await?.unless(code::NO_STREAM)?;
    let Some(info) = found.map(StreamInfo) else { return Ok(None) };
    if info.metadata("postrider.format") != FORMAT {
        let why = "another program or a later release has created the stream; upgrade, or use another namespace";
        return Err(
            Error::new(ErrorKind::Unsupported, "JetStream", why).with_context("stream", stream)
        );
    }
    if let Some(time) = info.0["ts"].as_str().and_then(|it| it.parse().ok()) {
        link.clock.set(info.0["cluster"]["leader"].as_str().unwrap_or_default(), time, asked);
    }
    Ok(Some(info))
}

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

/// Returns the existing stream, or creates it. `patience` is the time that it waits for missing servers.
pub(crate) async fn ensure(
    link: &Link,
    stream: &str,
    replicas: Option<u64>,
    patience: Duration,
    mut config: Value,
) -> Result<StreamInfo> {
    config["name"] = json!(stream);
    config["num_replicas"] = json!(replicas.unwrap_or(if link.is_cluster { 3 } else { 1 }));
    config["metadata"]["postrider.format"] = json!(FORMAT);
    config["metadata"]["postrider.id"] = json!(format!("{:016x}", link.env.random()));
    for attempt in 0..10 {
        if let Some(found) = find(link, stream).await? {
            return Ok(found);
        }
        let answer = create(link, stream, &config, patience).await?;
        let (is_in_memory, wanted) =
            (config["storage"] == "memory", count(&config["num_replicas"]));
        match answer.code() {
            code::STREAM_EXISTS => tokio::time::sleep(Duration::from_millis(50) * attempt).await,
            code::NOT_CLUSTERED if replicas.is_none() => config["num_replicas"] = json!(1),
            _ if is_in_memory && lacks_storage(&answer) => config["storage"] = json!("file"),
            // `restore_replicas` adds the missing replicas later.
            code::NO_PEERS if is_in_memory && wanted > 2 => {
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

/// The one consumer of a stream, which all clients share.
#[derive(Debug, Clone)]
pub(crate) struct Outlet {
    pub(crate) stream: String,
    /// The ID of the stream. It is part of the consumer's name, so that no late acknowledgement reaches a new stream.
    pub(crate) id: String,
    pub(crate) filter: String,
}

impl Outlet {
    pub(crate) fn new(stream: &str, id: &str) -> Self {
        Self { stream: stream.to_owned(), id: id.to_owned(), filter: String::new() }
    }

    pub(crate) fn path(&self, verb: &str) -> String {
        format!("CONSUMER.{verb}.{}.workers-{}", self.stream, self.id)
    }

    /// Returns the subject that settles a message, given the number of any later delivery.
    pub(crate) fn reply(&self, sequence: u64, delivery: u64) -> Subject {
        format!("$JS.ACK.{}.workers-{}.1.{sequence}.{delivery}.0.0", self.stream, self.id).into()
    }

    /// Returns the state of the consumer, which it creates if needed. `None` if the stream is gone.
    pub(crate) async fn ensure(&self, link: &Link) -> Result<Option<Value>> {
        let answer = link.api(self.path("INFO"), Value::Null).await?;
        if answer.code() != code::NO_CONSUMER {
            return answer.unless(code::NO_STREAM);
        }
        if find(link, &self.stream).await?.is_none_or(|it| it.id() != self.id) {
            return Ok(None);
        }
        // It has no `max_deliver`, which would also count releases, and leave messages in the stream unreported.
        let config = json!({
            "durable_name": format!("workers-{}", self.id),
            "ack_policy": "explicit",
            "ack_wait": ACK_WAIT.as_secs() * SECOND,
            "max_ack_pending": -1,
            "max_waiting": 100_000,
            "filter_subject": self.filter,
        });
        let answer = link
            .api(self.path("CREATE"), json!({ "stream_name": self.stream, "config": config }))
            .await?;
        answer.unless(code::NO_STREAM).map_err(|error| error.with_context("stream", &*self.stream))
    }
}
