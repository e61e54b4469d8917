use postrider_core::{
    Capabilities, Delay, Envelope, Error, ErrorKind, HeaderValue, Headers, Queue, QueueKind,
    Result, Verdict, amqp_rules,
};

use crate::connection::Connection;

/// Makes the in-memory broker refuse what RabbitMQ 4.3 refuses over a protocol, with the same [`ErrorKind`].
///
/// Set it in the URL of a connection, or with [`Broker::set_strictness`](crate::Broker::set_strictness). It also applies to
/// the messages of an outbox or a schedule.
///
/// # Example
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), postrider_core::Error> {
/// use std::time::Duration;
/// use postrider_core::{Address, Envelope, ErrorKind, Message, PublisherOptions, Transport};
/// use postrider_transport_inmemory::InMemory;
///
/// let transport = InMemory::connect("memory://?strict=amqp")?;
/// let publisher = transport.publisher(PublisherOptions::default()).await?;
///
/// let minute = Duration::from_secs(60);
/// let expiring = Envelope::new(Address::queue("orders"), Message::new("1").with_ttl(minute));
/// let sent = publisher.send(expiring.after(minute)).await;
/// assert_eq!(sent.unwrap_err().kind(), ErrorKind::Unsupported);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Strictness {
    /// As over `amqp://`. In a URL: `memory://?strict=amqp`. It refuses:
    ///
    /// - a delay together with a time to live, or with further queues in `CC` or `BCC`
    /// - an exclusive consumer of a quorum queue
    /// - an auto-delete quorum queue
    /// - a header `CC` or `BCC` that is not a list
    Amqp091,
    /// As over `amqp10://`. In a URL: `memory://?strict=amqp10`. It refuses:
    ///
    /// - a delay together with a time to live, or with further queues in `CC` or `BCC`
    /// - any exclusive consumer
    /// - a list or map in a header that does not begin with `x-`
    /// - a message that exceeds 16 MiB together with its properties
    /// - queues and exchanges named `.` or `..`
    /// - an auto-delete quorum queue
    /// - a header `x-cc` that is not a list of texts
    Amqp10,
}

impl Strictness {
    /// Returns the verdict of RabbitMQ if it cannot read the further routing keys of a message.
    pub(crate) fn refusal(self, headers: &Headers) -> Option<Verdict> {
        match self {
            Self::Amqp091 => {
                let is_malformed =
                    |name: &&str| headers.get(name).is_some_and(|it| it.as_list().is_none());
                let name = ["CC", "BCC"].into_iter().find(is_malformed)?;
                // RabbitMQ closes the channel without identifying the message.
                Some(Verdict::Unknown(format!("the header {name} must be a list").into()))
            }
            Self::Amqp10 => {
                let is_text = |key: &HeaderValue| key.as_text().is_some();
                let is_valid =
                    headers.get("x-cc")?.as_list().is_some_and(|keys| keys.iter().all(is_text));
                (!is_valid)
                    .then(|| Verdict::Rejected("the header x-cc must be a list of texts".into()))
            }
        }
    }

    /// Outboxes check their messages against the capabilities, long before a publisher receives them.
    pub(crate) fn restrict(self, capabilities: &mut Capabilities) {
        capabilities.delayed_publish = Delay::Queues;
        capabilities.browsing = false;
        if self == Self::Amqp10 {
            amqp_rules::restrict_to_amqp10(capabilities);
        }
    }
}

impl Connection {
    pub(crate) fn check_envelope(&self, envelope: &Envelope) -> Result<()> {
        envelope.check("publish", self.capabilities())?;
        match (self.strictness(), self.capabilities().max_message_size) {
            (Some(Strictness::Amqp10), Some(max)) => {
                amqp_rules::check_amqp10_size("publish", envelope, max)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn check_managed_name(&self, operation: &'static str, name: &str) -> Result<()> {
        match self.strictness() {
            Some(Strictness::Amqp10) => amqp_rules::check_amqp10_name(operation, name),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_auto_delete(&self, queue: &Queue) -> Result<()> {
        if self.strictness().is_none() || !queue.auto_delete || queue.kind == QueueKind::Classic {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Invalid, "declare", "only classic queues can be auto-delete")
            .with_context("queue", queue.name.clone())
            .with_context("argument", "auto_delete"))
    }

    pub(crate) fn check_exclusive_consumer(&self, queue: &str) -> Result<()> {
        if self.strictness().is_none() {
            return Ok(());
        }
        let kind = self.broker().shared().registry().queue(queue).map(|queue| queue.spec.kind);
        amqp_rules::check_exclusive_consumer(queue, kind, self.capabilities())
    }
}
