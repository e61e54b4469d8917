//! The whole payload of a task, where its record has it.

use bytes::Bytes;

use super::{StoredStatus, record::Record};
use crate::{
    codec::{Codec, ReadableBody, json_text::Fields},
    dead_letters::dropped_between,
    store::decode_envelope,
};

/// The complete body of a task's message.
#[derive(Debug, Clone)]
pub(super) struct WholeBody {
    pub(super) content_type: Option<String>,
    pub(super) bytes: Bytes,
}

impl WholeBody {
    pub(super) fn of(record: &Record) -> Option<Self> {
        if let Some(new) = record.edit.as_ref().and_then(|edit| edit.payload.as_ref()) {
            let content_type = Some(new.content_type.clone());
            return Some(Self { content_type, bytes: new.body.clone() });
        }
        // A redrive may have edited the body, which the record learns only when a worker starts the task.
        let may_be_edited = record.status == StoredStatus::Queued
            && record.redrives > 0
            && record.attempt == 0
            && record.copy.is_none();
        let excerpt = record.excerpt.as_ref().filter(|_| !may_be_edited);
        // The copy comes second, because publisher middleware may have encrypted it.
        excerpt.and_then(|excerpt| excerpt.whole_body()).or_else(|| {
            let message = decode_envelope(record.copy.as_ref()?).ok()?.message;
            let content_type = message.content_type.as_deref().map(str::to_owned);
            Some(Self { content_type, bytes: message.body })
        })
    }

    pub(super) fn payload(&self) -> ReadableBody {
        let body = ReadableBody::new(self.content_type.as_deref(), &self.bytes);
        let ReadableBody::Json(json) = &body else { return body };
        let params = params_of(json).map(|params| ReadableBody::new(None, params.as_bytes()));
        params.unwrap_or(body)
    }

    pub(super) fn codec(&self) -> Option<Codec> {
        Codec::of(self.content_type.as_deref(), &self.bytes).ok()
    }

    /// The priority in the envelope, which workers in other languages read.
    pub(super) fn priority(&self) -> Option<u8> {
        let body = ReadableBody::new(self.content_type.as_deref(), &self.bytes);
        params_of(body.as_str())?;
        let fields: Fields<'_> = serde_json::from_str(body.as_str()).ok()?;
        fields.get("priority")?.get().parse().ok()
    }

    pub(super) fn dropped_fields(&self, new: &str) -> Option<Vec<String>> {
        let codec = self.codec()?;
        let ReadableBody::Json(old) = self.payload() else { return None };
        dropped_between(&old, new, codec)
    }
}

/// Returns `None` for a plain body, which is its own payload.
fn params_of(body: &str) -> Option<&str> {
    let fields: Fields<'_> = serde_json::from_str(body).ok()?;
    Some(fields.get("type").and_then(|_| fields.get("params"))?.get())
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, Utc};
    use postrider_core::Message;

    use super::*;
    use crate::store::Tenant;

    const NOW: DateTime<Utc> = DateTime::UNIX_EPOCH;

    fn queued(message: &Message) -> Record {
        Record::queued(message, &Tenant::default(), "jobs", NOW)
    }

    #[test]
    fn compares_only_a_whole_and_current_payload_in_json() {
        let dropped = |record: &Record| WholeBody::of(record)?.dropped_fields(r#"{"a":1}"#);
        let task = r#"{"type":"job","params":{"a":0,"b":0},"priority":4}"#;
        for body in [task, r#"{"a":0,"b":0}"#] {
            for codec in [Codec::Json, Codec::MessagePack] {
                let message = Message::new(codec.encode_json(body).unwrap());
                assert_eq!(dropped(&queued(&message)).unwrap(), ["b"], "{body}");
            }
        }
        assert_eq!(dropped(&queued(&Message::new(task)).redrive(1, NOW).unwrap()), None);
        assert_eq!(dropped(&queued(&Message::new("1".repeat(2_000)))), None);
        let xml = queued(&Message::new("<a/>").with_content_type("text/xml"));
        assert_eq!(dropped(&xml), None);
        assert_eq!(WholeBody::of(&xml).unwrap().payload().as_str(), "<a/>");
    }
}
