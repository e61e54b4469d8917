//! Turns an operator's JSON into the new body of a dead letter.

use std::{io::Read, sync::Arc};

use flate2::{Compression, read::GzEncoder};
use postrider_core::{Address, Envelope, Error, ErrorKind, Result};
use serde_json::value::{RawValue, to_raw_value};

use super::{DeadMessage, fields};
use crate::codec::{
    Codec, ReadableBody, is_gzip, json_text::Fields, json_tree::JsonTree, search::envelope_of,
};

const NO_OBJECT: &str = r#"a merge needs an object, such as {"cents": 250}"#;
const NO_FIELDS: &str = "the payload has no fields to merge with; replace it instead";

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
        let (codec, new) = (self.codec()?, parse(json)?);
        let whole = match self.readable_body() {
            ReadableBody::Json(old) => in_envelope(&old, new),
            _ => None,
        };
        self.with_whole_body(codec, whole.as_deref().unwrap_or(json))
    }

    /// Returns the dead letter with the fields of the object `json` changed or added. All others keep their exact values.
    ///
    /// Objects are merged at any depth. Any other value, also a list or null, replaces the old one. In one of Postrider's
    /// envelopes, `json` applies to the payload. It applies to the whole body if it has the field that holds the payload,
    /// such as `params`, and the payload has none of that name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `json` or the payload is not an object, and as [`with_json_body`](Self::with_json_body).
    pub fn with_merged_fields(&self, json: &str) -> Result<Self> {
        let (codec, changes) = (self.codec()?, parse(json)?);
        let Some(changed) = fields::object(changes, codec) else {
            return Err(invalid(&NO_OBJECT));
        };
        let no_fields = || invalid(&NO_FIELDS);
        let ReadableBody::Json(old) = self.readable_body() else { return Err(no_fields()) };
        let old = parse(&old)?;
        let body = fields::object(old, codec).ok_or_else(no_fields)?;
        let mut changes = changes.to_owned();
        if let Some((_, name)) = envelope_of(&body) {
            let payload = body.get(name).and_then(|it| fields::object(it, codec));
            if changed.get(name).is_none()
                || payload.as_ref().is_some_and(|it| it.get(name).is_some())
            {
                payload.ok_or_else(no_fields)?;
                let wrapped = to_raw_value(&Fields(vec![(name.to_owned(), &*changes)]));
                changes = wrapped.map_err(|error| invalid(&error))?;
            }
        }
        self.with_whole_body(codec, &merged_with(old.get(), changes.get(), codec)?)
    }

    /// Returns the paths of the fields and list items that the body of `edited` lacks, such as `params.items[2].sku`.
    ///
    /// A field that is dropped as a whole stands for all within it. If a body is not readable as JSON, the only path is
    /// `(the whole body)`. After 1 MiB of paths, the last one is `(and more)`.
    #[must_use]
    pub fn dropped_fields(&self, edited: &Self) -> Vec<String> {
        if let (ReadableBody::Json(old), ReadableBody::Json(new)) =
            (self.readable_body(), edited.readable_body())
            && let Ok(codec) = self.codec()
            && let Some(dropped) = dropped_between(&old, &new, codec)
        {
            return dropped;
        }
        Vec::from_iter((!self.message().body.is_empty()).then(|| "(the whole body)".to_owned()))
    }

    fn codec(&self) -> Result<Codec> {
        let message = self.message();
        Codec::of(message.content_type.as_deref(), &message.body).map_err(|error| invalid(&error))
    }

    fn with_whole_body(&self, codec: Codec, json: &str) -> Result<Self> {
        let mut message = self.message().clone();
        let body = codec.encode_json(json).map_err(|error| invalid(&error))?;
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

/// Returns the paths that only the JSON `old` has, or `None` if one of the two is invalid.
pub(crate) fn dropped_between(old: &str, new: &str, codec: Codec) -> Option<Vec<String>> {
    let old = parse(old).and_then(tree).ok()?;
    let new = parse(new).and_then(tree).ok()?;
    Some(fields::dropped(&old, &new, codec))
}

/// Returns the object `old` with the fields of the object `changes`, as [`DeadMessage::with_merged_fields`] does.
pub(crate) fn merged_with(old: &str, changes: &str, codec: Codec) -> Result<String> {
    let (old, changes) = (parse(old)?, parse(changes)?);
    fields::object(changes, codec).ok_or_else(|| invalid(&NO_OBJECT))?;
    fields::object(old, codec).ok_or_else(|| invalid(&NO_FIELDS))?;
    let merged = fields::merge(tree(old)?, tree(changes)?, codec);
    serde_json::to_string(&merged).map_err(|error| invalid(&error))
}

fn invalid(why: &dyn ToString) -> Error {
    Error::new(ErrorKind::Invalid, "edit", why.to_string())
}

fn parse(json: &str) -> Result<&RawValue> {
    serde_json::from_str(json)
        .map_err(|error| invalid(&format!("the body is not valid JSON: {error}")))
}

fn tree(json: &RawValue) -> Result<JsonTree<'_>> {
    JsonTree::new(json).map_err(|error| invalid(&format!("the body has {error}")))
}

