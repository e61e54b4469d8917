//! Names the field at which decoded data fails. A line and a column would not match the received body.

use std::fmt::Display;

use serde::de::DeserializeOwned;

use super::{Codec, CodecError, Limits};

pub(crate) const NOT_FINITE: &str = "the number is NaN, infinite or out of range";

/// Decodes the data that a decoder has found.
pub(super) fn read<T: DeserializeOwned>(
    codec: Codec,
    data: &[u8],
    limits: Limits,
) -> Result<T, CodecError> {
    codec.read(data, limits).map_err(|error| {
        // Tracking the path allocates for each key, so only a failure pays for it.
        let (Codec::Json, Ok(json)) = (codec, codec.unpack(data, limits)) else { return error };
        let mut reader = serde_json::Deserializer::from_slice(&json);
        match serde_path_to_error::deserialize::<_, T>(&mut reader) {
            Err(found) if found.path().iter().next().is_some() => {
                codec.decode_error(describe(&found.path().to_string(), found.inner()))
            }
            _ => error,
        }
    })
}

pub(crate) fn describe(path: &str, error: &dyn Display) -> String {
    let error = error.to_string();
    let reason = match error.rsplit_once(" at line ").map_or(&*error, |(reason, _)| reason) {
        "number out of range" => NOT_FINITE,
        "unexpected end of hex escape" | "lone leading surrogate in hex escape" => {
            "the text has a lone surrogate, which is not valid Unicode"
        }
        reason => reason,
    };
    format!("field `{path:.256}`: {reason}")
}
