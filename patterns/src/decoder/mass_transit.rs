use std::{collections::HashMap, fmt};

use serde::{
    Deserialize,
    de::{Deserializer, IgnoredAny, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{DecodeError, Decoded, Decoder, Received, json_key, received::parse_time};
use crate::codec::Codec;

const URN_PREFIX: &str = "urn:message:";

/// Reads the events and commands of MassTransit, in its JSON envelope or as raw JSON.
///
/// The type is the first one that the message lists, such as `Shop.Contracts:OrderPlaced`. The expiration time of an
/// envelope is honoured. A request is dead-lettered, because its caller would get no response.
///
/// # Example
///
/// ```
/// use postrider::{Subscription, decoder::MassTransit};
///
/// let decoder = MassTransit::new().map_type("Shop.Contracts:OrderPlaced", "order.placed");
/// let subscription = Subscription::durable("billing", "orders").decoder(decoder);
/// # drop(subscription);
/// ```
#[derive(Debug, Clone, Default)]
#[must_use = "pass it to Subscription::decoder or Worker::decoder"]
pub struct MassTransit {
    types: HashMap<String, String>,
    key_field: Option<String>,
}

/// The aliases are the names without MassTransit's default naming policy.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope<'a> {
    #[serde(borrow, alias = "MessageType")]
    message_type: &'a RawValue,
    #[serde(borrow, alias = "Message")]
    message: Option<&'a RawValue>,
    #[serde(alias = "MessageId")]
    message_id: Option<String>,
    #[serde(alias = "ExpirationTime")]
    expiration_time: Option<String>,
    #[serde(alias = "RequestId")]
    request_id: Option<IgnoredAny>,
    #[serde(alias = "ResponseAddress")]
    response_address: Option<IgnoredAny>,
}

impl MassTransit {
    /// Creates a decoder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Handles messages of the .NET type `contract`, written as `Namespace:Name`, as `message_type`.
    ///
    /// The contract may be an interface or a base class. If several of a message are mapped, the first in its list is used.
    pub fn map_type(mut self, contract: &str, message_type: impl Into<String>) -> Self {
        self.types.insert(contract.trim_start_matches(URN_PREFIX).to_owned(), message_type.into());
        self
    }

    /// Takes the [ordering key](Decoded::with_key) from a field of the message. Messages without the field are unordered.
    /// Default: none.
    pub fn key_field(mut self, name: impl Into<String>) -> Self {
        self.key_field = Some(name.into());
        self
    }

    fn read_envelope(&self, body: &[u8]) -> Result<Decoded, DecodeError> {
        let envelope: Envelope<'_> = Codec::parse_json(body)?;
        let types = envelope.message_type.deserialize_seq(TypeChoice::new(self))?;
        let is_request = envelope.request_id.and(envelope.response_address).is_some();
        let mut decoded =
            self.decoded(types, envelope.message.map(|it| it.get().as_bytes()), is_request)?;
        decoded.id = envelope.message_id;
        Ok(match envelope.expiration_time.as_deref().map(parse_time) {
            Some(Some(time)) => decoded.expires(time),
            Some(None) => {
                decoded.with_error("the field 'expirationTime' is not a time in ISO 8601")
            }
            None => decoded,
        })
    }

    fn read_raw(
        &self,
        received: &Received<'_>,
        urns: &str,
        body: &[u8],
    ) -> Result<Decoded, DecodeError> {
        let mut types = TypeChoice::new(self);
        urns.split(';').for_each(|urn| types.add(urn));
        let is_request =
            received.header("RequestId").and(received.header("MT-Response-Address")).is_some();
        self.decoded(types, Some(body), is_request)
    }

    fn decoded(
        &self,
        types: TypeChoice<'_>,
        data: Option<&[u8]>,
        is_request: bool,
    ) -> Result<Decoded, DecodeError> {
        let message_type = types.mapped.cloned().or(types.first);
        let mut decoded = Decoded::new(message_type.ok_or("the list 'messageType' is empty")?);
        decoded.key = data.and_then(|data| json_key::field(data, self.key_field.as_deref()));
        Ok(match data {
            _ if is_request => decoded
                .with_error("the message is a request of MassTransit, which would get no response"),
            Some(data) => decoded.with_encoded_data(Codec::Json, data.to_vec()),
            None => decoded.with_error("the field 'message' of MassTransit is missing"),
        })
    }
}

impl Decoder for MassTransit {
    fn decode(&self, received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
        let message = received.message();
        let body = || Codec::Json.unpack(&message.body, received.limits());
        match (&*received.media_type(), received.header("MT-MessageType")) {
            ("application/vnd.masstransit+json", _) => self.read_envelope(&body()?).map(Some),
            ("application/json", Some(urns)) => self.read_raw(received, urns, &body()?).map(Some),
            (other, urns) if urns.is_some() || other.starts_with("application/vnd.masstransit") => {
                Err(format!(
                    "unsupported content type '{other}'; use a JSON serializer of MassTransit"
                )
                .into())
            }
            // Clients in other languages write the envelope without its content type. Postrider sets the type property.
            _ if message.message_type.is_none() => {
                Ok(body().ok().and_then(|body| self.read_envelope(&body).ok()))
            }
            _ => Ok(None),
        }
    }
}

/// Chooses among the types of a message without keeping their list.
struct TypeChoice<'a> {
    decoder: &'a MassTransit,
    first: Option<String>,
    mapped: Option<&'a String>,
}

impl<'a> TypeChoice<'a> {
    const fn new(decoder: &'a MassTransit) -> Self {
        Self { decoder, first: None, mapped: None }
    }

    fn add(&mut self, urn: &str) {
        let contract = urn.trim_start_matches(URN_PREFIX);
        self.first.get_or_insert_with(|| contract.to_owned());
        self.mapped = self.mapped.or_else(|| self.decoder.types.get(contract));
    }
}

impl<'de> Visitor<'de> for TypeChoice<'_> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list in 'messageType'")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut urns: A) -> Result<Self, A::Error> {
        while let Some(urn) = urns.next_element::<String>()? {
            self.add(&urn);
        }
        Ok(self)
    }
}
