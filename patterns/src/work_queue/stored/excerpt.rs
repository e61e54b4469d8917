//! What a record keeps of its message, so that operators can find the task.

use bytes::Bytes;
use postrider_core::Message;
use serde::{Deserialize, Serialize};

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
        (!body.is_empty()).then(|| Box::new(Self { content_type, body, headers }))
    }

    pub(super) fn with_body(&self, content_type: &str, body: &Bytes) -> Box<Self> {
        let body = body.slice(..body.len().min(MAX_BODY_BYTES));
        Box::new(Self {
            content_type: Some(content_type.to_owned()),
            body,
            headers: self.headers.clone(),
        })
    }

    /// Whether the payload has an encoding of its own, which JSON cannot replace.
    pub(super) fn is_opaque(&self) -> bool {
        Codec::of(self.content_type.as_deref(), &self.body).is_err()
    }

    pub(super) fn body_text(&self) -> String {
        search::text_of(self.content_type.as_deref(), &self.body)
    }
}
