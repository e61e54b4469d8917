use std::{fmt, str::FromStr};

use postrider_core::{ErrorKind, Message};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{Value, field_value::FieldValue, inbound::Inbound};
use crate::error::HandlerError;

/// A field of a message. It is serialized as text:
///
/// | text | field |
/// |---|---|
/// | `type`, `id`, `correlation_id`, `content_type`, `reply_to`, `priority`, `key` | message properties |
/// | `exchange`, `routing_key` | the address of the message; for a queue, an empty exchange and the queue name |
/// | `queue` | the queue from which the message was consumed |
/// | `header.NAME` | a header. `NAME` can contain dots |
/// | `body`, `body.a.b`, `body.lines.0` | the body, or a value in it; `\.` is a dot in a name |
///
/// # Example
///
/// ```
/// use postrider::routing::Field;
///
/// let field: Field = "body.order.total".parse()?;
/// assert_eq!(field, Field::body("order.total"));
/// assert_eq!(field.to_string(), "body.order.total");
/// assert!("body..total".parse::<Field>().is_err());
/// # Ok::<(), postrider_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Field {
    /// Message type.
    Type,
    /// Message ID.
    Id,
    /// Correlation ID.
    CorrelationId,
    /// Content type.
    ContentType,
    /// Reply address.
    ReplyTo,
    /// Priority.
    Priority,
    /// Ordering key.
    Key,
    /// Exchange to which the message was published.
    Exchange,
    /// Routing key of the message.
    RoutingKey,
    /// Queue from which the message was consumed.
    Queue,
    /// A header.
    Header(String),
    /// A path in the decoded body. Empty for the whole body.
    Body(Vec<String>),
}

const PLAIN: [(&str, Field); 10] = [
    ("type", Field::Type),
    ("id", Field::Id),
    ("correlation_id", Field::CorrelationId),
    ("content_type", Field::ContentType),
    ("reply_to", Field::ReplyTo),
    ("priority", Field::Priority),
    ("key", Field::Key),
    ("exchange", Field::Exchange),
    ("routing_key", Field::RoutingKey),
    ("queue", Field::Queue),
];

impl Field {
    /// Selects a header.
    pub fn header(name: impl Into<String>) -> Self {
        Self::Header(name.into())
    }

    /// Selects a path in the body, with names separated by dots. An empty path is the whole body. Paths with empty
    /// names, such as `a..b`, are rejected when the router starts.
    #[must_use]
    pub fn body(path: &str) -> Self {
        Self::Body(if path.is_empty() { Vec::new() } else { split(path) })
    }

    /// Fails if the field has no text form.
    pub(super) fn check(&self) -> postrider_core::Result<()> {
        let why = match self {
            Self::Header(name) if name.is_empty() => "the name of the header is empty",
            Self::Body(path) if path.iter().any(String::is_empty) => {
                "the path contains an empty name"
            }
            _ => return Ok(()),
        };
        let error = postrider_core::Error::new(ErrorKind::Invalid, "field", why);
        Err(error.with_context("field", self.to_string()))
    }

    /// Fails if the body is needed and cannot be decoded.
    pub(super) fn read_field<'a>(
        &self,
        inbound: &'a Inbound,
    ) -> Result<Option<FieldValue<'a>>, HandlerError> {
        let Message { message_type, message_id, correlation_id, content_type, reply_to, .. } =
            inbound.message();
        let text = |text: &'a Option<std::borrow::Cow<'static, str>>| {
            text.as_deref().map(FieldValue::text)
        };
        Ok(match self {
            Self::Type => text(message_type),
            Self::Id => text(message_id),
            Self::CorrelationId => text(correlation_id),
            Self::ContentType => text(content_type),
            Self::ReplyTo => text(reply_to),
            Self::Priority => inbound.message().priority.map(|level| FieldValue::Int(level.into())),
            Self::Key => text(&inbound.message().key),
            Self::Exchange => Some(FieldValue::text(inbound.address().exchange_name())),
            Self::RoutingKey => Some(FieldValue::text(inbound.address().routing_key())),
            Self::Queue => Some(FieldValue::text(inbound.queue())),
            Self::Header(name) => {
                let headers = &inbound.message().headers;
                inbound.spend(headers.len())?;
                headers.get(name).filter(|value| !value.is_null()).map(FieldValue::from)
            }
            Self::Body(path) => in_body(path, inbound)?.map(FieldValue::in_body),
        })
    }

    /// Integers and booleans are converted; other types return `None`.
    pub(super) fn key(&self, inbound: &Inbound) -> Result<Option<String>, HandlerError> {
        Ok(match self.read_field(inbound)? {
            Some(FieldValue::Text(text)) => Some(text.into_owned()),
            Some(FieldValue::Int(number)) => Some(number.to_string()),
            Some(FieldValue::Bool(value)) => Some(value.to_string()),
            _ => None,
        })
    }

    /// Returns `None` for fields outside the body.
    pub(super) fn value<'a>(
        &self,
        inbound: &'a Inbound,
    ) -> Result<Option<&'a Value>, HandlerError> {
        match self {
            Self::Body(path) => in_body(path, inbound),
            _ => Ok(None),
        }
    }
}

