use std::{borrow::Cow, time::Duration};

use bytes::{BufMut, BytesMut};
use chrono::DateTime;
use postrider_amqp::{PUBLISH_ID_HEADER, take_properties};
use postrider_core::{CAUSATION_ID_HEADER, DEADLINE_HEADER, KEY_HEADER, Message};

use super::table::{
    Reader, read_table, write_entries, write_int_entry, write_short, write_sized, write_text_entry,
};

const CONTENT_TYPE: u16 = 1 << 15;
const CONTENT_ENCODING: u16 = 1 << 14;
const HEADERS: u16 = 1 << 13;
const DELIVERY_MODE: u16 = 1 << 12;
const PRIORITY: u16 = 1 << 11;
const CORRELATION_ID: u16 = 1 << 10;
const REPLY_TO: u16 = 1 << 9;
const EXPIRATION: u16 = 1 << 8;
const MESSAGE_ID: u16 = 1 << 7;
const TIMESTAMP: u16 = 1 << 6;
const TYPE: u16 = 1 << 5;
const USER_ID: u16 = 1 << 4;
const APP_ID: u16 = 1 << 3;

const PERSISTENT: u8 = 2;
const TRANSIENT: u8 = 1;

#[derive(Debug)]
pub(crate) struct Content {
    /// The message without its body.
    pub(crate) message: Message,
    /// In bytes.
    pub(crate) body_size: u64,
    /// Identifies a returned message; see [`PUBLISH_ID_HEADER`].
    pub(crate) publish_id: Option<u64>,
    /// Why a part of the message was left out.
    pub(crate) problem: Option<String>,
}

/// Leaves out properties that cannot be represented.
pub(crate) fn read_content(payload: &[u8]) -> Content {
    let mut reader = Reader(payload);
    let mut content =
        Content { message: Message::new(""), body_size: 0, publish_id: None, problem: None };
    content.message.durable = false;
    if read_properties(&mut reader, &mut content).is_none() {
        content.problem.get_or_insert_with(|| "the properties are truncated".to_owned());
    }
    content
}

fn read_properties(reader: &mut Reader<'_>, content: &mut Content) -> Option<()> {
    let Content { message, body_size, publish_id, problem } = content;
    // Class and weight.
    reader.u32()?;
    *body_size = reader.u64()?;
    let flags = reader.u16()?;
    let mut text = |reader: &mut Reader<'_>, flag: u16, name: &str| {
        if flags & flag == 0 {
            return Some(None);
        }
        let bytes = reader.short()?;
        let text = std::str::from_utf8(bytes).map(|text| Cow::Owned(text.to_owned()));
        if text.is_err() {
            let shown = String::from_utf8_lossy(bytes);
            problem.get_or_insert_with(|| format!("the {name} '{shown}' is not UTF-8"));
        }
        Some(text.ok())
    };
    message.content_type = text(reader, CONTENT_TYPE, "content type")?;
    if flags & CONTENT_ENCODING != 0 {
        message.content_encoding = label(reader.short()?);
    }
    let table = if flags & HEADERS != 0 { reader.long()? } else { &[] };
    if flags & DELIVERY_MODE != 0 {
        message.durable = reader.u8()? == PERSISTENT;
    }
    if flags & PRIORITY != 0 {
        message.priority = Some(reader.u8()?);
    }
    message.correlation_id = text(reader, CORRELATION_ID, "correlation ID")?;
    message.reply_to = text(reader, REPLY_TO, "reply address")?;
    if flags & EXPIRATION != 0 {
        let millis = std::str::from_utf8(reader.short()?).ok().and_then(|text| text.parse().ok());
        message.ttl = millis.map(Duration::from_millis);
    }
    message.message_id = text(reader, MESSAGE_ID, "message ID")?;
    if flags & TIMESTAMP != 0 {
        message.timestamp = DateTime::from_timestamp(reader.u64()?.cast_signed(), 0);
    }
    message.message_type = text(reader, TYPE, "type")?;
    message.headers = read_table(table, problem);
    let id = message.headers.remove(PUBLISH_ID_HEADER).and_then(|id| id.as_int());
    *publish_id = id.map(i64::cast_unsigned);
    take_properties(message);
    if flags & USER_ID != 0 {
        // RabbitMQ would refuse a copy with the ID of another user.
        reader.short()?;
    }
    if flags & APP_ID != 0 {
        message.app_id = label(reader.short()?);
    }
    Some(())
}

/// Decodes a property that patterns do not need, so that it cannot make a message malformed.
fn label(bytes: &[u8]) -> Option<Cow<'static, str>> {
    std::str::from_utf8(bytes).ok().map(|text| text.to_owned().into())
}

