//! Recognizes the envelopes of other systems, which a struct of optional fields would read as an empty value.

use postrider_core::Message;
use serde::{
    Deserialize,
    de::{DeserializeOwned, DeserializeSeed, Deserializer},
};

use super::{
    Codec, CodecError, Limits,
    outline::{KeysByLevel, Outline},
    shape::{self, Shape},
};

/// The keys by which the envelope of a system is recognized.
struct Signature {
    system: &'static str,
    decoder: Option<&'static str>,
    marker: &'static str,
    payloads: &'static [&'static str],
}

const fn signature(
    system: &'static str,
    decoder: Option<&'static str>,
    marker: &'static str,
    payloads: &'static [&'static str],
) -> Signature {
    Signature { system, decoder, marker, payloads }
}

const CELERY: Signature = signature("Celery", Some("Celery"), "task", &["args", "kwargs"]);

const SIGNATURES: &[Signature] = &[
    signature("MassTransit", Some("MassTransit"), "messageType", &["message"]),
    signature("MassTransit", Some("MassTransit"), "MessageType", &["Message"]),
    signature("CloudEvents", Some("CloudEvents"), "specversion", &["data", "data_base64"]),
    signature("NestJS", Some("NestJs"), "pattern", &["data"]),
    CELERY,
    signature("Dramatiq", None, "actor_name", &["args", "kwargs"]),
    signature("Amazon SNS", None, "TopicArn", &["Message"]),
];

/// Keys under which envelopes have their payload. It includes those of [`SIGNATURES`].
pub(super) const WRAPPERS: &[&str] = &[
    "args",
    "body",
    "Body",
    "content",
    "data",
    "Data",
    "data_base64",
    "detail",
    "event",
    "kwargs",
    "message",
    "Message",
    "payload",
    "Payload",
];

/// Fields of envelopes that the type of a payload often has too. They do not show that a type is meant for the envelope.
const COMMON_NAMES: &[&str] =
    &["id", "source", "subject", "time", "type", "version", "expires", "retries", "options"];

/// Replaces `read` by an error if the map in `body` is a foreign envelope whose payload `T` has not received.
///
/// `is_whole` is whether `T` was read from the whole body. Otherwise it was read from null or an empty map.
pub(super) fn check_map<T: DeserializeOwned>(
    codec: Codec,
    body: &[u8],
    read: Result<T, CodecError>,
    is_whole: bool,
) -> Result<T, CodecError> {
    let shape = Shape::of::<T>();
    let fields = shape.fields();
    let outline = outline(codec, body, fields)?;
    let is_outside = |field: &&str| outline.get(field).is_some();
    let hides_field =
        |inner: &Outline| fields.iter().any(|it| inner.get(it).is_some() && !is_outside(it));

    let Some((signature, payload)) =
        SIGNATURES.iter().find_map(|it| Some((it, it.payload(&outline)?)))
    else {
        return match WRAPPERS.iter().find(|key| outline.get(key).is_some_and(hides_field)) {
            Some(key) if read.is_ok() && !fields.iter().any(is_outside) => Err(codec.decode_error(format!(
                "the fields of the type are inside `{key}`, as in the envelope of another system; write a `Decoder` for it"
            ))),
            _ => read,
        };
    };
    let has_rare_field = fields.iter().any(|it| is_outside(it) && !COMMON_NAMES.contains(it));
    let is_intended = match shape {
        Shape::Fields([]) => true,
        _ if !is_whole => false,
        Shape::Fields(_) if signature.payloads.iter().any(|key| shape.declares(key)) => true,
        Shape::Fields(_) => match payload {
            // An `id` in both places is more likely that of the payload.
            _ if !has_rare_field && fields.iter().any(|it| payload.get(it).is_some()) => false,
            Outline::Map(_) => fields.iter().any(is_outside) && !hides_field(payload),
            // The payload has no names to compare.
            _ => fields.iter().all(is_outside) || has_rare_field,
        },
        _ => !shape::ignores::<T>(signature.payloads),
    };
    signature.check(codec, read, is_intended)
}

/// As [`check_map`], for the list of Celery's protocol 2. A struct would take its three parts as its first fields.
pub(super) fn check_list<T: DeserializeOwned>(
    codec: Codec,
    body: &[u8],
    read: Result<T, CodecError>,
) -> Result<T, CodecError> {
    let fields = Shape::of::<T>().fields();
    let is_intended = fields.is_empty() || fields.iter().any(|field| field.contains("arg"));
    if (is_intended && read.is_ok()) || !is_celery_list(codec, body) {
        return read;
    }
    CELERY.check(codec, read, is_intended)
}

/// Returns the end of the error for a message without a handler: the decoder that it needs, or nothing.
pub(crate) fn decoder_advice(message: &Message, limits: Limits) -> String {
    let find = || {
        if message.headers.get(CELERY.marker).is_some() {
            return Some(&CELERY);
        }
        let codec = Codec::of(message.content_type.as_deref(), &message.body).ok()?;
        let outline = outline(codec, &codec.unpack(&message.body, limits).ok()?, &[]).ok()?;
        SIGNATURES.iter().find(|signature| signature.payload(&outline).is_some())
    };
    // Postrider sets the type property.
    let found = if message.message_type.is_some() { None } else { find() };
    found.map(|signature| format!(": {}", signature.advice())).unwrap_or_default()
}

fn outline(codec: Codec, body: &[u8], fields: &[&'static str]) -> Result<Outline, CodecError> {
    let mut keys = [fields, WRAPPERS].concat();
    keys.extend(SIGNATURES.iter().map(|signature| signature.marker));
    codec.parse_seed(body, KeysByLevel(&[&keys, fields]))
}

fn is_celery_list(codec: Codec, body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Body(Outline, Outline, #[serde(deserialize_with = "workflow")] Outline);

    fn workflow<'de, D: Deserializer<'de>>(from: D) -> Result<Outline, D::Error> {
        KeysByLevel(&[&["errbacks"]]).deserialize(from)
    }

    let Ok(Body(Outline::List { .. }, Outline::Map(_), last)) = codec.parse_own(body) else {
        return false;
    };
    last.get("errbacks").is_some()
}

impl Signature {
    fn payload<'a>(&self, outline: &'a Outline) -> Option<&'a Outline> {
        let marker = outline.get(self.marker)?;
        // Plain bodies have these names too, but with one type as text.
        if self.system == "MassTransit" && !matches!(marker, Outline::List { .. }) {
            return None;
        }
        self.payloads.iter().filter_map(|key| outline.get(key)).find(|value| !value.is_empty())
    }

    fn advice(&self) -> String {
        let remedy = match self.decoder {
            Some(name) => format!("give the worker or subscription `decoder::{name}`"),
            None => "write a `Decoder` for it".to_owned(),
        };
        format!("the body is an envelope of {}; {remedy}", self.system)
    }

    fn check<T>(
        &self,
        codec: Codec,
        read: Result<T, CodecError>,
        is_intended: bool,
    ) -> Result<T, CodecError> {
        match read {
            Ok(_) if !is_intended => Err(codec.decode_error(self.advice())),
            Err(CodecError::Decode { source, .. }) => {
                Err(codec.decode_error(format!("{}. Without it: {source}", self.advice())))
            }
            read => read,
        }
    }
}
