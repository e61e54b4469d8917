//! The traits that a transport crate implements. Recovery, publishers and consumers use only these.
//!
//! # Example: a link that confirms each message
//!
//! ```
//! use std::sync::Arc;
//! use postrider_amqp::{PendingPublish, PublisherLink};
//! use postrider_core::Verdict;
//!
//! #[derive(Debug)]
//! struct LoopbackLink;
//!
//! impl PublisherLink for LoopbackLink {
//!     fn is_open(&self) -> bool {
//!         true
//!     }
//!
//!     fn publish(&self, message: &Arc<PendingPublish>) -> bool {
//!         message.resolve(Verdict::Accepted);
//!         true
//!     }
//! }
//! ```

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use postrider_core::{
    Address, Binding, Capabilities, Envelope, Error, ErrorKind, Exchange, Plan, Queue, QueueInfo,
    QueueKind, ReplyMode, Result, Topology,
};
use tokio::time::Instant;

use crate::{Argument, Client, ConnectionStatus, ConsumerState, PendingPublish, Version, closed};

/// The context of calls to the broker.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    /// The operation in error messages, for example `declare`.
    pub operation: &'static str,
    /// The deadline.
    pub deadline: Instant,
}

/// An existing queue.
#[derive(Debug, Clone)]
pub struct FoundQueue {
    /// The message and consumer counts.
    pub info: QueueInfo,
    /// The kind of the queue, if the protocol reports it.
    pub kind: Option<QueueKind>,
}

/// The flags and arguments of an existing queue.
#[derive(Debug, Clone)]
pub struct QueueProperties {
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    pub(crate) arguments: BTreeMap<String, Argument>,
}

impl QueueProperties {
    /// `arguments` have the names of RabbitMQ, and include `x-queue-type`.
    pub fn new(
        durable: bool,
        auto_delete: bool,
        arguments: impl IntoIterator<Item = (String, Argument)>,
    ) -> Self {
        Self { durable, auto_delete, arguments: arguments.into_iter().collect() }
    }
}

/// Opens connections to one broker.
#[async_trait]
pub trait Connector: fmt::Debug + Send + Sync + 'static {
    /// The name of the protocol in error messages.
    fn protocol(&self) -> &'static str;

    /// The time without data after which a connection counts as lost. With `None`, the default, or zero, the transport does
    /// not warn about a blocked runtime.
    fn heartbeat(&self) -> Option<Duration> {
        None
    }

    /// Opens a connection. `epoch` is its number, starting at 1.
    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>>;
}

/// Administrative calls to the broker, which return the broker's errors.
#[async_trait]
pub trait Administration: fmt::Debug + Send + Sync + 'static {
    /// Returns a queue; `None` if it does not exist.
    async fn find_queue(&self, call: Call, name: &str) -> Result<Option<FoundQueue>>;

    /// Returns the properties of an existing queue. Default: `None`, for protocols that cannot look them up.
    async fn queue_properties(&self, _call: Call, _name: &str) -> Result<Option<QueueProperties>> {
        Ok(None)
    }

    /// Whether an exchange exists.
    async fn has_exchange(&self, call: Call, name: &str) -> Result<bool>;

    /// As [`has_exchange`](Self::has_exchange), but the broker logs nothing if it exists. May need other permissions.
    async fn poll_exchange(&self, call: Call, name: &str) -> Result<bool> {
        self.has_exchange(call, name).await
    }

    /// Declares a queue.
    async fn declare_queue(
        &self,
        call: Call,
        queue: &Queue,
        arguments: Vec<(&'static str, Argument)>,
    ) -> Result<()>;

    /// Declares an exchange.
    async fn declare_exchange(&self, call: Call, exchange: &Exchange) -> Result<()>;

    /// Creates a binding.
    async fn bind(&self, call: Call, binding: &Binding) -> Result<()>;

    /// Whether a binding is known to exist. Default: false, for protocols that cannot look it up.
    async fn shows_binding(&self, _call: Call, _binding: &Binding) -> bool {
        false
    }

    /// Removes a binding.
    async fn unbind(&self, call: Call, binding: &Binding) -> Result<()>;

    /// Deletes a queue.
    async fn delete_queue(&self, call: Call, name: &str) -> Result<()>;

    /// Deletes an exchange.
    async fn delete_exchange(&self, call: Call, name: &str) -> Result<()>;

    /// Deletes the ready messages of a queue and returns their number.
    async fn purge(&self, call: Call, name: &str) -> Result<u64>;
}

