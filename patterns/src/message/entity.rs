//! Names the entity of a command, without its ID.

use postrider_core::{HeaderValue, Message};
use uuid::Uuid;

use super::{derived_id, headers};

/// It has no tenant, as the entity has none. It also names the line of the entity.
pub(crate) fn entity_hash(entity_type: &str, id: &str) -> Uuid {
    derived_id([entity_type.as_bytes(), id.as_bytes()])
}

/// For the crate `postrider`: returns the tag of the kept commands of an entity.
#[must_use]
pub fn entity_tag(entity_type: &str, id: &str) -> String {
    format!("{entity_type}/{id}")
}

/// Returns the hash of the entity, if the message is a kept command that keeps its order.
pub(crate) fn line_of(message: &Message) -> Option<Uuid> {
    text(message, headers::LINE)?.parse().ok()
}

/// Returns the hash of the entity of any kept command.
pub(crate) fn entity_of(message: &Message) -> Option<Uuid> {
    let named = || {
        Some(entity_hash(
            text(message, headers::ENTITY_TYPE)?,
            text(message, headers::AGGREGATE_ID)?,
        ))
    };
    line_of(message).or_else(named)
}

fn text<'a>(message: &'a Message, header: &str) -> Option<&'a str> {
    message.headers.get(header).and_then(HeaderValue::as_text)
}
