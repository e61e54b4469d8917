//! The version on the wire. Version 1 has no header.

use postrider_core::{HeaderValue, Headers};

use crate::{codec::CodecError, message::headers::VERSION};

/// Replaces a header that was copied from another message.
pub(crate) fn write(headers: &mut Headers, version: u32) {
    match version {
        1 => drop(headers.remove(VERSION)),
        _ => headers.set(VERSION, i64::from(version)),
    }
}

/// Shells and some clients can only send text.
pub(crate) fn read(headers: &Headers) -> Result<Option<u32>, CodecError> {
    let version = match headers.get(VERSION).filter(|value| !value.is_null()) {
        None => return Ok(None),
        Some(HeaderValue::Bytes(text)) => String::from_utf8_lossy(text).trim().parse().ok(),
        Some(value) => match value.as_text() {
            Some(text) => text.trim().parse().ok(),
            None => value.as_int().and_then(|number| number.try_into().ok()),
        },
    };
    version.map(Some).ok_or(CodecError::InvalidVersion)
}

/// Returns the version of a task that a client of this crate has encoded.
pub(crate) fn of_own_task(headers: &Headers) -> Option<u32> {
    read(headers).ok().map(|version| version.unwrap_or(1))
}