fn in_body<'a>(path: &[String], inbound: &'a Inbound) -> Result<Option<&'a Value>, HandlerError> {
    let mut value = inbound.body()?;
    for step in path {
        inbound.spend(value.width())?;
        match value.step(step) {
            Some(within) => value = within,
            None => return Ok(None),
        }
    }
    Ok(Some(value))
}

fn split(path: &str) -> Vec<String> {
    let mut names = vec![String::new()];
    let mut characters = path.chars();
    while let Some(character) = characters.next() {
        match (character, names.last_mut()) {
            ('.', _) => names.push(String::new()),
            ('\\', Some(name)) => name.extend(characters.next()),
            (character, Some(name)) => name.push(character),
            (_, None) => {}
        }
    }
    names
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header.{name}"),
            Self::Body(path) => {
                f.write_str("body")?;
                for name in path {
                    write!(f, ".{}", name.replace('\\', "\\\\").replace('.', "\\."))?;
                }
                Ok(())
            }
            plain => {
                let text = PLAIN.iter().find(|(_, field)| field == plain);
                f.write_str(text.map_or("", |(text, _)| text))
            }
        }
    }
}

impl FromStr for Field {
    type Err = postrider_core::Error;

    fn from_str(text: &str) -> postrider_core::Result<Self> {
        if let Some((_, field)) = PLAIN.iter().find(|(known, _)| *known == text) {
            return Ok(field.clone());
        }
        let field = match text.split_once('.') {
            None if text == "body" => Some(Self::body("")),
            Some(("header", name)) => Some(Self::header(name)),
            Some(("body", path)) => Some(Self::Body(split(path))),
            _ => None,
        };
        field.filter(|field| field.check().is_ok()).ok_or_else(|| {
            let why = "unknown field; see the documentation of `Field` for the names";
            postrider_core::Error::new(ErrorKind::Invalid, "field", why)
                .with_context("field", text.to_owned())
        })
    }
}

impl Serialize for Field {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Field {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_prints_fields() {
        for text in [
            "type",
            "id",
            "correlation_id",
            "content_type",
            "reply_to",
            "priority",
            "key",
            "exchange",
            "routing_key",
            "queue",
            "header.x.y",
            "body",
            "body.a.0.b",
            r"body.a\.b.c\\d",
        ] {
            assert_eq!(text.parse::<Field>().unwrap().to_string(), text);
        }
        assert_eq!(Field::body(r"a\.b.c"), Field::Body(vec!["a.b".to_owned(), "c".to_owned()]));
        for text in ["", "header", "header.", "body.", "body.a.", "body.a..b", "types", "Type"] {
            assert!(text.parse::<Field>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_empty_path_is_the_whole_body() {
        assert_eq!(Field::body(""), Field::Body(Vec::new()));
        assert_eq!(Field::body("").to_string().parse::<Field>().unwrap(), Field::body(""));
        Field::body("").check().unwrap();
        for wrong in [".", "a..b", ".a", "a."] {
            let error = Field::body(wrong).check().unwrap_err();
            assert!(error.to_string().contains("body"), "{wrong}: {error}");
        }
        assert!(Field::header("").check().is_err());
    }
}
