use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::DateTime;
use postrider_core::{HeaderValue, MAX_HEADER_BYTES, Message};

use super::{
    Cursor, Encoded, HeaderDecoder, Problem, Section,
    constructor::{BINARY_8, BINARY_32, NULL, STRING_8, STRING_32, TIMESTAMP, UUID},
    header_value::{entries, signed, uuid},
};

/// The maximum size of application properties that the transport adds.
const OWN_PROPERTIES_BYTES: usize = 1_024;

/// The maximum size of annotations that brokers add, mostly the death history.
const BROKER_ANNOTATIONS_BYTES: usize = 64 * 1024;

/// The maximum length of a name in [`Received::malformed`].
const MAX_NAME_CHARS: usize = 64;

type Pairs = Vec<(String, HeaderValue)>;

#[derive(Debug)]
pub(crate) struct Received {
    /// The message without headers.
    pub(crate) message: Message,
    pub(crate) application_properties: Pairs,
    pub(crate) annotations: Pairs,
    /// Whether this is the first delivery, according to the broker.
    pub(crate) first_acquirer: bool,
    /// The number of earlier failures.
    pub(crate) delivery_count: u32,
    /// The first part that could not be represented, with the reason.
    pub(crate) malformed: Option<Arc<str>>,
}

impl Received {
    /// The body consists of the bytes of data sections and of text or binary values. Other values stay encoded.
    pub(crate) fn decode(payload: &Bytes) -> Self {
        let mut received = Self {
            message: Message::new(Bytes::new()),
            application_properties: Pairs::new(),
            annotations: Pairs::new(),
            first_acquirer: false,
            delivery_count: 0,
            malformed: None,
        };
        received.message.durable = false;
        // Repeated sections share one limit.
        let max_bytes = MAX_HEADER_BYTES + BROKER_ANNOTATIONS_BYTES;
        let mut annotations = HeaderDecoder::new(payload, max_bytes);
        let max_bytes = MAX_HEADER_BYTES + OWN_PROPERTIES_BYTES;
        let mut properties = HeaderDecoder::new(payload, max_bytes);
        let (mut annotation_pairs, mut property_pairs) = (Pairs::new(), Pairs::new());
        let mut body = Body::default();
        let mut cursor = Cursor::new(payload);
        while !cursor.rest().is_empty() {
            let undecoded = cursor.rest();
            let (section, value, encoded) = match Section::read(&mut cursor) {
                Ok(read) => read,
                Err(problem) => {
                    received.report("a section", problem);
                    body.append(undecoded);
                    break;
                }
            };
            let decoded = match section {
                Section::Header => received.header(value),
                Section::Properties => received.properties(value),
                Section::MessageAnnotations => {
                    received.headers(value, &mut annotations, &mut annotation_pairs)
                }
                Section::ApplicationProperties => {
                    received.headers(value, &mut properties, &mut property_pairs)
                }
                Section::Data | Section::Sequence | Section::Value => {
                    body.append(match value.constructor {
                        NULL => &[],
                        BINARY_8 | BINARY_32 | STRING_8 | STRING_32 => value.data,
                        _ => encoded,
                    });
                    Ok(())
                }
                Section::DeliveryAnnotations | Section::Footer => Ok(()),
            };
            if let Err(problem) = decoded {
                received.report(section, problem);
            }
        }
        received.annotations = annotation_pairs;
        received.application_properties = property_pairs;
        received.message.body = body.into_bytes(payload);
        received
    }

    fn header(&mut self, list: Encoded<'_>) -> Result<(), Problem> {
        let number = |field: Encoded<'_>| field.as_unsigned().unwrap_or(0);
        for (index, field) in list.fields()?.enumerate().take(5) {
            let field = field?;
            match index {
                _ if field.is_null() => {}
                0 => self.message.durable = field.as_bool().unwrap_or(false),
                1 => self.message.priority = u8::try_from(number(field)).ok(),
                2 => self.message.ttl = Some(Duration::from_millis(number(field))),
                3 => self.first_acquirer = field.as_bool().unwrap_or(false),
                _ => self.delivery_count = u32::try_from(number(field)).unwrap_or(u32::MAX),
            }
        }
        Ok(())
    }

