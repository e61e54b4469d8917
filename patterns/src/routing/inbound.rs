use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use postrider_core::{Address, DeliveryInfo, Envelope, HeaderValue, MAX_NAME_BYTES, Message};
use serde::de::DeserializeOwned;

use super::Value;
use crate::{
    codec::{Codec, CodecError, Limits, is_gzip},
    error::{HandlerError, codes},
    message::headers,
};

/// A received message in a router, splitter or aggregator. The body is decoded on first use.
#[derive(Debug)]
pub struct Inbound {
    envelope: Arc<Envelope>,
    info: DeliveryInfo,
    pub(super) limits: Limits,
    body: OnceLock<Result<Value, HandlerError>>,
    body_bytes: OnceLock<usize>,
    left: AtomicU64,
}

impl Inbound {
    pub(super) fn new(envelope: &Arc<Envelope>, info: &DeliveryInfo, limits: Limits) -> Self {
        let (envelope, info) = (Arc::clone(envelope), info.clone());
        let (body, left) = (OnceLock::new(), AtomicU64::new(u64::MAX));
        Self { envelope, info, limits, body, body_bytes: OnceLock::new(), left }
    }

    /// A step is a condition, a searched entry, or a decoded or searched byte. Default: no limit.
    pub(super) fn allow(&self, steps: u64) {
        self.left.store(steps, Ordering::Relaxed);
    }

    /// Call this before the work. Fails if too few steps are left.
    pub(super) fn spend(&self, steps: usize) -> Result<(), HandlerError> {
        let left = self.left.load(Ordering::Relaxed).checked_sub(steps as u64);
        self.left.store(left.unwrap_or(0), Ordering::Relaxed);
        if left.is_some() {
            return Ok(());
        }
        let why = "evaluating the rules for this message takes too long";
        Err(HandlerError::unsupported(why).with_code(codes::TOO_COSTLY))
    }

    /// Returns the message.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.envelope.message
    }

    /// Returns the address to which the message was published.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.envelope.address
    }

    /// Returns the queue from which the message was consumed.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.info.queue
    }

    /// Returns the decoded body.
    ///
    /// # Errors
    ///
    /// [`UNDECODABLE`](crate::codes::UNDECODABLE) for an unknown content type, an invalid or too large body, deep
    /// nesting, or more than 100,000 values. Return the error to dead-letter the message.
    pub fn body(&self) -> Result<&Value, HandlerError> {
        if self.body.get().is_none() {
            self.spend(self.decoding_steps())?;
        }
        let decoded = self
            .body
            .get_or_init(|| self.read().map_err(|error| HandlerError::undecodable(&error)));
        decoded.as_ref().map_err(Clone::clone)
    }

    /// Decodes the body.
    ///
    /// # Errors
    ///
    /// [`CodecError`] for an unknown content type, a body that is too large, or one that is not a `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        self.read()
    }

    /// Returns the codec of the body.
    ///
    /// # Errors
    ///
    /// [`CodecError::UnknownContentType`].
    pub fn codec(&self) -> Result<Codec, CodecError> {
        Codec::of(self.message().content_type.as_deref(), &self.message().body)
    }

    fn read<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        let message = self.message();
        Codec::decode_within(message.content_type.as_deref(), &message.body, self.limits)
    }

    pub(super) fn int(&self, header: &str) -> Option<i64> {
        self.message().headers.get(header).and_then(HeaderValue::as_int)
    }

    pub(super) fn conversation(&self) -> Option<&str> {
        let message = self.message();
        let named = message.headers.get(headers::CONVERSATION_ID).and_then(HeaderValue::as_text);
        let ids = [named, message.correlation_id.as_deref(), message.message_id.as_deref()];
        // Message properties have a limited length.
        ids.into_iter().flatten().find(|id| id.len() <= MAX_NAME_BYTES)
    }

    /// The size of a compressed body is unknown before the work, so it counts as the largest.
    pub(super) fn decoding_steps(&self) -> usize {
        let body = &self.message().body;
        if is_gzip(body) { self.limits.max_body_bytes } else { body.len() }
    }

    /// Counts a decoded body with its size after inflating, because it stays in memory. The first result is kept, so
    /// that an aggregator releases as much as it has counted.
    pub(super) fn size(&self) -> usize {
        let body = &self.message().body;
        let bytes = self.body_bytes.get_or_init(|| {
            if !is_gzip(body) || self.body.get().is_none() {
                return body.len();
            }
            let inflated = self.codec().and_then(|codec| codec.unpack(body, self.limits));
            body.len() + inflated.map_or(0, |inflated| inflated.len())
        });
        bytes + self.message().headers.wire_bytes()
    }

    pub(super) fn hops(&self) -> i64 {
        self.int(headers::HOPS).unwrap_or(0).max(0)
    }
}
