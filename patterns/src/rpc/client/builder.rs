//! By default the reply queue has a new name on each connection: the broker keeps the previous one
//! locked until it notices that the connection is broken. Direct reply-to is not the default,
//! because the broker drops replies when the client has no credit, and accepts replies to clients
//! that are gone.

use std::{
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use futures_util::{StreamExt, stream::BoxStream};
use postrider_core::{
    Error, ErrorKind, Escaped, PublisherOptions, Replies, ReplyMode, ReplyOptions, Result,
    Transport, TransportEvent, clamp_setting,
};

use super::{
    RpcClient, availability::AvailabilityCache, call_options::MAX_TIMEOUT,
    control_sender::ControlSender, pending_calls::PendingCalls,
    published_results::PublishedResults, request_reply::Inner, standby_probe::StandbyProbe,
};
use crate::{
    background,
    io::{Need, SentRoutes, standby},
    message::well_formed,
    middleware::{Defaults, PublisherMiddleware, around_publisher},
    rpc::shortcut::Shortcut,
    rpc::{check_limits, unconfirmed},
    telemetry::System,
};

/// Configures an [`RpcClient`].
#[derive(Debug, Clone)]
#[must_use = "call connect"]
pub struct RpcClientBuilder {
    transport: Arc<dyn Transport>,
    name: String,
    timeout: Duration,
    max_in_flight: usize,
    reply_mode: Option<ReplyMode>,
    confirms: bool,
    published_results: bool,
    middleware: Vec<Arc<dyn PublisherMiddleware>>,
}

impl RpcClientBuilder {
    pub(super) fn new(transport: &Arc<dyn Transport>) -> Self {
        Self {
            transport: Arc::clone(transport),
            name: "client".to_owned(),
            timeout: Duration::from_secs(30),
            max_in_flight: 10_000,
            reply_mode: None,
            confirms: true,
            published_results: false,
            middleware: Vec::new(),
        }
    }

    /// Sets the name of the client. It is part of the name of the reply queue, and the scope of
    /// idempotency keys: clients with the same name share them. Default: `client`.
    ///
    /// Use the same name in all instances of a program, so that one instance can repeat the call of another.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets the timeout of calls, at most a day. Default: 30 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout =
            clamp_setting("RpcClientBuilder::timeout", timeout, Duration::ZERO..=MAX_TIMEOUT);
        self
    }

    /// Sets the maximum number of calls in flight. Further calls fail with
    /// [`RpcError::Throttled`](crate::RpcError::Throttled). Default: 10,000.
    pub fn max_in_flight(mut self, calls: usize) -> Self {
        self.max_in_flight = calls;
        self
    }

    /// Sets how replies are received. Default: [`ReplyMode::TemporaryQueue`], or
    /// [`ReplyMode::ExclusiveQueue`] if the transport supports no other. With a provisioned topology, the default is
    /// [`ReplyMode::Direct`] if the transport supports that.
    ///
    /// [`Capabilities::reply_mode`](postrider_core::Capabilities::reply_mode) is the most efficient
    /// mode of a broker. With [`ReplyMode::Direct`], the broker drops replies if too many are
    /// unacknowledged. The limit is twice [`max_in_flight`](Self::max_in_flight), at most 65,535.
    pub fn reply_mode(mut self, mode: ReplyMode) -> Self {
        self.reply_mode = Some(mode);
        self
    }

    /// Lets a [`CommandBus`](crate::CommandBus) with this client call services that ignore `reply_to`, and only publish
    /// results to the exchange of commands with a routing key `results.*`. Default: off.
    ///
    /// The client then sends commands as JSON, whatever its codec. It binds a queue of its own to the exchange, which
    /// receives the results of all callers. Results for others are dropped.
    ///
    /// - The client accepts the first result that arrives. If the foreign service also publishes refusals for commands that your
    ///   Rust services handle, send those commands with a separate client.
    /// - A result with `success: false` and no error headers becomes [`RpcError::Failed`](crate::RpcError::Failed) with the class
    ///   `Unknown`.
    /// - Mark a command as `idempotent` only if the foreign service recognises a repeated `command_id`.
    pub fn published_results(mut self) -> Self {
        self.published_results = true;
        self
    }

    /// Sets whether the broker confirms requests. Default: true.
    ///
    /// Without confirms, calls cost the broker less, but it no longer reports a request that it drops. A call to a service
    /// with a full queue then fails with [`TimedOut`](crate::RpcError::TimedOut), not at once with
    /// [`Throttled`](crate::RpcError::Throttled). Requests above 64 KiB and requests to all servers are always confirmed.
    /// See also [`RpcServer::confirms`](crate::RpcServer::confirms).
    pub fn confirms(mut self, confirms: bool) -> Self {
        self.confirms = confirms;
        self
    }

    /// Adds a middleware for requests. The first one added is the outermost.
    pub fn with(mut self, middleware: impl PublisherMiddleware) -> Self {
        self.middleware.push(Arc::new(middleware));
        self
    }

    fn check(&self) -> Result<()> {
        let why = if self.max_in_flight == 0 {
            "max_in_flight must be at least 1"
        } else if self.timeout.is_zero() {
            "the timeout must not be zero"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "connect", why).with_context("client", &*self.name))
    }

    /// Creates the client, and by default its reply queue. Cancellation safe: the queue may then
    /// remain until the connection is closed.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if the timeout, the number of calls or the size of bodies is zero
    /// - [`ErrorKind::Unsupported`] if the transport does not support the reply mode
    /// - the errors of [`Transport::replies`] and [`Transport::publisher`]
    pub async fn connect(self) -> Result<RpcClient> {
        self.check()?;
        let transport = self.transport;
        let Defaults { naming, codec, limits, .. } = Defaults::of(&transport);
        check_limits("connect", limits)?;
        let id = transport.env().new_id().to_string();
        let queue = naming.reply_queue(&self.name, &id);
        let mode = self.reply_mode.unwrap_or(match transport.capabilities().reply_mode {
            ReplyMode::ExclusiveQueue => ReplyMode::ExclusiveQueue,
            // It needs no configure permission.
            ReplyMode::Direct if transport.capabilities().provisioned => ReplyMode::Direct,
            _ => ReplyMode::TemporaryQueue,
        });
        if mode != ReplyMode::Direct {
            Need::RPC_CLIENT.check(&*transport)?;
        }
        // The queue is deleted with the connection, so an unacknowledged reply would not be delivered again.
        let mut options = ReplyOptions::new(queue.clone()).with_mode(mode).auto_ack().replaceable();
        if mode == ReplyMode::Direct {
            let room = u16::try_from(self.max_in_flight.saturating_mul(2)).unwrap_or(u16::MAX);
            options.prefetch = room.max(options.prefetch);
        }
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let unconfirmed = unconfirmed::publisher(&*transport, self.confirms).await?;
        // Before the reply queue is declared, so that no lost connection is missed.
        let events = transport.events();
        let replies = transport.replies(options).await?;
        let address = replies.address().clone();
        let pending = Arc::new(PendingCalls::new(transport.env().clone(), self.max_in_flight));
        let mut results = None;
        if self.published_results {
            let queue = format!("{queue}.results");
            results = Some(PublishedResults::start(&transport, &naming, queue, &pending).await?);
        }
        let control = Arc::new(ControlSender::new(
            Arc::clone(&transport),
            Arc::clone(&publisher),
            naming.clone(),
            address.clone(),
        ));
        let availability = AvailabilityCache::new(
            Arc::clone(&transport),
            Arc::clone(&publisher),
            Arc::clone(&control),
            StandbyProbe::new(Arc::clone(&transport), naming.clone(), address.clone()),
        );
        let with_middleware =
            |publisher| around_publisher(&*transport, &self.middleware, publisher);
        let calls = Arc::clone(&pending);
        let shortcut = with_middleware(Arc::new(Shortcut {
            transport: Arc::clone(&transport),
            broker: Arc::clone(&publisher),
            caller: Arc::new(move |reply| _ = calls.deliver(reply)),
        }));
        let (publisher, unconfirmed) =
            (with_middleware(publisher), unconfirmed.map(with_middleware));
        let receive = receive(
            replies,
            queue,
            events,
            Arc::clone(&pending),
            Arc::clone(&control),
            availability.clone(),
        );
        let task = background::spawn(receive);
        Ok(RpcClient {
            inner: Arc::new(Inner {
                sent: SentRoutes::of(&transport),
                system: System::of(&*transport),
                transport,
                publisher,
                unconfirmed,
                shortcut,
                pending,
                control,
                availability,
                name: self.name,
                naming,
                address,
                results,
                watches: [OnceLock::new(), OnceLock::new()],
                codec,
                limits,
                timeout: self.timeout,
                retries: AtomicU64::new(0),
                _replies: task,
            }),
        })
    }
}