pub(crate) fn write_properties(buffer: &mut BytesMut, message: &Message, publish_id: Option<u64>) {
    let has_headers = publish_id.is_some()
        || !message.headers.is_empty()
        || message.causation_id.is_some()
        || message.key.is_some()
        || message.deadline.is_some();
    let flags = [
        (message.content_type.is_some(), CONTENT_TYPE),
        (message.content_encoding.is_some(), CONTENT_ENCODING),
        (has_headers, HEADERS),
        (true, DELIVERY_MODE),
        (message.priority.is_some(), PRIORITY),
        (message.correlation_id.is_some(), CORRELATION_ID),
        (message.reply_to.is_some(), REPLY_TO),
        (message.ttl.is_some(), EXPIRATION),
        (message.message_id.is_some(), MESSAGE_ID),
        (message.timestamp.is_some(), TIMESTAMP),
        (message.message_type.is_some(), TYPE),
        (message.app_id.is_some(), APP_ID),
    ];
    buffer.put_u16(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
    let text = |buffer: &mut BytesMut, text: &Option<Cow<'static, str>>| {
        if let Some(text) = text {
            write_short(buffer, text);
        }
    };
    text(buffer, &message.content_type);
    text(buffer, &message.content_encoding);
    if has_headers {
        write_sized(buffer, |buffer| write_headers(buffer, message, publish_id));
    }
    buffer.put_u8(if message.durable { PERSISTENT } else { TRANSIENT });
    if let Some(priority) = message.priority {
        buffer.put_u8(priority);
    }
    text(buffer, &message.correlation_id);
    text(buffer, &message.reply_to);
    if let Some(ttl) = message.ttl {
        write_short(buffer, &ttl.as_millis().to_string());
    }
    text(buffer, &message.message_id);
    if let Some(time) = message.timestamp {
        buffer.put_u64(time.timestamp().cast_unsigned());
    }
    text(buffer, &message.message_type);
    text(buffer, &message.app_id);
}

fn write_headers(buffer: &mut BytesMut, message: &Message, publish_id: Option<u64>) {
    if let Some(id) = publish_id {
        write_int_entry(buffer, PUBLISH_ID_HEADER, id.cast_signed());
    }
    write_entries(buffer, &message.headers);
    if let Some(id) = &message.causation_id {
        write_text_entry(buffer, CAUSATION_ID_HEADER, id);
    }
    if let Some(key) = &message.key {
        write_text_entry(buffer, KEY_HEADER, key);
    }
    if let Some(deadline) = message.deadline {
        write_int_entry(buffer, DEADLINE_HEADER, deadline.timestamp_millis());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use postrider_core::{HeaderValue, Headers};

    use super::*;

    fn read(message: &Message, publish_id: Option<u64>) -> Content {
        let mut buffer = BytesMut::from(&[0, 60, 0, 0][..]);
        buffer.put_u64(4);
        write_properties(&mut buffer, message, publish_id);
        read_content(&buffer)
    }

    #[test]
    fn decodes_encoded_messages() {
        let inner = Headers::from_iter([("a", -1)]);
        let message = Message::new("")
            .with_message_id("id")
            .with_correlation_id("correlation")
            .with_causation_id("cause")
            .with_reply_to("replies")
            .with_content_type("application/json")
            .with_type("order.created")
            .with_content_encoding("gzip")
            .with_app_id("shop")
            .with_header("null", HeaderValue::Null)
            .with_key("key")
            .with_deadline(DateTime::from_timestamp_millis(1_767_225_600_123).unwrap())
            .with_timestamp(DateTime::from_timestamp(-5, 0).unwrap())
            .with_ttl(Duration::from_millis(1_500))
            .with_priority(3)
            .with_header("bytes", Bytes::from_static(b"\xff"))
            .with_header("list", vec![HeaderValue::Bool(true), HeaderValue::Float(0.5)])
            .with_header("map", inner);
        let content = read(&message, Some(7));
        assert_eq!((content.message, content.problem), (message, None));
        assert_eq!((content.publish_id, content.body_size), (Some(7), 4));
        assert_eq!(read(&Message::new("").transient(), None).message, Message::new("").transient());
    }

    #[test]
    fn keeps_other_properties_if_the_message_id_is_malformed() {
        let mut payload = BytesMut::from(&[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0][..]);
        payload.put_u16(MESSAGE_ID | TYPE);
        payload.put_slice(b"\x04caf\xe9\x05order");
        let content = read_content(&payload);
        assert_eq!(content.message.message_type.as_deref(), Some("order"));
        assert_eq!(content.message.message_id, None);
        assert!(content.problem.unwrap().starts_with("the message ID 'caf"));
        let cut = read_content(&payload[..payload.len() - 2]);
        assert!(cut.problem.is_some());
    }

    #[test]
    fn skips_the_user_id_and_an_encoding_that_is_not_utf8() {
        let mut payload = BytesMut::from(&[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0][..]);
        payload.put_u16(CONTENT_ENCODING | USER_ID | APP_ID);
        payload.put_slice(b"\x01\xe9\x05guest\x04shop");
        let content = read_content(&payload);
        assert_eq!(content.message, Message::new("").transient().with_app_id("shop"));
        assert_eq!(content.problem, None);
    }

    #[test]
    fn finds_the_publish_id_at_any_position() {
        let mut buffer = BytesMut::new();
        buffer.put_slice(&[0, 60, 0, 0]);
        buffer.put_u64(0);
        buffer.put_u16(HEADERS);
        write_sized(&mut buffer, |buffer| {
            write_int_entry(buffer, "g", 0);
            write_int_entry(buffer, PUBLISH_ID_HEADER, 7);
        });
        let content = read_content(&buffer);
        assert_eq!(content.publish_id, Some(7));
        assert_eq!(content.message.headers.len(), 1);
    }
}
