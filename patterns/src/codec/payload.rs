use postrider_core::Message;
use serde::de::DeserializeOwned;

use super::{Body, Codec, CodecError, Layout, Limits, field_error, opaque};

/// The encoded data of an event, a task or a request.
#[derive(Clone, Copy)]
pub(crate) struct Payload<'a> {
    content_type: Option<&'a str>,
    body: &'a [u8],
    /// The envelope that may surround it.
    layout: Option<&'a Layout>,
    limits: Limits,
    /// Whether a decoder has taken it out of the received body.
    is_decoded: bool,
    /// Whether it is a stored event, of which the type must read each field.
    is_exact: bool,
}

impl<'a> Payload<'a> {
    pub(crate) fn of(message: &'a Message, layout: &'a Layout, limits: Limits) -> Self {
        let whole = Self::alone(message.content_type.as_deref(), &message.body, limits);
        Self { layout: Some(layout), ..whole }
    }

    pub(crate) const fn alone(
        content_type: Option<&'a str>,
        body: &'a [u8],
        limits: Limits,
    ) -> Self {
        Self { content_type, body, layout: None, limits, is_decoded: false, is_exact: false }
    }

    pub(crate) fn decoded(data: &'a Body, limits: Limits) -> Self {
        Self { is_decoded: true, ..Self::alone(Some(&data.content_type), &data.bytes, limits) }
    }

    pub(crate) const fn exact(self) -> Self {
        Self { is_exact: true, ..self }
    }

    /// Returns the JSON if its type must read each field.
    pub(crate) fn exact_json(self) -> Option<&'a [u8]> {
        self.is_exact.then_some(self.body)
    }

    pub(crate) fn read<T: DeserializeOwned>(self) -> Result<T, CodecError> {
        let Self { content_type, body, layout, limits, is_decoded, .. } = self;
        match (Codec::find(content_type, body), layout) {
            (Some(codec), Some(layout)) => layout.read(codec, limits, body),
            (Some(codec), None) if is_decoded => field_error::read(codec, body, limits),
            _ => self.read_whole(),
        }
    }

    /// Does not compile the type for envelopes, which a body [alone](Self::alone) never has.
    pub(super) fn read_whole<T: DeserializeOwned>(self) -> Result<T, CodecError> {
        let Self { content_type, body, limits, .. } = self;
        match Codec::find(content_type, body) {
            Some(codec) => codec.read(body, limits),
            None => {
                limits.check(body.len())?;
                opaque::decode(content_type.unwrap_or_default().trim(), body)
            }
        }
    }
}
