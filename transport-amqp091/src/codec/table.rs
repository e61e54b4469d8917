//! Field tables (AMQP 0.9.1, section 4.2.5) with the types of RabbitMQ.

use bytes::{BufMut, Bytes, BytesMut};
use chrono::DateTime;
use postrider_amqp::PUBLISH_ID_HEADER;
use postrider_core::{HeaderValue, Headers, MAX_HEADER_LEVELS};

/// Reads untrusted bytes. Each method returns `None` if too few are left.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a short string, which may not be UTF-8.
    pub(crate) fn short(&mut self) -> Option<&'a [u8]> {
        let length = self.u8()?;
        self.take(length.into())
    }

    /// Reads a long string or a table.
    pub(crate) fn long(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()?;
        self.take(length as usize)
    }
}

/// Leaves out entries that cannot be represented, and sets `problem` to the first reason.
pub(crate) fn read_table(bytes: &[u8], problem: &mut Option<String>) -> Headers {
    read_entries(bytes, MAX_HEADER_LEVELS, problem)
}

fn read_entries(bytes: &[u8], levels: usize, problem: &mut Option<String>) -> Headers {
    let mut reader = Reader(bytes);
    let mut headers = Vec::new();
    while !reader.0.is_empty() {
        let Some(name) = reader.short() else {
            problem.get_or_insert_with(|| "the headers are truncated".to_owned());
            break;
        };
        let value = read_value(&mut reader, levels, problem);
        let Ok(name) = std::str::from_utf8(name) else {
            let name = String::from_utf8_lossy(name);
            problem.get_or_insert_with(|| format!("the header name '{name}' is not UTF-8"));
            if value == Value::Unreadable {
                break;
            }
            continue;
        };
        match value {
            Value::Read(value) => headers.push((name.to_owned(), value)),
            Value::OutOfRange => {}
            Value::TooDeep => {
                problem.get_or_insert_with(|| {
                    format!("the header '{name}' has more than {MAX_HEADER_LEVELS} levels")
                });
            }
            Value::Unreadable => {
                problem.get_or_insert_with(|| format!("the header '{name}' cannot be read"));
                break;
            }
        }
    }
    // The last of repeated names counts.
    headers.into_iter().collect()
}

#[derive(Debug, PartialEq)]
enum Value {
    Read(HeaderValue),
    /// A timestamp that no date can represent. It is left out.
    OutOfRange,
    /// Nested too deeply. Later values can be read.
    TooDeep,
    /// Unknown type or wrong length. Later values cannot be read either.
    Unreadable,
}

fn read_value(reader: &mut Reader<'_>, levels: usize, problem: &mut Option<String>) -> Value {
    let Some(kind) = reader.u8() else { return Value::Unreadable };
    let int = |number: Option<i64>| number.map(HeaderValue::Int);
    let float = |number: Option<f64>| number.map(HeaderValue::Float);
    let value =
        match kind {
            b't' => reader.u8().map(|value| HeaderValue::Bool(value != 0)),
            b'b' => int(reader.u8().map(|it| it.cast_signed().into())),
            b'B' => int(reader.u8().map(Into::into)),
            b's' => int(reader.u16().map(|it| it.cast_signed().into())),
            b'u' => int(reader.u16().map(Into::into)),
            b'I' => int(reader.u32().map(|it| it.cast_signed().into())),
            b'i' => int(reader.u32().map(Into::into)),
            b'l' | b'L' => int(reader.u64().map(u64::cast_signed)),
            b'f' => float(reader.u32().map(|it| f32::from_bits(it).into())),
            b'd' => float(reader.u64().map(f64::from_bits)),
            b'D' => float(reader.u8().zip(reader.u32()).map(|(scale, number)| {
                f64::from(number.cast_signed()) / 10_f64.powi(scale.into())
            })),
            b'S' => reader.long().map(|bytes| match std::str::from_utf8(bytes) {
                Ok(text) => HeaderValue::Text(text.to_owned().into()),
                // Some clients encode bytes as a long string.
                Err(_) => HeaderValue::Bytes(Bytes::copy_from_slice(bytes)),
            }),
            b'x' => reader.long().map(|bytes| HeaderValue::Bytes(Bytes::copy_from_slice(bytes))),
            b'T' => {
                match reader.u64().map(|seconds| DateTime::from_timestamp(seconds.cast_signed(), 0))
                {
                    Some(None) => return Value::OutOfRange,
                    time => time.flatten().map(HeaderValue::Timestamp),
                }
            }
            b'V' => Some(HeaderValue::Null),
            b'A' | b'F' => {
                let Some(bytes) = reader.long() else { return Value::Unreadable };
                let Some(below) = levels.checked_sub(1).filter(|below| *below > 0) else {
                    return Value::TooDeep;
                };
                if kind == b'F' {
                    return Value::Read(HeaderValue::Map(read_entries(bytes, below, problem)));
                }
                return read_list(bytes, below, problem);
            }
            _ => None,
        };
    value.map_or(Value::Unreadable, Value::Read)
}

