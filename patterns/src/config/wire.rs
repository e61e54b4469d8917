//! Messages between publishers and readers of a setting.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Binding, Envelope, Exchange, HeaderValue, Message, Overflow, Queue, Result, Topology,
};
use serde::{Deserialize, Serialize};

use super::{ConfigReport, Rejection};
use crate::{
    codec::{Codec, CodecError, Limits, null_as_default},
    error::shorten,
    message::{Naming, check_name_part, headers},
};

const VALUE: &str = "config.value";
const ASK: &str = "config.ask";
const REPORT: &str = "config.report";
const PROBE: &str = "config.probe";

pub(super) const VALUES: Limits = Limits { max_body_bytes: 1024 * 1024 };

const REPORTS: Limits = Limits { max_body_bytes: 16 * 1024 };

/// The maximum version that floating-point numbers in JSON readers represent exactly.
const MAX_VERSION: u64 = (1 << 53) - 1;

const TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct Setting {
    service: String,
    name: String,
    naming: Naming,
    has_warned: Arc<AtomicBool>,
}

impl Setting {
    pub(super) fn new(service: String, name: String, naming: Naming) -> Result<Self> {
        check_name_part("service", &service)?;
        check_name_part("name", &name)?;
        if name.contains('.') {
            // The last dot of a routing key separates the service from the setting.
            let why = "the name of a setting must not contain a dot";
            let error =
                postrider_core::Error::new(postrider_core::ErrorKind::Invalid, "start", why);
            return Err(error.with_context("name", name));
        }
        Ok(Self { service, name, naming, has_warned: Arc::default() })
    }

    pub(super) const fn naming(&self) -> &Naming {
        &self.naming
    }

    pub(super) fn full_name(&self) -> String {
        format!("{}.{}", self.service, self.name)
    }

    pub(super) fn is_first_warning(&self) -> bool {
        !self.has_warned.swap(true, Ordering::Relaxed)
    }

    fn key(&self, what: &str) -> String {
        format!("{what}.{}.{}", self.service, self.name)
    }

    pub(super) fn retained_queue(&self) -> String {
        self.naming.config_queue(&self.service, &self.name)
    }

    pub(super) fn queue_of(&self, purpose: &str, id: &str) -> String {
        self.naming.config_instance_queue(purpose, id)
    }

    /// No setting has a `#` in its name.
    pub(super) fn replicated_queue(&self) -> String {
        format!("{}#replicated", self.retained_queue())
    }

    pub(super) fn history_queue(&self) -> String {
        format!("{}#history", self.retained_queue())
    }

    /// `number` counts the locks that are stranded on dead nodes.
    pub(super) fn lock_queue(&self, number: u32) -> String {
        let first = self.queue_of("lock", &format!("{}.{}", self.service, self.name));
        if number == 0 { first } else { format!("{first}#{number}") }
    }

    /// The route of [probes](probe) for users who may not publish to the default exchange.
    pub(super) fn lock_binding(&self, lock_queue: &str) -> Binding {
        Binding::queue(self.naming.config_exchange(), lock_queue.to_owned(), lock_queue.to_owned())
    }

    fn exchange(&self) -> Topology {
        Topology::new().exchange(Exchange::direct(self.naming.config_exchange()))
    }

    fn retaining(&self, queue: Queue, what: &str) -> Topology {
        let binding =
            Binding::queue(self.naming.config_exchange(), queue.name.clone(), self.key(what));
        self.exchange()
            .queue(queue.with_max_length(1).with_overflow(Overflow::DropHead))
            .bind(binding)
    }

    /// A classic queue, because on all versions of RabbitMQ, a message that was read and released returns to its old
    /// position.
    pub(super) fn retained_topology(&self) -> Topology {
        self.retaining(Queue::classic(self.retained_queue()), "value")
    }

    /// Before RabbitMQ 4.3, each read would count toward a delivery limit.
    pub(super) fn replicated_topology(&self) -> Topology {
        self.retaining(Queue::durable(self.replicated_queue()).without_delivery_limit(), "value")
    }

    pub(super) fn history_topology(&self) -> Topology {
        self.retaining(Queue::durable(self.history_queue()).without_delivery_limit(), "history")
    }

    pub(super) fn reader_topology(&self, queue: &str) -> Topology {
        let exchange = self.naming.config_exchange();
        let bind = |what: &str| Binding::queue(exchange.clone(), queue.to_owned(), self.key(what));
        // Only the last value matters, so the queue may drop older ones.
        let own =
            Queue::exclusive(queue.to_owned()).replaceable().auto_delete().with_max_length(100);
        self.exchange().queue(own).bind(bind("value")).bind(bind("ask"))
    }

    pub(super) fn publisher_topology(&self, queue: &str, max_waiting: u64) -> Topology {
        let own = Queue::exclusive(queue.to_owned())
            .replaceable()
            .auto_delete()
            .with_max_length(max_waiting);
        let exchange = self.naming.config_exchange();
        self.exchange().queue(own).bind(Binding::queue(
            exchange,
            queue.to_owned(),
            self.key("report"),
        ))
    }

