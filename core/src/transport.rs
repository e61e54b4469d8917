use std::{any::Any, borrow::Cow, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{future::BoxFuture, stream::BoxStream};
use percent_encoding::percent_decode_str;

use crate::{
    Capabilities, Consumer, ConsumerOptions, Env, Error, ErrorKind, Exchange, Existing, Health,
    Plan, Publisher, PublisherOptions, Queue, QueueInfo, Replies, ReplyOptions, Result, Topology,
    TransportEvent, browse::Browser, recording::Recording,
};

/// A connection to one broker, which is restored when it is lost.
///
/// Use it as `Arc<dyn Transport>` to select the broker at run time. Dropping the transport, its publishers and its
/// consumers closes the connection without draining.
///
/// All operations can fail with [`Unavailable`](crate::ErrorKind::Unavailable), and after
/// [`close`](Self::close) with [`Closed`](crate::ErrorKind::Closed).
#[async_trait]
pub trait Transport: Any + fmt::Debug + Send + Sync {
    /// The URL of the broker, without the password.
    fn url(&self) -> &str;

    /// The namespace of the queues and exchanges within the broker, the same for all nodes and users.
    ///
    /// Default: that of the [inner](Self::inner) transport, or else the path of the URL, or `/` without one. The name of
    /// an in-memory broker counts as a path.
    fn virtual_host(&self) -> String {
        self.inner().map_or_else(|| virtual_host(self.url()), Transport::virtual_host)
    }

    /// The kind of the broker, as the attribute `messaging.system` of OpenTelemetry.
    ///
    /// By default that of the [inner](Self::inner) transport. Without one, it is `rabbitmq` for AMQP with
    /// [topology](Capabilities::topology), `amqp` without it, and else the scheme of the [URL](Self::url).
    fn messaging_system(&self) -> Cow<'static, str> {
        if let Some(inner) = self.inner() {
            return inner.messaging_system();
        }
        match self.url().split_once("://").map_or("unknown", |(scheme, _)| scheme) {
            "amqp" | "amqps" | "amqp10" | "amqp10s" => {
                if self.capabilities().topology { "rabbitmq" } else { "amqp" }.into()
            }
            "memory" => "memory".into(),
            scheme => scheme.to_owned().into(),
        }
    }

    /// The source of time, random numbers and IDs.
    fn env(&self) -> &Env;

    /// The features that the transport and the broker support.
    fn capabilities(&self) -> &Capabilities;

    /// Returns the steps that [`declare`](Self::declare) would take.
    ///
    /// # Errors
    ///
    /// If the broker cannot be queried. Conflicts are part of the plan.
    async fn plan(&self, topology: &Topology) -> Result<Plan>;

    /// Creates the missing parts of `topology`. After a lost connection, the transport restores exclusive, auto-delete
    /// and expiring queues, and temporary exchanges. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// - [`Mismatch`](crate::ErrorKind::Mismatch): a queue or exchange exists with different
    ///   arguments
    /// - [`Locked`](crate::ErrorKind::Locked): a queue is exclusive to another connection
    /// - [`NotFound`](crate::ErrorKind::NotFound): an end of a binding does not exist, or a part of a
    ///   [provisioned](Capabilities::provisioned) topology
    /// - [`Invalid`](crate::ErrorKind::Invalid): the topology violates a rule of the broker
    /// - [`Unauthorized`](crate::ErrorKind::Unauthorized): a name is reserved for the broker
    async fn declare(&self, topology: &Topology) -> Result<()>;

    /// Returns the queue with the name of `wanted` as it exists, and prepares the transport to consume it. Creates nothing.
    /// If its arguments are [hidden](Existing::Hidden), the transport assumes those of `wanted`. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Locked`](ErrorKind::Locked) as for [`declare`](Self::declare). By default, this calls the [inner](Self::inner)
    /// transport, and is [`Unsupported`](ErrorKind::Unsupported) without one.
    async fn adopt_queue(&self, wanted: &Queue) -> Result<Existing<Queue>> {
        self.inner().ok_or_else(cannot_adopt)?.adopt_queue(wanted).await
    }

    /// As [`adopt_queue`](Self::adopt_queue), for an exchange, which may have a reserved name such as `amq.topic`.
    ///
    /// # Errors
    ///
    /// As [`adopt_queue`](Self::adopt_queue).
    async fn adopt_exchange(&self, wanted: &Exchange) -> Result<Existing<Exchange>> {
        self.inner().ok_or_else(cannot_adopt)?.adopt_exchange(wanted).await
    }

    /// Returns whether an exchange exists. Creates nothing, and is cheap enough to poll. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Unauthorized`](ErrorKind::Unauthorized) if the user may not look it up. Over AMQP 1.0, that needs the permission to
    /// publish to it. By default, this calls the [inner](Self::inner) transport, and is
    /// [`Unsupported`](ErrorKind::Unsupported) without one.
    async fn has_exchange(&self, name: &str) -> Result<bool> {
        let why = "this transport cannot look up exchanges";
        let unsupported = || Error::new(ErrorKind::Unsupported, "has_exchange", why);
        self.inner().ok_or_else(unsupported)?.has_exchange(name).await
    }

    /// Deletes the bindings, queues and exchanges of `topology`, including messages. Missing ones
    /// are ignored.
    ///
    /// Not cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Locked`](crate::ErrorKind::Locked) as for [`declare`](Self::declare).
    async fn remove(&self, topology: &Topology) -> Result<()>;

    /// Returns the message and consumer counts of a queue; `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// [`Locked`](crate::ErrorKind::Locked) as for [`declare`](Self::declare).
    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>>;

    /// Deletes the ready messages of a queue and returns their number. Unsettled deliveries are
    /// kept.
    ///
    /// Not cancellation safe.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::ErrorKind::NotFound), [`Locked`](crate::ErrorKind::Locked).
    async fn purge(&self, queue: &str) -> Result<u64>;

    /// Returns the means to read queues without consuming them. Use it only with the capability
    /// [`browsing`](Capabilities::browsing).
    ///
    /// Default: `None`, also for a decorator, because messages must not bypass it. A decorator that changes neither names
    /// nor deliveries should return the browser of its inner transport.
    fn browser(&self) -> Option<&dyn Browser> {
        None
    }

    /// Opens a publisher.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) if an option is out of range.
    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>>;

    /// Returns a publisher that commits a record with each message that a queue accepts, if the broker is in the database of
    /// `recording`. The default does not follow [`inner`](Self::inner), because messages must not bypass a decorator.
    ///
    /// After the verdict `Rejected` or `Unroutable`, it refuses all further messages, so that none overtakes the refused one.
    #[doc(hidden)]
    fn recording_publisher(
        &self,
        _options: PublisherOptions,
        _recording: Arc<dyn Recording>,
    ) -> Option<Arc<dyn Publisher>> {
        None
    }

    /// Whether a message for a consumer on this connection may be handed to it directly. A decorator must not forward it.
    #[doc(hidden)]
    fn may_be_bypassed(&self) -> bool {
        false
    }

    /// Starts to consume a queue. Cancellation safe: the consumer is stopped.
    ///
    /// # Errors
    ///
    /// - [`NotFound`](crate::ErrorKind::NotFound): the queue does not exist
    /// - [`Locked`](crate::ErrorKind::Locked): another connection or consumer uses the queue
    ///   exclusively
    /// - [`Invalid`](crate::ErrorKind::Invalid): an option is out of range
    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer>;

    /// Starts to receive replies to requests. Cancellation safe: the consumer is stopped.
    ///
    /// # Errors
    ///
    /// [`Unsupported`](crate::ErrorKind::Unsupported) for the reply mode, and the errors of
    /// [`declare`](Self::declare) and [`consumer`](Self::consumer).
    async fn replies(&self, options: ReplyOptions) -> Result<Replies> {
        Replies::by_exclusive_queue(self, options).await
    }

    /// Subscribes to future events.
    fn events(&self) -> BoxStream<'static, TransportEvent>;

    /// Returns a stream that yields after a queue, exchange or binding may have been deleted, by any client.
    ///
    /// Default: `None`, for brokers that do not report this. Patterns then poll for their dead-letter queues.
    fn deletions(&self) -> Option<BoxStream<'static, ()>> {
        None
    }

    /// Returns the transport that this one wraps. Default: `None`.
    ///
    /// A decorator must implement it. Otherwise it would hide a prefix, a tenant or middleware, and so no pattern starts on it.
    fn inner(&self) -> Option<&dyn Transport> {
        None
    }

    /// Returns the current health.
    fn health(&self) -> Health;

    /// Returns a future that waits up to `deadline` until the process can end without repeating or losing a message. The
    /// transport stays open. The future does nothing until it is polled, and is cancellation safe.
    ///
    /// It waits for the verdicts of the messages that were sent before. It also waits for each dropped consumer whose
    /// deliveries are all settled, until the broker has those settlements and the prefetched messages. If such a consumer
    /// loses its connection, the transport sends [`TransportEvent::UnconfirmedSettlements`] before the future completes.
    ///
    /// Default: the future of the [inner](Self::inner) transport, or else `None`, if the transport does not support this.
    ///
    /// # Errors
    ///
    /// The error message names the unfinished work.
    ///
    /// - [`TimedOut`](ErrorKind::TimedOut): something was pending at the deadline
    /// - [`Unknown`](ErrorKind::Unknown): a message got that verdict
    fn flush_pending(&self, deadline: Duration) -> Option<BoxFuture<'_, Result<()>>> {
        self.inner()?.flush_pending(deadline)
    }

    /// Stops consumers, waits up to `deadline` for unsettled deliveries and unconfirmed messages,
    /// and closes the connection. Handlers can publish while it waits. If the broker does not
    /// respond, closing takes up to three more seconds. A second call returns immediately.
    ///
    /// If the future is dropped, consumers are stopped, but the connection stays open until the
    /// transport is dropped.
    ///
    /// # Errors
    ///
    /// [`TimedOut`](crate::ErrorKind::TimedOut) if something was pending at the deadline. The
    /// transport is closed anyway.
    async fn close(&self, deadline: Duration) -> Result<()>;
}

fn cannot_adopt() -> Error {
    let why = "this transport cannot read the arguments of queues and exchanges";
    Error::new(ErrorKind::Unsupported, "adopt", why)
}

fn virtual_host(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    let path = rest.split_once('/').map_or("", |(_, path)| path);
    match if scheme == "memory" { rest } else { path } {
        "" => "/".to_owned(),
        name => percent_decode_str(name).decode_utf8_lossy().into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_virtual_host_does_not_depend_on_node_user_or_protocol() {
        for url in ["amqp://a", "amqps://u@[::1]:5671/%2f", "amqp10://b:1/?x=a/b", "memory://"] {
            assert_eq!(virtual_host(url), "/", "{url}");
        }
        for url in ["amqp://u@a:1/a%20b", "amqp10://b/a b?heartbeat=1", "memory://a b"] {
            assert_eq!(virtual_host(url), "a b", "{url}");
        }
    }
}