fn read_list(bytes: &[u8], levels: usize, problem: &mut Option<String>) -> Value {
    let mut items = Vec::new();
    let mut reader = Reader(bytes);
    while !reader.0.is_empty() {
        match read_value(&mut reader, levels, problem) {
            Value::Read(item) => items.push(item),
            Value::OutOfRange => {}
            // The end of the list is known, so later headers can be read.
            Value::TooDeep | Value::Unreadable => return Value::TooDeep,
        }
    }
    Value::Read(HeaderValue::List(items))
}

/// The caller checks that the text has at most 255 bytes.
pub(crate) fn write_short(buffer: &mut BytesMut, text: &str) {
    let text = &text.as_bytes()[..text.len().min(u8::MAX.into())];
    buffer.put_u8(text.len() as u8);
    buffer.put_slice(text);
}

fn write_long(buffer: &mut BytesMut, bytes: &[u8]) {
    buffer.put_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    buffer.put_slice(bytes);
}

/// Writes the length of the bytes that `write` appends, then these bytes.
pub(crate) fn write_sized(buffer: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let start = buffer.len();
    buffer.put_u32(0);
    write(buffer);
    let length = u32::try_from(buffer.len() - start - 4).unwrap_or(u32::MAX);
    buffer[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

pub(crate) fn write_entries(buffer: &mut BytesMut, headers: &Headers) {
    // Applications could mix up verdicts with this header.
    for (name, value) in headers.iter().filter(|(name, _)| *name != PUBLISH_ID_HEADER) {
        write_short(buffer, name);
        write_value(buffer, value);
    }
}

pub(crate) fn write_text_entry(buffer: &mut BytesMut, name: &str, text: &str) {
    write_short(buffer, name);
    buffer.put_u8(b'S');
    write_long(buffer, text.as_bytes());
}

pub(crate) fn write_int_entry(buffer: &mut BytesMut, name: &str, number: i64) {
    write_short(buffer, name);
    buffer.put_u8(b'l');
    buffer.put_i64(number);
}

fn write_value(buffer: &mut BytesMut, value: &HeaderValue) {
    match value {
        HeaderValue::Bool(value) => buffer.put_slice(&[b't', u8::from(*value)]),
        HeaderValue::Int(number) => {
            buffer.put_u8(b'l');
            buffer.put_i64(*number);
        }
        HeaderValue::Float(number) => {
            buffer.put_u8(b'd');
            buffer.put_f64(*number);
        }
        HeaderValue::Text(text) => {
            buffer.put_u8(b'S');
            write_long(buffer, text.as_bytes());
        }
        HeaderValue::Bytes(bytes) => {
            buffer.put_u8(b'x');
            write_long(buffer, bytes);
        }
        HeaderValue::Timestamp(time) => {
            buffer.put_u8(b'T');
            buffer.put_u64(time.timestamp().cast_unsigned());
        }
        HeaderValue::List(items) => {
            buffer.put_u8(b'A');
            write_sized(buffer, |buffer| {
                items.iter().for_each(|item| write_value(buffer, item));
            });
        }
        HeaderValue::Map(headers) => {
            buffer.put_u8(b'F');
            write_sized(buffer, |buffer| write_entries(buffer, headers));
        }
        // Null, and values for which AMQP 0.9.1 has no type.
        _ => buffer.put_u8(b'V'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(headers: &Headers) -> BytesMut {
        let mut buffer = BytesMut::new();
        write_entries(&mut buffer, headers);
        buffer
    }

    fn nested(levels: usize) -> HeaderValue {
        (1..levels).fold(HeaderValue::Int(1), |inner, _| HeaderValue::List(vec![inner]))
    }

    #[test]
    fn omits_headers_nested_too_deeply() {
        let mut headers = Headers::new();
        headers.set("deepest", nested(MAX_HEADER_LEVELS));
        headers.set("deeper", nested(2_000));
        headers.set("after", 1);
        let mut problem = None;
        let read = read_table(&written(&headers), &mut problem);
        assert_eq!(read.get("deepest"), headers.get("deepest"));
        assert_eq!((read.get("deeper"), read.get("after")), (None, Some(&HeaderValue::Int(1))));
        assert!(problem.unwrap().contains("'deeper'"));
    }

    #[test]
    fn omits_names_that_are_not_utf8() {
        let mut buffer = BytesMut::from(&b"\x04caf\xe9t\x01"[..]);
        write_int_entry(&mut buffer, "after", 2);
        let mut problem = None;
        let read = read_table(&buffer, &mut problem);
        assert_eq!(read, Headers::from_iter([("after", 2)]));
        assert!(problem.unwrap().contains("not UTF-8"));
    }

    #[test]
    fn stops_at_a_value_of_unknown_type() {
        let mut buffer = BytesMut::new();
        write_int_entry(&mut buffer, "before", 1);
        buffer.put_slice(b"\x03odd?\0\0\0\0");
        let mut problem = None;
        assert_eq!(read_table(&buffer, &mut problem).len(), 1);
        assert_eq!(problem.as_deref(), Some("the header 'odd' cannot be read"));
    }
}