    fn properties(&mut self, list: Encoded<'_>) -> Result<(), Problem> {
        for (index, field) in list.fields()?.enumerate().take(11) {
            let field = field?;
            match index {
                _ if field.is_null() => {}
                0 => self.message.message_id = self.text("the message ID", field),
                4 => self.message.reply_to = self.text("the reply address", field),
                5 => self.message.correlation_id = self.text("the correlation ID", field),
                6 => self.message.content_type = self.text("the content type", field),
                7 => self.message.content_encoding = label(field),
                9 if field.constructor == TIMESTAMP => {
                    self.message.timestamp = DateTime::from_timestamp_millis(signed(field.data));
                    if self.message.timestamp.is_none() {
                        self.report("the creation time", Problem::OutOfRange);
                    }
                }
                10 => self.message.app_id = label(field),
                _ => {}
            }
        }
        Ok(())
    }

    /// Decodes a property as text. IDs may have other types.
    fn text(&mut self, property: &str, value: Encoded<'_>) -> Option<Cow<'static, str>> {
        let text = match value.as_text() {
            Some(text) => text.map(str::to_owned),
            None => match (value.as_unsigned(), value.constructor) {
                (Some(number), _) => Ok(number.to_string()),
                (_, UUID) => value.data.try_into().map(uuid).map_err(|_| Problem::Truncated),
                (_, BINARY_8 | BINARY_32) => {
                    String::from_utf8(value.data.to_vec()).map_err(|_| Problem::NotUtf8)
                }
                (_, constructor) => Err(Problem::Unsupported(constructor)),
            },
        };
        text.map(Cow::Owned).map_err(|problem| self.report(property, problem)).ok()
    }

    fn headers(
        &mut self,
        map: Encoded<'_>,
        decoder: &mut HeaderDecoder<'_>,
        pairs: &mut Pairs,
    ) -> Result<(), Problem> {
        for entry in entries(map)? {
            let (name, value) = entry?;
            let name = match name.as_text().unwrap_or(Err(Problem::KeyIsNotText)) {
                Ok(name) => name,
                Err(problem) => {
                    self.report("the name of a header", problem);
                    continue;
                }
            };
            if let Some(value) = decoder.header(name, value) {
                pairs.push((name.to_owned(), value));
            }
            if let Some(problem) = decoder.take_problem() {
                let short: String = name.chars().take(MAX_NAME_CHARS).collect();
                self.report(format_args!("header '{short}'"), problem);
            }
        }
        Ok(())
    }

    fn report(&mut self, part: impl fmt::Display, problem: Problem) {
        self.malformed.get_or_insert_with(|| format!("{part} {problem}").into());
    }
}

/// Decodes a property that patterns do not need, so that it cannot make a message malformed.
fn label(value: Encoded<'_>) -> Option<Cow<'static, str>> {
    value.as_text()?.ok().map(|text| text.to_owned().into())
}

/// The body of a message in one or more sections.
#[derive(Debug, Default)]
struct Body<'a> {
    /// The first part, until there are others.
    first: Option<&'a [u8]>,
    joined: Vec<u8>,
}

impl<'a> Body<'a> {
    fn append(&mut self, part: &'a [u8]) {
        match self.first.take() {
            None if self.joined.is_empty() => self.first = Some(part),
            first => {
                self.joined.extend_from_slice(first.unwrap_or_default());
                self.joined.extend_from_slice(part);
            }
        }
    }

    /// A single part shares the memory of the message.
    fn into_bytes(self, payload: &Bytes) -> Bytes {
        match self.first {
            Some(first) => payload.slice_ref(first),
            None => self.joined.into(),
        }
    }
}
