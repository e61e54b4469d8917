//! The socket of a connection. lapin uses it for everything except messages, acknowledgements and confirms.
//!
//! lapin closes the connection if it cannot represent a message, and wakes several threads for each one.
//!
//! ```text
//! socket ── reader ──┬── messages and confirms ──> ChannelHandler
//!                    └── other frames ───────────> lapin
//! socket <─ OutgoingBytes <── frames of lapin, consumers and publishers
//! ```

mod lapin_stream;
mod reader;
mod refusals;

use std::{
    collections::HashMap,
    fmt, io,
    sync::{Arc, Mutex, OnceLock, PoisonError, RwLock},
    time::Duration,
};

use bytes::BytesMut;
use postrider_amqp::{ConnectionStatus, OutgoingBytes, Stream, Version};
use postrider_core::{Env, Message};
use tokio::io::split;
use tokio_util::sync::CancellationToken;

use lapin_stream::Incoming;
pub(crate) use lapin_stream::{LapinRuntime, LapinStream, disable_logs};
use refusals::{Refusal, Refusals};

use crate::codec::HEARTBEAT;

#[derive(Debug)]
pub(crate) struct RawDelivery {
    pub(crate) tag: u64,
    pub(crate) redelivered: bool,
    pub(crate) exchange: String,
    pub(crate) routing_key: String,
    pub(crate) message: Message,
    /// Why a part of the message was left out.
    pub(crate) problem: Option<String>,
}

/// The reader calls these methods, so they must not block.
pub(crate) trait ChannelHandler: fmt::Debug + Send + Sync + 'static {
    /// Buffers a delivery until [`flush`](Self::flush).
    fn deliver(&self, _delivery: RawDelivery) {}

    /// Called when no more deliveries are available for now.
    fn flush(&self) {}

    /// The broker cancelled the consumer.
    fn cancelled(&self) {}

    /// The broker returned an unroutable message.
    fn returned(&self, _message: &Message, _publish_id: Option<u64>) {}

    /// The broker confirmed or rejected a message, or all up to it if `multiple`.
    fn confirmed(&self, _tag: u64, _multiple: bool, _is_accepted: bool) {}

    fn closed(&self, code: u16, text: &str);

    fn lost(&self);
}

/// Handlers by channel.
#[derive(Debug, Default)]
struct Channels(RwLock<HashMap<u16, Arc<dyn ChannelHandler>>>);

impl Channels {
    fn get(&self, channel: u16) -> Option<Arc<dyn ChannelHandler>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&channel).cloned()
    }

    fn set(&self, channel: u16, handler: Option<Arc<dyn ChannelHandler>>) {
        let mut handlers = self.0.write().unwrap_or_else(PoisonError::into_inner);
        match handler {
            Some(handler) => handlers.insert(channel, handler),
            None => handlers.remove(&channel),
        };
    }

    fn take_all(&self) -> Vec<Arc<dyn ChannelHandler>> {
        let mut handlers = self.0.write().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *handlers).into_values().collect()
    }
}

/// The first bytes of the server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Greeting {
    /// AMQP 0.9.1, with the version of RabbitMQ if it is known.
    Amqp091(Option<Version>),
    /// Another protocol, with an error message.
    Other(&'static str),
}

pub(crate) struct Wire {
    outgoing: Arc<OutgoingBytes>,
    channels: Arc<Channels>,
    refusals: Arc<Refusals>,
    greeting: Arc<OnceLock<Greeting>>,
    /// The error of a socket that failed before the greeting.
    failure: Arc<Mutex<Option<io::Error>>>,
    closing: CancellationToken,
    lapin: Arc<Incoming>,
}

impl fmt::Debug for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wire").finish_non_exhaustive()
    }
}

impl Wire {
    /// Returns the stream for lapin. Ends `status` when the socket ends or receives nothing for `timeout`.
    pub(crate) fn start(
        socket: Box<dyn Stream>,
        status: Arc<ConnectionStatus>,
        timeout: Option<Duration>,
        env: Env,
    ) -> (Arc<Self>, LapinStream) {
        let (read, write) = split(socket);
        let outgoing = OutgoingBytes::start(write);
        let closing = CancellationToken::new();
        let stream = LapinStream::new(outgoing.clone(), closing.clone());
        let wire = Arc::new(Self {
            refusals: Refusals::new(outgoing.clone()),
            outgoing,
            channels: Arc::default(),
            greeting: Arc::default(),
            failure: Arc::default(),
            closing,
            lapin: stream.incoming().clone(),
        });
        let reader = reader::Reader::new(&wire, status, stream.incoming().clone(), env);
        tokio::spawn(reader.run(read, timeout, wire.closing.clone()));
        (wire, stream)
    }

    /// Sends two heartbeats in each `timeout` that was agreed with the broker.
    pub(crate) fn send_heartbeats(&self, timeout: Duration) -> io::Result<()> {
        // The reader notices a silent broker. lapin would take a blocked reader for one.
        let lapin = self.lapin.clone();
        self.outgoing.send_heartbeats(&HEARTBEAT, timeout / 2, move || lapin.push(&HEARTBEAT))
    }

    /// Takes the error of a socket that failed before the greeting, for example after a rejected client certificate.
    pub(crate) fn take_failure(&self) -> Option<io::Error> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn greeting(&self) -> Option<Greeting> {
        self.greeting.get().copied()
    }

    pub(crate) fn set_handler(&self, channel: u16, handler: Arc<dyn ChannelHandler>) {
        self.channels.set(channel, Some(handler));
    }

    /// Call it when the channel is closed.
    pub(crate) fn remove_handler(&self, channel: u16) {
        self.channels.set(channel, None);
    }

    /// Call this before sending a request that the broker may refuse.
    pub(crate) fn expect_refusal(&self, channel: u16) -> Refusal<'_> {
        self.refusals.expect(channel)
    }

    /// Queues whole frames for writing.
    pub(crate) fn write<T>(&self, write: impl FnOnce(&mut BytesMut) -> T) -> T {
        self.outgoing.append(write)
    }

    pub(crate) const fn outgoing(&self) -> &Arc<OutgoingBytes> {
        &self.outgoing
    }

    pub(crate) fn close(&self) {
        self.closing.cancel();
        self.outgoing.close();
        self.lapin.abort();
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.close();
    }
}
