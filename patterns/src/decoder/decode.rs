//! Calls a decoder, and turns its failures into the errors of dead letters.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use chrono::{DateTime, Utc};
use postrider_core::{Envelope, MAX_NAME_BYTES};

use super::{DecodeError, Decoded, Received};
use crate::{
    codec::{Body, Codec, Limits},
    consumer::panic_message,
    error::{ErrorClass, HandlerError, codes},
    message::{derived_id, format_time},
};

/// Reads messages in the format of another system. Functions with the signature of [`decode`](Self::decode) are
/// decoders.
pub trait Decoder: Send + Sync + 'static {
    /// Reads a message, or returns `None` if it has Postrider's format.
    ///
    /// It may be called several times for a message, and must return the same each time. It must not block.
    ///
    /// # Errors
    ///
    /// After an error, the message is dead-lettered at once with the code [`UNDECODABLE`](codes::UNDECODABLE), and after
    /// a panic with [`PANIC`](codes::PANIC).
    fn decode(&self, received: &Received<'_>) -> Result<Option<Decoded>, DecodeError>;
}

impl<F> Decoder for F
where
    F: Fn(&Received<'_>) -> Result<Option<Decoded>, DecodeError> + Send + Sync + 'static,
{
    fn decode(&self, received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
        self(received)
    }
}

/// The decoder of a worker or subscription, if it has one.
#[derive(Clone, Default)]
pub(crate) struct Decoding(Option<Arc<dyn Decoder>>);

/// A message that a decoder has read.
pub(crate) struct Foreign {
    /// For handlers: the received message with the decoded type, ID and key. It is never published.
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) message_type: String,
    data: Result<Body, HandlerError>,
    pub(crate) version: Option<u32>,
    pub(crate) not_before: Option<DateTime<Utc>>,
    pub(crate) report_queue: Option<String>,
    expires: Option<DateTime<Utc>>,
}

impl Decoding {
    pub(crate) fn new(decoder: impl Decoder) -> Self {
        Self(Some(Arc::new(decoder)))
    }

    pub(crate) const fn has_decoder(&self) -> bool {
        self.0.is_some()
    }

    /// Returns `None` for a message in Postrider's format.
    pub(crate) fn read(
        &self,
        envelope: &Envelope,
        limits: Limits,
    ) -> Result<Option<Foreign>, HandlerError> {
        let Some(decoder) = &self.0 else { return Ok(None) };
        limits.check(envelope.message.body.len()).map_err(|it| HandlerError::undecodable(&it))?;
        let decode = || decoder.decode(&Received::new(envelope, limits));
        match catch_unwind(AssertUnwindSafe(decode)) {
            Ok(Ok(decoded)) => Ok(decoded.map(|decoded| Foreign::new(envelope, decoded))),
            Ok(Err(error)) => Err(HandlerError::undecodable(&*error)),
            Err(payload) => {
                let why = format!("the decoder panicked: {}", panic_message(&*payload));
                Err(HandlerError::internal(why).with_code(codes::PANIC))
            }
        }
    }
}

impl Foreign {
    fn new(received: &Envelope, decoded: Decoded) -> Self {
        let Decoded { message_type, data, id, key, version, not_before, expires, report_queue } =
            decoded;
        let mut envelope = received.clone();
        let message = &mut envelope.message;
        message.message_type = Some(message_type.clone().into());
        // The ID becomes a property of the messages that this one causes.
        let id = id.filter(|id| !id.is_empty()).map(|id| match id.len() {
            ..=MAX_NAME_BYTES => id,
            _ => derived_id([id.as_bytes()]).to_string(),
        });
        message.message_id = id.map(Into::into).or(message.message_id.take());
        message.key = key.map(Into::into).or(message.key.take());
        let data = data.map_err(|error| HandlerError::undecodable(&*error));
        let envelope = Arc::new(envelope);
        Self { envelope, message_type, data, version, not_before, report_queue, expires }
    }

    pub(crate) fn codec(&self) -> Codec {
        let data = self.data.as_ref().ok();
        data.and_then(|it| Codec::find(Some(&it.content_type), &it.bytes)).unwrap_or(Codec::Json)
    }

    /// Returns the data, unless it is unreadable or the message has expired.
    pub(crate) fn data_at(&self, now: DateTime<Utc>) -> Result<Body, HandlerError> {
        match self.expires.filter(|time| *time <= now) {
            Some(time) => {
                let why = format!("the message expired at {}", format_time(time));
                Err(HandlerError::new(ErrorClass::DeadlineExceeded, why).with_code(codes::EXPIRED))
            }
            None => self.data.clone(),
        }
    }
}