async fn receive(
    mut replies: Replies,
    queue: String,
    mut events: BoxStream<'static, TransportEvent>,
    pending: Arc<PendingCalls>,
    control: Arc<ControlSender>,
    availability: AvailabilityCache,
) {
    let mut has_events = true;
    let address = replies.address().clone();
    let mut current_address = None;
    let cause = loop {
        tokio::select! {
            // Received replies are delivered before a lost connection ends the remaining calls.
            biased;
            reply = replies.recv() => match reply {
                Some(Ok(reply)) => {
                    let Some(reply) = well_formed(reply) else { continue };
                    if let Some(key) = standby::key_of_pong(reply.message()) {
                        availability.set_up(key);
                    } else if !pending.deliver(reply.envelope()) {
                        control.cancel_stream(reply.message());
                    }
                    reply.ack();
                }
                Some(Err(error)) => break error.to_string(),
                None => break "the transport was closed".to_owned(),
            },
            event = events.next(), if has_events => match event {
                Some(TransportEvent::Lost { cause }) => {
                    pending.fail_sent(&format!("the connection was lost: {cause}"));
                }
                Some(TransportEvent::Missed { .. }) => {
                    pending.fail_sent("the connection may have been lost");
                }
                Some(TransportEvent::ResourceRestored { entity }) if entity.contains(&queue) => {
                    pending.fail_sent("the reply queue was deleted");
                }
                Some(_) => {}
                None => has_events = false,
            },
            // The reply queue may be lost without its connection.
            changed = address.changed(current_address.as_deref()) => {
                if current_address.is_some() {
                    pending.fail_sent("the reply queue was lost");
                }
                current_address = changed;
            }
        }
    };
    tracing::debug!(cause = %Escaped(&cause), "client receives no more replies");
    pending.close(&cause);
}
