//! What a record keeps of its message, so that operators can find the task.

use bytes::Bytes;
use postrider_core::Message;
use serde::{Deserialize, Serialize};

use super::payload::WholeBody;
use crate::{
    codec::{Codec, search},
    message::header_text,
};

/// Each change of the status writes them again.
const MAX_BODY_BYTES: usize = 1_024;
const MAX_HEADER_BYTES: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Excerpt {
    content_type: Option<String>,
    body: Bytes,
    /// A line `name=value` for each.
    pub(super) headers: String,
    /// Whether a change has replaced a body in MessagePack, whose printed form an operator may put back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    was_message_pack: bool,
}

impl Excerpt {
    pub(super) fn of(message: &Message) -> Option<Box<Self>> {
        let conversation =
            message.correlation_id.iter().filter(|_| message.correlation_id != message.message_id);
        let own = message.headers.iter().filter(|(name, _)| !name.starts_with("postrider-"));
        let lines = own.map(|(name, value)| format!("{name}={}\n", header_text(value)));
        let mut headers: String = conversation.map(|id| format!("{id}\n")).chain(lines).collect();
        headers.truncate(headers.floor_char_boundary(MAX_HEADER_BYTES));
        let body = message.body.slice(..message.body.len().min(MAX_BODY_BYTES));
        let content_type = message.content_type.as_deref().map(str::to_owned);
        (!body.is_empty())
            .then(|| Box::new(Self { content_type, body, headers, was_message_pack: false }))
    }

    pub(super) fn with_body(&self, content_type: &str, body: &Bytes) -> Box<Self> {
        let body = body.slice(..body.len().min(MAX_BODY_BYTES));
        Box::new(Self {
            content_type: Some(content_type.to_owned()),
            body,
            headers: self.headers.clone(),
            was_message_pack: self.accepts_notation(),
        })
    }

    /// As [`of`](Self::of), for a message that takes the place of that of `earlier`.
    pub(super) fn of_successor(message: &Message, earlier: Option<&Self>) -> Option<Box<Self>> {
        let mut excerpt = Self::of(message)?;
        excerpt.was_message_pack = earlier.is_some_and(Self::accepts_notation);
        Some(excerpt)
    }

    /// Whether `{"$hex": "ff"}` in a new payload stands for bytes. For a task in JSON, it is an ordinary object.
    pub(super) fn accepts_notation(&self) -> bool {
        self.was_message_pack || self.codec() == Some(Codec::MessagePack)
    }

    /// Returns the body, unless it may have been cut.
    pub(super) fn whole_body(&self) -> Option<WholeBody> {
        (self.body.len() < MAX_BODY_BYTES).then(|| WholeBody {
            content_type: self.content_type.clone(),
            bytes: self.body.clone(),
        })
    }

    fn codec(&self) -> Option<Codec> {
        Codec::of(self.content_type.as_deref(), &self.body).ok()
    }

    /// Whether the payload has an encoding of its own, which JSON cannot replace.
    pub(super) fn is_opaque(&self) -> bool {
        self.codec().is_none()
    }

    pub(super) fn body_text(&self) -> String {
        search::text_of(self.content_type.as_deref(), &self.body)
    }
}
