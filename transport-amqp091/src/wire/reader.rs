//! Reads frames and forwards them to channel handlers or to lapin.

use std::{
    collections::{HashMap, HashSet},
    io,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use postrider_amqp::{ConnectionStatus, Stream, Version};
use postrider_core::{Env, HeaderValue};
use tokio::{
    io::{AsyncReadExt, ReadHalf},
    time::timeout_at,
};
use tokio_util::sync::CancellationToken;

use super::{
    ChannelHandler, Channels, Greeting, RawDelivery, Refusals, Wire, lapin_stream::Incoming,
};
use crate::codec::{Content, FRAME_END, FrameHeader, METHOD, Method, read_content, read_table};

const READ_SIZE: usize = 64 * 1024;

/// Smaller bodies are copied, so that they do not keep a whole read buffer in memory.
const MAX_COPIED_BODY: usize = 16 * 1024;

/// RabbitMQ sends frames of up to 128 KiB by default.
const MAX_FRAME: usize = 16 * 1024 * 1024;

/// RabbitMQ checks twice per heartbeat whether it has sent anything since the last check. A healthy broker can therefore
/// be silent for a whole heartbeat, and its next frame needs time to arrive.
const HEARTBEAT_MARGIN: Duration = Duration::from_secs(1);

const ACCESS_REFUSED: u16 = 403;

/// The reply code of an internal error of the broker.
const INTERNAL_ERROR: u16 = 541;

/// The first byte of a TLS alert, which a server sends if it expects TLS.
const TLS_ALERT: u8 = 21;

/// The maximum memory that is allocated for a body before it arrives.
const MAX_RESERVED_BODY: usize = 1024 * 1024;

#[derive(Debug)]
enum MessageMethod {
    Deliver { tag: u64, redelivered: bool, exchange: String, routing_key: String },
    Return,
}

#[derive(Debug)]
struct Partial {
    method: MessageMethod,
    content: Option<Content>,
    body: BytesMut,
}

pub(super) struct Reader {
    channels: Arc<Channels>,
    greeting: Arc<OnceLock<Greeting>>,
    failure: Arc<Mutex<Option<io::Error>>>,
    status: Arc<ConnectionStatus>,
    lapin: Arc<Incoming>,
    partial: HashMap<u16, Partial>,
    closed_by_broker: HashSet<u16>,
    /// The tag of the consumer that each channel has cancelled last, until it has a new one.
    cancelled: HashMap<u16, Vec<u8>>,
    refusals: Arc<Refusals>,
    /// Channels that were opened again after a refusal, until the broker confirms that.
    reopening: HashSet<u16>,
    /// The handler to flush, with its channel.
    current: Option<(u16, Arc<dyn ChannelHandler>)>,
    env: Env,
}

impl Reader {
    pub(super) fn new(
        wire: &Wire,
        status: Arc<ConnectionStatus>,
        lapin: Arc<Incoming>,
        env: Env,
    ) -> Self {
        Self {
            channels: wire.channels.clone(),
            greeting: wire.greeting.clone(),
            failure: wire.failure.clone(),
            status,
            lapin,
            partial: HashMap::new(),
            closed_by_broker: HashSet::new(),
            cancelled: HashMap::new(),
            refusals: wire.refusals.clone(),
            reopening: HashSet::new(),
            current: None,
            env,
        }
    }

    /// Reads until the socket ends or receives nothing for `timeout`, or until `closing` is cancelled.
    pub(super) async fn run(
        mut self,
        mut socket: ReadHalf<Box<dyn Stream>>,
        timeout: Option<Duration>,
        closing: CancellationToken,
    ) {
        let cause = tokio::select! {
            cause = self.read(&mut socket, timeout) => cause,
            () = closing.cancelled() => "the connection was closed".to_owned(),
        };
        self.status.set_cause(cause);
        self.status.end();
        self.lapin.end();
        for handler in self.channels.take_all() {
            handler.lost();
        }
    }

    async fn read(
        &mut self,
        socket: &mut ReadHalf<Box<dyn Stream>>,
        timeout: Option<Duration>,
    ) -> String {
        let mut bytes = BytesMut::new();
        loop {
            bytes.reserve(READ_SIZE);
            let reading = socket.read_buf(&mut bytes);
            let read = match timeout {
                Some(timeout) => {
                    timeout_at(self.env.now() + timeout + HEARTBEAT_MARGIN, reading).await
                }
                None => Ok(reading.await),
            };
            match read {
                Ok(Ok(0)) => return "the broker closed the connection".to_owned(),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    let cause = format!("the connection failed: {error}");
                    if self.greeting.get().is_none() {
                        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                    }
                    return cause;
                }
                Err(_) => return "the broker sent nothing within the heartbeat timeout".to_owned(),
            }
            if let Some(why) = self.check_greeting(&bytes) {
                return why.to_owned();
            }
            if let Err(error) = self.handle_frames(&mut bytes) {
                return format!("the broker sent an invalid frame: {error}");
            }
            self.flush();
        }
    }

    fn flush(&mut self) {
        if let Some((_, handler)) = self.current.take() {
            handler.flush();
        }
    }

    /// Returns an error message if the first bytes are not AMQP 0.9.1.
    fn check_greeting(&self, bytes: &[u8]) -> Option<&'static str> {
        let why = match bytes.first() {
            _ if self.greeting.get().is_some() => return None,
            None | Some(&METHOD) => return None,
            Some(&TLS_ALERT) => "this port expects TLS; use amqps://",
            Some(_) => "the server does not speak AMQP 0.9.1 on this port",
        };
        let _first = self.greeting.set(Greeting::Other(why));
        Some(why)
    }

    fn handle_frames(&mut self, bytes: &mut BytesMut) -> io::Result<()> {
        while let Some(header) = FrameHeader::read(bytes) {
            let size = header.frame_size();
            if size > MAX_FRAME {
                return Err(invalid("it is too large"));
            }
            if bytes.len() < size {
                bytes.reserve(size - bytes.len());
                return Ok(());
            }
            let frame = bytes.split_to(size).freeze();
            if frame[size - 1] != FRAME_END {
                return Err(invalid("it has no end marker"));
            }
            self.handle_frame(header, &frame)?;
        }
        Ok(())
    }

    fn handle_frame(&mut self, header: FrameHeader, frame: &Bytes) -> io::Result<()> {
        let channel = header.channel;
        let payload = frame.slice(FrameHeader::SIZE..frame.len() - 1);
        if header.is_method() {
            let method = Method::read(&payload).ok_or_else(|| invalid("it is truncated"))?;
            if !self.handle_method(channel, method)? {
                self.lapin.push(frame);
            }
            return Ok(());
        }
        let Some(partial) = self.partial.get_mut(&channel) else {
            // A heartbeat.
            self.lapin.push(frame);
            return Ok(());
        };
        if header.is_content_header() {
            let content = read_content(&payload);
            let size = usize::try_from(content.body_size).unwrap_or(usize::MAX);
            if size > payload.len().max(MAX_COPIED_BODY) {
                partial.body.reserve(size.min(MAX_RESERVED_BODY));
            }
            partial.content = Some(content);
        } else if header.is_body() {
            let expected = partial.content.as_ref().map_or(0, |content| content.body_size);
            if partial.body.is_empty() && payload.len() as u64 == expected {
                let body = match payload.len() {
                    0..=MAX_COPIED_BODY => Bytes::copy_from_slice(&payload),
                    _ => payload,
                };
                self.complete(channel, body);
                return Ok(());
            }
            partial.body.extend_from_slice(&payload);
        }
        let received = partial.body.len() as u64;
        if partial.content.as_ref().is_some_and(|content| content.body_size <= received) {
            let body = std::mem::take(&mut partial.body).freeze();
            self.complete(channel, body);
        }
        Ok(())
    }

    /// Returns `false` if lapin must receive the method too.
    fn handle_method(&mut self, channel: u16, method: Method<'_>) -> io::Result<bool> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match method {
            Method::ConnectionStart { server_properties } => {
                let _again = self.greeting.set(Greeting::Amqp091(version_of(server_properties)));
            }
            Method::ConnectionClose { code, text: why } => {
                if code == INTERNAL_ERROR {
                    self.status.set_broker_failure();
                }
                self.status.set_cause(format!("{} ({code})", text(why)));
            }
            Method::ConnectionBlocked { reason } => {
                self.status.set_blocked(Some(text(reason).into()));
            }
            Method::ConnectionUnblocked => self.status.set_blocked(None),
            Method::ChannelOpenOk if self.reopening.remove(&channel) => return Ok(true),
            Method::ChannelOpenOk => drop(self.closed_by_broker.remove(&channel)),
            // Both sides have closed the channel at once. lapin forgets it at the broker's close, and would end the
            // connection at this answer.
            Method::ChannelCloseOk => return Ok(self.closed_by_broker.remove(&channel)),
            // Older brokers keep the connection, but refuse everything on it. A new one gets the current token.
            Method::ChannelClose { code: ACCESS_REFUSED, text: why }
                if is_token_expired(&text(why)) =>
            {
                self.status.set_cause("the token has expired");
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            Method::ChannelClose { code, text: why } => {
                self.partial.remove(&channel);
                if self.refusals.receive(channel, code, &text(why)) {
                    self.reopening.insert(channel);
                    return Ok(true);
                }
                self.closed_by_broker.insert(channel);
                if let Some(handler) = self.handler(channel) {
                    self.flush();
                    self.channels.set(channel, None);
                    handler.closed(code, &text(why));
                }
            }
            Method::Cancel => {
                if let Some(handler) = self.handler(channel) {
                    handler.flush();
                    handler.cancelled();
                }
            }
            Method::ConsumeOk => drop(self.cancelled.remove(&channel)),
            // RabbitMQ answers twice if a quorum queue stops during the cancellation, and lapin would end the connection.
            Method::CancelOk { consumer } => {
                let last = self.cancelled.insert(channel, consumer.to_vec());
                return Ok(last.is_some_and(|it| it == consumer));
            }
            Method::Deliver { tag, redelivered, exchange, routing_key } => {
                let (exchange, routing_key) = (text(exchange), text(routing_key));
                self.begin_message(
                    channel,
                    MessageMethod::Deliver { tag, redelivered, exchange, routing_key },
                );
                return Ok(true);
            }
            Method::Return => {
                self.begin_message(channel, MessageMethod::Return);
                return Ok(true);
            }
            Method::Ack { tag, multiple } | Method::Nack { tag, multiple } => {
                // Without a handler, the channel is closing. lapin would end the connection at the unknown tag.
                if let Some(handler) = self.handler(channel) {
                    handler.confirmed(tag, multiple, matches!(method, Method::Ack { .. }));
                }
                return Ok(true);
            }
            Method::Other => {}
        }
        Ok(false)
    }

    fn begin_message(&mut self, channel: u16, method: MessageMethod) {
        let partial = Partial { method, content: None, body: BytesMut::new() };
        self.partial.insert(channel, partial);
    }

    fn handler(&self, channel: u16) -> Option<Arc<dyn ChannelHandler>> {
        match &self.current {
            Some((current, handler)) if *current == channel => Some(handler.clone()),
            _ => self.channels.get(channel),
        }
    }

    fn complete(&mut self, channel: u16, body: Bytes) {
        // Without a handler, the channel is closing after a timeout, and the broker will requeue the message.
        let (partial, handler) = (self.partial.remove(&channel), self.handler(channel));
        let Some((Partial { method, content: Some(content), .. }, handler)) = partial.zip(handler)
        else {
            return;
        };
        let Content { mut message, publish_id, problem, .. } = content;
        message.body = body;
        match method {
            MessageMethod::Return => handler.returned(&message, publish_id),
            MessageMethod::Deliver { tag, redelivered, exchange, routing_key } => {
                if self.current.as_ref().is_none_or(|(current, _)| *current != channel) {
                    self.flush();
                    self.current = Some((channel, handler.clone()));
                }
                let delivery =
                    RawDelivery { tag, redelivered, exchange, routing_key, message, problem };
                handler.deliver(delivery);
            }
        }
    }
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// The version of RabbitMQ; `None` for other servers.
/// An invalid expiry is the only error that the OAuth 2 plugin reports for an operation. The text is cut at 255 bytes,
/// often before that reason.
fn is_token_expired(text: &str) -> bool {
    text.contains("', backend rabbit_auth_backend_o")
}

fn version_of(server_properties: &[u8]) -> Option<Version> {
    let properties = read_table(server_properties, &mut None);
    let text = |name: &str| properties.get(name).and_then(HeaderValue::as_text);
    text("version").filter(|_| text("product") == Some("RabbitMQ")).and_then(Version::parse)
}

#[cfg(test)]
mod tests;
