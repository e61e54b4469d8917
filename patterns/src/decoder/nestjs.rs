use std::borrow::Cow;

use serde::{Deserialize, de::IgnoredAny};
use serde_json::value::RawValue;

use super::{
    DecodeError, Decoded, Decoder, Received, cloud_events, json_key, transcode::Transcoder,
};
use crate::codec::Codec;

/// Reads the events that `ClientProxy.emit` of NestJS sends with its default serializer.
///
/// The pattern of an event is its [type](crate::Event::TYPE). A pattern that is an object becomes JSON with sorted keys
/// and without spaces, as in NestJS. A request of `ClientProxy.send` is dead-lettered, because its caller would get no
/// reply.
///
/// # Example
///
/// ```
/// use postrider::{Subscription, decoder::NestJs};
///
/// let nest = NestJs::new().id_field("eventId").key_field("orderId");
/// let subscription = Subscription::durable("billing", "orders").decoder(nest).ordered_by_key(1);
/// # drop(subscription);
/// ```
#[derive(Debug, Clone, Default)]
#[must_use = "pass it to Subscription::decoder"]
pub struct NestJs {
    id_field: Option<String>,
    key_field: Option<String>,
}

#[derive(Deserialize)]
struct Head {
    pattern: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Packet<'a> {
    #[serde(borrow)]
    pattern: &'a RawValue,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
    /// Only in requests.
    id: Option<IgnoredAny>,
}

impl NestJs {
    /// Creates a decoder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes the [ID](Decoded::with_id) from a field of the data. Default, and if the field is missing: the message ID,
    /// which NestJS sets only if asked to.
    pub fn id_field(mut self, name: impl Into<String>) -> Self {
        self.id_field = Some(name.into());
        self
    }

    /// Takes the [ordering key](Decoded::with_key) from a field of the data. Events without the field are unordered.
    /// Default: none.
    pub fn key_field(mut self, name: impl Into<String>) -> Self {
        self.key_field = Some(name.into());
        self
    }
}

impl Decoder for NestJs {
    fn decode(&self, received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
        // Postrider sets both properties, and NestJS neither unless asked to.
        let message = received.message();
        let may_be_own = message.message_type.is_some() && message.content_type.is_some();
        match received.body() {
            // The data of a binary CloudEvent may have a field of this name.
            Ok(Head { pattern: Some(_) }) if !(may_be_own && cloud_events::is_binary(received)) => {
            }
            _ if may_be_own => return Ok(None),
            Ok(_) => return Err("the field 'pattern' of NestJS is missing".into()),
            Err(error) => return Err(error.into()),
        }
        let body = json(received)?;
        let Packet { pattern, data, id } = Codec::parse_json(&body)?;
        let address = received.address();
        let mut decoded = if pattern.get().starts_with('"') || address.exchange_name().is_empty() {
            Decoded::new(json_key::text(pattern))
        } else {
            // The order of the keys depends on the locale of the publisher, and the type must equal the binding.
            Decoded::new(address.routing_key())
        };
        let data = data.map_or("null", RawValue::get).as_bytes();
        decoded.id = json_key::field(data, self.id_field.as_deref());
        decoded.key = json_key::field(data, self.key_field.as_deref());
        Ok(Some(match id {
            Some(_) => decoded.with_error("the message is a request of NestJS, not an event"),
            None => decoded.with_encoded_data(Codec::Json, data.to_vec()),
        }))
    }
}

/// Returns the body as JSON. A custom client may send MessagePack.
fn json<'a>(received: &Received<'a>) -> Result<Cow<'a, [u8]>, DecodeError> {
    let message = received.message();
    let codec = Codec::of(message.content_type.as_deref(), &message.body)?;
    let body = codec.unpack(&message.body, received.limits())?;
    if codec == Codec::Json {
        return Ok(body);
    }
    let mut output = Transcoder::new(codec, received.limits());
    let read = codec.parse_seed(&body, &mut output);
    output.finish(read).map(Cow::Owned)
}