    fn to(&self, what: &str, message: Message) -> Envelope {
        Envelope::new(Address::exchange(self.naming.config_exchange(), self.key(what)), message)
    }

    /// The message reaches the queue of the retained value and all readers.
    pub(super) fn value(
        &self,
        body: bytes::Bytes,
        codec: Codec,
        version_id: &Version,
        now: DateTime<Utc>,
    ) -> Envelope {
        let version = i64::try_from(version_id.version).unwrap_or(i64::MAX);
        let message = Message::new(body)
            .with_type(VALUE)
            .with_content_type(codec.content_type())
            .with_message_id(version_id.id.clone())
            .with_timestamp(now)
            .with_header(headers::CONFIG_VERSION, version);
        self.to("value", message)
    }

    /// The message has the form of a value, so that the newer of two is found in the same way.
    pub(super) fn history(
        &self,
        body: bytes::Bytes,
        newest: &Version,
        now: DateTime<Utc>,
    ) -> Envelope {
        self.to("history", self.value(body, Codec::Json, newest, now).message)
    }

    /// Returns a retained value without the headers that the broker has added.
    pub(super) fn copy(&self, value: &Message) -> Envelope {
        let mut copy = Message::new(value.body.clone()).with_type(VALUE);
        copy.content_type.clone_from(&value.content_type);
        copy.message_id.clone_from(&value.message_id);
        copy.timestamp = value.timestamp;
        if let Some(version) = value.headers.get(headers::CONFIG_VERSION) {
            copy.headers.set(headers::CONFIG_VERSION, version.clone());
        }
        self.to("value", copy)
    }

    pub(super) fn request_reports(&self) -> Envelope {
        self.to("ask", Message::new("").with_type(ASK).with_ttl(TTL).transient())
    }

    /// `left` means that the instance stops.
    pub(super) fn report(
        &self,
        report: &ConfigReport,
        left: bool,
        codec: Codec,
    ) -> Result<Envelope, CodecError> {
        let body = Body {
            instance: Cow::Borrowed(&report.instance),
            version: report.version,
            rejected: report.rejected.as_ref().map(|rejected| Rejected {
                version: rejected.version,
                reason: Cow::Borrowed(shorten(&rejected.reason)),
            }),
            left,
        };
        let message = Message::new(codec.encode_within(&body, REPORTS)?)
            .with_type(REPORT)
            .with_content_type(codec.content_type());
        Ok(self.to("report", message.with_ttl(TTL).transient()))
    }
}

/// Returns a message for a lock, which rejects it only if its node is down.
pub(super) fn probe(to: Address) -> Envelope {
    Envelope::new(to, Message::new("").with_type(PROBE).with_ttl(TTL).transient())
}

/// Two values can have the same version after a lost connection. Instances choose the higher ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub(super) version: u64,
    pub(super) id: String,
}

impl Version {
    pub(super) fn after(version: u64, id: String) -> Option<Self> {
        (version < MAX_VERSION).then(|| Self { version: version + 1, id })
    }

    /// Returns `None` if the message is not a value with a valid version.
    pub(super) fn of(message: &Message) -> Option<Self> {
        if !is_value(message) {
            return None;
        }
        let version = message.headers.get(headers::CONFIG_VERSION).and_then(HeaderValue::as_int)?;
        let version = u64::try_from(version).ok()?;
        let id = message.message_id.as_deref().unwrap_or_default().to_owned();
        (1..=MAX_VERSION).contains(&version).then_some(Self { version, id })
    }
}

pub(super) fn is_value(message: &Message) -> bool {
    message.message_type.as_deref() == Some(VALUE)
}

pub(super) fn is_request(message: &Message) -> bool {
    message.message_type.as_deref() == Some(ASK)
}

#[derive(Debug, Serialize, Deserialize)]
struct Body<'a> {
    instance: Cow<'a, str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rejected: Option<Rejected<'a>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "null_as_default")]
    left: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Rejected<'a> {
    version: u64,
    reason: Cow<'a, str>,
}

/// Returns the report and whether its instance has stopped, or `None` if invalid.
pub(super) fn read_report(message: &Message) -> Option<(ConfigReport, bool)> {
    if message.message_type.as_deref() != Some(REPORT) {
        return None;
    }
    let content_type = message.content_type.as_deref();
    let body: Body<'_> = Codec::decode_control(content_type, &message.body, REPORTS).ok()?;
    check_name_part("instance", &body.instance).ok()?;
    let is_version = |version: u64| version <= MAX_VERSION;
    let rejected = body.rejected.map(|rejected| Rejection {
        version: rejected.version,
        reason: shorten(&rejected.reason).to_owned(),
    });
    if !body.version.is_none_or(is_version)
        || !rejected.as_ref().is_none_or(|rejected| is_version(rejected.version))
    {
        return None;
    }
    let instance = body.instance.into_owned();
    Some((ConfigReport { instance, version: body.version, rejected }, body.left))
}
