use std::{io::Read, sync::Arc};

use flate2::{Compression, read::GzEncoder};
use postrider_core::{Address, Envelope, Error, ErrorKind, Result};
use serde_json::value::RawValue;

use super::DeadMessage;
use crate::codec::{Codec, ReadableBody, is_gzip, json_text::Fields};

/// The field that names the type, and that of the payload.
const ENVELOPES: [(&str, &str); 5] = [
    ("event_type", "data"),
    ("type", "params"),
    ("method", "params"),
    ("command_type", "data"),
    ("query_type", "parameters"),
];

impl DeadMessage {
    /// Returns the dead letter with another body, in the codec and compression of its own.
    ///
    /// `json` is a whole body, as from [`readable_body`](Self::readable_body). If the dead letter has one of Postrider's
    /// envelopes and `json` has none, it replaces only the payload.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if [`Codec::encode_json`] fails, or if no codec has the content type.
    pub fn with_json_body(&self, json: &str) -> Result<Self> {
        let invalid = |why: &dyn ToString| Error::new(ErrorKind::Invalid, "edit", why.to_string());
        let mut message = self.message().clone();
        let codec = Codec::of(message.content_type.as_deref(), &message.body);
        let codec = codec.map_err(|error| invalid(&error))?;
        let new: &RawValue = serde_json::from_str(json)
            .map_err(|error| invalid(&format!("the body is not valid JSON: {error}")))?;
        let whole = match self.readable_body() {
            ReadableBody::Json(old) => in_envelope(&old, new),
            _ => None,
        };
        let body = codec.encode_json(whole.as_deref().unwrap_or(json));
        let body = body.map_err(|error| invalid(&error))?;
        // Without a content type, the first byte selects the codec.
        if Codec::of(message.content_type.as_deref(), &body).ok() != Some(codec) {
            message.content_type = Some(codec.content_type().into());
        }
        message.body = if is_gzip(&message.body) {
            let mut packed = Vec::new();
            let mut encoder = GzEncoder::new(&body[..], Compression::default());
            encoder.read_to_end(&mut packed).map_err(|error| invalid(&error))?;
            packed.into()
        } else {
            body
        };
        Ok(Self::new(Arc::new(Envelope::new(Address::queue(""), message))))
    }
}

/// Returns `old` with the payload `new`, or `None` if `new` is a whole body.
fn in_envelope(old: &str, new: &RawValue) -> Option<String> {
    let mut envelope: Fields<'_> = serde_json::from_str(old).ok()?;
    let (payload, old_marker, old_payload, marker) =
        ENVELOPES.into_iter().find_map(|(marker, payload)| {
            Some((payload, envelope.get(marker)?, envelope.get(payload)?, marker))
        })?;
    if let Ok(fields) = serde_json::from_str::<Fields<'_>>(new.get()) {
        let own = serde_json::from_str::<Fields<'_>>(old_payload.get()).ok();
        // A payload can have fields with the names of the envelope.
        let is_of_envelope = |name| {
            fields.get(name).is_some() && own.as_ref().is_none_or(|own| own.get(name).is_none())
        };
        let has_marker = fields.get(marker).is_some_and(|it| it.get() == old_marker.get());
        // Without the marker, a whole body would lose its type.
        if (is_of_envelope(payload) && fields.get(marker).is_some())
            || (has_marker && is_of_envelope(marker))
            || (has_marker && fields.get(payload).is_some())
        {
            return None;
        }
    }
    envelope.0.iter_mut().filter(|(name, _)| name == payload).for_each(|field| field.1 = new);
    serde_json::to_string(&envelope).ok()
}

#[cfg(test)]
mod tests {
    use postrider_core::Message;

    use super::*;

    fn dead(message: Message) -> DeadMessage {
        DeadMessage::new(Arc::new(Envelope::new(Address::queue("dead"), message)))
    }

    fn edit(old: &str, new: &str) -> String {
        let body = Codec::MessagePack.encode_json(old).unwrap();
        let edited = dead(Message::new(body)).with_json_body(new).unwrap();
        let Message { content_type, body, .. } = edited.message();
        assert_eq!(Codec::of(content_type.as_deref(), body).unwrap(), Codec::MessagePack);
        serde_json::to_string(&edited.readable_body()).unwrap()
    }

    #[test]
    fn takes_a_whole_body_or_a_payload() {
        let task = r#"{"type":"pay","params":{"type":"card"},"nonce":{"$hex":"ff"}}"#;
        for payload in [r#"{"type":"cash"}"#, r#"{"type":"pay"}"#, r#"{"params":{}}"#, "7", "null"]
        {
            assert_eq!(edit(task, payload), task.replace(r#"{"type":"card"}"#, payload));
        }
        let whole = r#"{"type":"refund","params":1}"#;
        assert_eq!(edit(task, whole), whole);
        let event = r#"{"event_type":"saved","data":{"data":1}}"#;
        assert_eq!(edit(event, r#"{"data":2}"#), event.replace('1', "2"));
        assert_eq!(edit(event, &event.replace('1', "2")), event.replace('1', "2"));
        assert_eq!(edit(r#"{"plain":1}"#, "[2]"), "[2]");
    }

    #[test]
    fn keeps_the_compression() {
        let mut packed = Vec::new();
        GzEncoder::new(&b"[1]"[..], Compression::fast()).read_to_end(&mut packed).unwrap();
        let edited = dead(Message::new(packed)).with_json_body("[2]").unwrap();
        assert!(is_gzip(&edited.message().body));
        assert_eq!(Codec::decode::<[u8; 1]>(None, &edited.message().body).unwrap(), [2]);
    }

    #[test]
    fn refuses_invalid_json_and_other_content_types() {
        let error = dead(Message::new("{}")).with_json_body("{'a': 1}").unwrap_err();
        assert!(error.to_string().contains("not valid JSON"), "{error}");
        let xml = dead(Message::new("<a/>").with_content_type("text/xml"));
        assert!(xml.with_json_body("{}").unwrap_err().to_string().contains("text/xml"));
    }
}
