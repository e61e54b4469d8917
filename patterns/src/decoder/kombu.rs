//! What kombu, the messaging library of Celery, writes beyond standard JSON.

use std::borrow::Cow;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::Deserialize;
use uuid::Uuid;

pub(super) enum Unwrapped {
    Text(String),
    Bytes(Vec<u8>),
}

#[derive(Deserialize)]
struct WrappedUuid {
    hex: Uuid,
}

/// Reads `{"__type__": kind, "__value__": value}`. Returns `None` for a type that the application has registered.
pub(super) fn unwrap(kind: &[u8], value: &[u8]) -> Option<Unwrapped> {
    let text = || serde_json::from_slice::<String>(value).ok();
    Some(match serde_json::from_slice(kind).ok()? {
        "datetime" | "date" | "time" | "decimal" => Unwrapped::Text(text()?),
        "uuid" => {
            Unwrapped::Text(serde_json::from_slice::<WrappedUuid>(value).ok()?.hex.to_string())
        }
        "bytes" => Unwrapped::Bytes(text()?.into_bytes()),
        "base64" => Unwrapped::Bytes(BASE64_STANDARD.decode(text()?).ok()?),
        _ => return None,
    })
}

/// Replaces the numbers that `serde_json` would misread.
///
/// Integers beyond 64 bits would be rounded, so they become text. `NaN` and `Infinity` would be errors of syntax, so they
/// become a number out of range, whose error can be explained.
pub(super) fn replace_numbers(json: &[u8]) -> Cow<'_, [u8]> {
    let (mut replaced, mut copied, mut start) = (Vec::new(), 0, 0);
    while start < json.len() {
        let token = first_token(&json[start..]);
        let parts: &[&[u8]] = match token {
            b"NaN" | b"Infinity" | b"-Infinity" => &[b"1e999"],
            _ if is_wide_integer(token) => &[b"\"", token, b"\""],
            _ => &[],
        };
        if !parts.is_empty() {
            replaced.extend_from_slice(&json[copied..start]);
            replaced.extend(parts.iter().copied().flatten());
            copied = start + token.len();
        }
        start += token.len();
    }
    if copied == 0 {
        return Cow::Borrowed(json);
    }
    replaced.extend_from_slice(&json[copied..]);
    Cow::Owned(replaced)
}

/// Returns a string, a number, a word or one other byte. `json` is not empty.
fn first_token(json: &[u8]) -> &[u8] {
    if json[0] != b'"' {
        let in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        return &json[..json.iter().take_while(in_word).count().max(1)];
    }
    let mut end = 1;
    while let Some(byte) = json.get(end) {
        match byte {
            b'"' => return &json[..=end],
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    json
}

fn is_wide_integer(token: &[u8]) -> bool {
    let digits = token.strip_prefix(b"-").unwrap_or(token);
    let overflows = |text: &str| text.parse::<i64>().is_err() && text.parse::<u64>().is_err();
    !digits.is_empty()
        && digits.iter().all(u8::is_ascii_digit)
        && str::from_utf8(token).is_ok_and(overflows)
}