/// Returns `old` with the payload `new`, or `None` if `new` is a whole body.
fn in_envelope(old: &str, new: &RawValue) -> Option<String> {
    let mut envelope: Fields<'_> = serde_json::from_str(old).ok()?;
    let (marker, payload) = envelope_of(&envelope)?;
    let (old_marker, old_payload) = (envelope.get(marker)?, envelope.get(payload)?);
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
    // A repeated field would multiply the new payload.
    let mut new = Some(new);
    envelope
        .0
        .retain_mut(|(name, value)| name != payload || new.take().map(|it| *value = it).is_some());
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

    fn encoded(codec: Codec, json: &str) -> DeadMessage {
        dead(Message::new(codec.encode_json(json).unwrap()))
    }

    #[test]
    fn a_merge_keeps_other_fields_and_their_numbers() {
        let old = r#"{"type":"pay","params":{"z":NUMBERS,"cents":-5,"to":{"id":1,"zip":"a"}}}"#;
        for (codec, numbers) in [
            (Codec::Json, "[340282366920938463463374607431768211455,1.10,1e400]"),
            (Codec::MessagePack, r#"[18446744073709551615,0.30000000000000004,{"$hex":"ff"}]"#),
        ] {
            let old = old.replace("NUMBERS", numbers);
            for (changes, from, to) in [
                (r#"{"cents":9007199254740993}"#, "-5", "9007199254740993"),
                (r#"{"params":{"cents":5}}"#, "-5", "5"),
                (r#"{"to":{"zip":null,"new":[]}}"#, r#""a"}"#, r#"null,"new":[]}"#),
            ] {
                let merged = encoded(codec, &old).with_merged_fields(changes).unwrap();
                assert_eq!(
                    merged.message().body,
                    codec.encode_json(&old.replace(from, to)).unwrap()
                );
            }
        }
    }

    #[test]
    fn a_merge_needs_objects() {
        for (old, changes) in [("{}", "7"), ("[]", "{}"), (r#"{"type":"a","params":7}"#, "{}")] {
            let error = encoded(Codec::Json, old).with_merged_fields(changes).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{old} {changes}");
        }
    }

    #[test]
    fn names_dropped_fields_at_any_depth() {
        for (old, new, dropped) in [
            (r#"{"type":"a","params":{"b":1,"c":{"d":1}}}"#, r#"{"b":2}"#, "params.c"),
            (r#"{"a":{"b":1,"c":2},"d":{"e":1}}"#, r#"{"a":{"b":1},"d":null}"#, "a.c d.e"),
            (r#"{"a":[{"b":1},2]}"#, r#"{"a":[{}],"new":1}"#, "a[0].b a[1]"),
            (r#"{"a":{"$map":[[1,1],[2,2]]}}"#, r#"{"a":{"$map":[[2,3]]}}"#, "a[1]"),
            (r#"{"a":{"$hex":"ff"}}"#, r#"{"a":1}"#, ""),
        ] {
            let old = encoded(Codec::MessagePack, old);
            assert_eq!(old.dropped_fields(&old.with_json_body(new).unwrap()).join(" "), dropped);
        }
        let broken = dead(Message::new("{oops"));
        let dropped = broken.dropped_fields(&broken.with_json_body("{}").unwrap());
        assert_eq!(dropped, ["(the whole body)"]);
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
