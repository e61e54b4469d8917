//! The values of headers as operators see them.

use postrider_core::HeaderValue;

use super::format_time;

/// Bytes that are not UTF-8 become hexadecimal digits.
pub(crate) fn header_text(value: &HeaderValue) -> String {
    match value {
        HeaderValue::Text(text) => text.to_string(),
        HeaderValue::Bool(value) => value.to_string(),
        HeaderValue::Int(number) => number.to_string(),
        HeaderValue::Float(number) => number.to_string(),
        HeaderValue::Timestamp(time) => format_time(*time),
        HeaderValue::Bytes(bytes) => {
            std::str::from_utf8(bytes).map_or_else(|_| format!("{bytes:x}"), str::to_owned)
        }
        HeaderValue::List(items) => {
            format!("[{}]", items.iter().map(header_text).collect::<Vec<_>>().join(", "))
        }
        HeaderValue::Map(map) => {
            let entries = map.iter().map(|(name, value)| format!("{name}: {}", header_text(value)));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
        }
        _ => "null".to_owned(),
    }
}
