//! Names and messages between instances and the tools of operators.

use std::{borrow::Cow, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Binding, Envelope, Exchange, Message, Overflow, Queue, Topology, Transport,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    codec::{Codec, CodecError, Limits},
    consumer::Defaults,
    message::Naming,
    service::ServiceSnapshot,
};

const SURVEY: &str = "operations.survey";
const SNAPSHOT: &str = "operations.snapshot";
const ENTRY: &str = "operations.entry";

const LIMITS: Limits = Limits { max_body_bytes: 1024 * 1024 };

/// Of surveys and their answers.
const TTL: Duration = Duration::from_secs(10);

/// How long a service stays listed after its last instance has stopped.
pub(crate) const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// No instance writes its entry less often.
pub(crate) const MAX_INTERVAL: Duration = Duration::from_secs(3_600);

pub(crate) const MAX_ENTRIES: u16 = 1_000;

/// Of the catalogue, and of the answers that wait for a tool.
const MAX_QUEUE_BYTES: u64 = 32 * 1024 * 1024;

/// Asks instances for their snapshots.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Survey {
    /// The ID in the routing key of the answers.
    pub(crate) tool: String,
    /// The service whose instances read their pauses before they answer.
    pub(crate) changed: Option<String>,
}

impl Survey {
    pub(super) fn of(message: &Message) -> Option<Self> {
        decode(message).ok().filter(|_| message.message_type.as_deref() == Some(SURVEY))
    }
}

/// The description of a service in the catalogue. The latest one of a service counts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) service: String,
    pub(crate) written_at: DateTime<Utc>,
    /// `None` if an operator has forgotten the service.
    pub(crate) snapshot: Option<ServiceSnapshot>,
    /// The time until its writer writes the next one.
    #[serde(default = "max_interval_seconds")]
    pub(crate) interval_seconds: u64,
}

const fn max_interval_seconds() -> u64 {
    MAX_INTERVAL.as_secs()
}

impl Entry {
    pub(crate) fn of(
        mut snapshot: ServiceSnapshot,
        written_at: DateTime<Utc>,
        interval: Duration,
    ) -> Self {
        snapshot.parts.iter_mut().for_each(|part| part.running.clear());
        let service = snapshot.service.clone();
        Self { service, written_at, snapshot: Some(snapshot), interval_seconds: interval.as_secs() }
    }

    pub(crate) fn forgotten(service: &str, written_at: DateTime<Utc>) -> Self {
        Self {
            service: service.to_owned(),
            written_at,
            snapshot: None,
            interval_seconds: max_interval_seconds(),
        }
    }
}

pub(crate) fn decode<T: DeserializeOwned>(message: &Message) -> Result<T, CodecError> {
    Codec::decode_control(message.content_type.as_deref(), &message.body, LIMITS)
}

/// A connection, with the names of its operations.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) naming: Naming,
}

impl Link {
    pub(crate) fn new(transport: &Arc<dyn Transport>) -> Self {
        Self { transport: Arc::clone(transport), naming: Defaults::of(transport).naming }
    }

    fn name(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.naming.operations_exchange())
    }

    pub(crate) fn catalogue_queue(&self) -> String {
        self.name("catalogue")
    }

    /// Each instance consumes this empty queue, so that a tool knows how many answers to expect.
    pub(crate) fn presence_queue(&self) -> String {
        self.name("instances")
    }

    /// The queue that exists while a part is paused. Unlike a message, all instances can look it up at once.
    ///
    /// The name has a hash, because the names of parts have any length and any characters.
    pub(crate) fn pause_marker(&self, service: &str, part: &str) -> Queue {
        let hash = blake3::hash(format!("{service}\n{part}").as_bytes()).to_hex();
        Queue::durable(self.name(&format!("paused.{}", &hash[..32])))
    }

    /// What all instances and tools share. The queues are replicated, so that they survive a node.
    pub(crate) fn shared(&self) -> Topology {
        let exchange = self.naming.operations_exchange();
        // Before RabbitMQ 4.3, each read would count toward a delivery limit.
        let catalogue = Queue::durable(self.catalogue_queue())
            .without_delivery_limit()
            .with_message_ttl(RETENTION)
            .with_max_length(MAX_ENTRIES.into())
            .with_max_length_bytes(MAX_QUEUE_BYTES)
            .with_overflow(Overflow::DropHead);
        Topology::new()
            .exchange(Exchange::direct(exchange.clone()))
            .queue(catalogue)
            .queue(Queue::durable(self.presence_queue()))
            .bind(Binding::queue(exchange, self.catalogue_queue(), "catalogue"))
    }

    fn listening(&self, queue: String, key: impl Into<Cow<'static, str>>) -> (String, Topology) {
        let own = Queue::exclusive(queue.clone())
            .replaceable()
            .auto_delete()
            .with_message_ttl(TTL)
            .with_max_length_bytes(MAX_QUEUE_BYTES);
        let binding = Binding::queue(self.naming.operations_exchange(), queue.clone(), key);
        (queue, self.shared().queue(own).bind(binding))
    }

    /// Returns the queue of an instance, and all that it needs.
    pub(super) fn instance_topology(&self, id: &str) -> (String, Topology) {
        self.listening(self.name(&format!("instance.{id}")), "survey")
    }

    /// Returns the queue of a tool, and all that it needs.
    pub(crate) fn tool_topology(&self, id: &str) -> (String, Topology) {
        self.listening(self.name(&format!("tool.{id}")), format!("answer.{id}"))
    }

    fn envelope(
        &self,
        key: impl Into<Cow<'static, str>>,
        message_type: &'static str,
        body: &impl Serialize,
    ) -> Result<Envelope, CodecError> {
        let message = Message::new(Codec::Json.encode_within(body, LIMITS)?)
            .with_content_type(Codec::Json.content_type())
            .with_type(message_type);
        Ok(Envelope::new(Address::exchange(self.naming.operations_exchange(), key), message))
    }

    pub(crate) fn survey(&self, survey: &Survey, round: &str) -> Result<Envelope, CodecError> {
        let mut envelope = self.envelope("survey", SURVEY, survey)?;
        envelope.message = envelope.message.with_correlation_id(round.to_owned()).transient();
        Ok(envelope)
    }

    pub(super) fn answer(
        &self,
        (survey, request): (&Survey, &Message),
        snapshot: &ServiceSnapshot,
    ) -> Result<Envelope, CodecError> {
        let mut envelope = self.envelope(format!("answer.{}", survey.tool), SNAPSHOT, snapshot)?;
        envelope.message.correlation_id.clone_from(&request.correlation_id);
        envelope.message.durable = false;
        Ok(envelope)
    }

    pub(super) fn entry(&self, entry: &Entry) -> Result<Envelope, CodecError> {
        self.envelope("catalogue", ENTRY, entry)
    }
}
