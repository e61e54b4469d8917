//! Removes what other clients put around a body: gzip, and the byte order mark of text.

use std::{borrow::Cow, io::Read};

use flate2::bufread::MultiGzDecoder;

use super::{Codec, CodecError, Limits};

/// No valid body of either codec begins with these bytes.
pub(crate) fn is_gzip(body: &[u8]) -> bool {
    body.starts_with(&[0x1f, 0x8b])
}

/// Returns the first byte that the body has after inflating.
pub(super) fn first_byte(body: &[u8]) -> Option<u8> {
    if !is_gzip(body) {
        return body.first().copied();
    }
    let mut first = [0];
    MultiGzDecoder::new(body).read_exact(&mut first).ok().map(|()| first[0])
}

impl Codec {
    /// Checks the size of a body, and returns its MessagePack, or its JSON in UTF-8.
    pub(crate) fn unpack(self, body: &[u8], limits: Limits) -> Result<Cow<'_, [u8]>, CodecError> {
        limits.check(body.len())?;
        if !is_gzip(body) {
            return self.strip_byte_order_mark(body);
        }
        let limit = limits.max_body_bytes;
        let mut inflated = Vec::new();
        MultiGzDecoder::new(body)
            .take((limit as u64).saturating_add(1))
            .read_to_end(&mut inflated)
            .map_err(|error| self.decode_error(format!("invalid gzip: {error}")))?;
        if inflated.len() > limit {
            return Err(CodecError::InflatedTooLarge { limit });
        }
        Ok(Cow::Owned(self.strip_byte_order_mark(&inflated)?.into_owned()))
    }

    fn strip_byte_order_mark(self, body: &[u8]) -> Result<Cow<'_, [u8]>, CodecError> {
        let (text, unit): (_, fn([u8; 2]) -> u16) = match (self, body) {
            (Self::Json, [0xef, 0xbb, 0xbf, text @ ..]) => return Ok(Cow::Borrowed(text)),
            (Self::Json, [0xff, 0xfe, text @ ..]) => (text, u16::from_le_bytes),
            (Self::Json, [0xfe, 0xff, text @ ..]) => (text, u16::from_be_bytes),
            _ => return Ok(Cow::Borrowed(body)),
        };
        let (pairs, rest) = text.as_chunks();
        match char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>() {
            Ok(text) if rest.is_empty() => Ok(Cow::Owned(text.into_bytes())),
            _ => Err(self.decode_error("invalid UTF-16")),
        }
    }
}