/// A single connection to the broker.
#[async_trait]
pub trait Connection: Administration {
    /// The status of the connection.
    fn status(&self) -> &ConnectionStatus;

    /// The version of RabbitMQ; zero for other brokers.
    fn version(&self) -> Version;

    /// The capabilities of the broker over this protocol.
    fn capabilities(&self) -> Capabilities;

    /// Checks whether this broker supports an address.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`].
    fn check_address(&self, _operation: &'static str, _address: &Address) -> Result<()> {
        Ok(())
    }

    /// Checks whether this broker supports a message.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`].
    fn check_envelope(&self, operation: &'static str, envelope: &Envelope) -> Result<()> {
        self.check_address(operation, &envelope.address)
    }

    /// The error for declaring topology, if this broker does not support it.
    fn topology_refusal(&self, _operation: &'static str) -> Option<Error> {
        None
    }

    /// Checks that `topology` exists on a broker that does not support declaring it.
    async fn check_provisioned(&self, call: Call, _topology: &Topology) -> Result<Plan> {
        Err(self.topology_refusal(call.operation).unwrap_or_else(|| closed(call.operation)))
    }

    /// Checks whether a reply mode other than `ExclusiveQueue` is supported.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`].
    fn check_reply_mode(&self, mode: ReplyMode) -> Result<()>;

    /// Starts to consume, and calls [`ConsumerState::attached`]. The future is dropped if the consumer ends and the broker
    /// does not answer.
    async fn consume(self: Arc<Self>, call: Call, consumer: &Arc<ConsumerState>) -> Result<()>;

    /// Opens a link for a publisher with up to `window` unconfirmed messages.
    async fn open_publisher(
        self: Arc<Self>,
        call: Call,
        client: &Arc<Client>,
        window: usize,
    ) -> Result<Arc<dyn PublisherLink>>;

    /// Opens a link that accepts each message when it sends it. By default, the broker still confirms them.
    async fn open_unconfirmed_publisher(
        self: Arc<Self>,
        call: Call,
        client: &Arc<Client>,
        window: usize,
    ) -> Result<Arc<dyn PublisherLink>> {
        self.open_publisher(call, client, window).await
    }

    /// Replaces the OAuth 2 token of the connection. If the call is cancelled, the broker may have either token.
    ///
    /// # Errors
    ///
    /// Those of the broker. By default [`ErrorKind::Unsupported`], and the connection ends with its token.
    async fn renew_token(&self, call: Call, _token: &str) -> Result<()> {
        Err(Error::new(ErrorKind::Unsupported, call.operation, "the protocol cannot do that"))
    }

    /// Closes unused channels or sessions, in the background. The client calls this every few seconds. The default does
    /// nothing.
    fn close_spare(&self) {}

    /// Waits until all consumers of the connection have ended.
    async fn consumers_ended(&self);

    /// Closes the connection, within a time limit.
    async fn close(&self);

    /// Stops sending frames. The client calls this before it leaves a node without a majority.
    ///
    /// Cancelling a consumer there blocks its channel, which outlives the connection and receives messages again after the
    /// partition. The default does nothing, for connections that send nothing once they are lost.
    fn abandon(&self) {}
}

/// Sends the messages of one publisher at a time over one connection.
#[async_trait]
pub trait PublisherLink: fmt::Debug + Send + Sync + 'static {
    /// Whether messages can still be sent.
    fn is_open(&self) -> bool;

    /// Queues a message for sending; `false` if the link has ended. Pass its verdict to
    /// [`PendingPublish::resolve`].
    fn publish(&self, message: &Arc<PendingPublish>) -> bool;

    /// Whether senders should wait for [`drained`](Self::drained).
    fn is_congested(&self) -> bool {
        false
    }

    /// Waits until the link is not congested, or has ended. Cancellation safe.
    async fn drained(&self) {}

    /// Whether an exchange exists. Only for protocols in which a missing one affects other
    /// messages.
    async fn has_exchange(&self, _call: Call, _name: &str) -> Result<bool> {
        Ok(true)
    }

    /// Whether [`has_exchange`](Self::has_exchange) is not needed.
    fn is_exchange_verified(&self, _name: &str) -> bool {
        true
    }

    /// Ends the link when all messages have their verdicts.
    fn close(&self) {}
}
