use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use postrider_core::Envelope;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    former_names::Found,
    wire::{self, EventHead},
};
use crate::{
    codec::placeholder::placeholder,
    codec::{
        self, Codec, CodecError, Limits, Payload, keeping_plain,
        lost_fields::{is_json_of, lost_field},
        read_or_default,
    },
    decoder::{Foreign, Received, cloud_events},
    store::EventRecord,
    version::{self, Earlier, Labelled, Tolerance, Versions},
};

/// An event type. `postrider::prelude` has a derive for it.
///
/// # Example: an event with a version and an aggregate
///
/// ```
/// use std::borrow::Cow;
/// use postrider::Event;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct UserRegistered { user_id: String }
///
/// impl Event for UserRegistered {
///     const TYPE: &'static str = "user.registered";
///     const VERSION: u32 = 2;
///
///     fn aggregate_id(&self) -> Option<Cow<'_, str>> {
///         Some(Cow::Borrowed(&self.user_id))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event",
    note = "add `#[derive(Serialize, Deserialize, Event)]` and `#[event(\"name\")]` to it"
)]
pub trait Event: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Event type on the wire, also used as routing key: words separated by dots.
    const TYPE: &'static str;

    /// Version of the data. Default: 1.
    const VERSION: u32 = 1;

    /// Types that this event had before it was renamed. Its handlers also receive those. Default: none.
    const FORMER_NAMES: &'static [&'static str] = &[];

    /// Fields that stored events may have although this type lacks them, such as removed ones. Default: none.
    ///
    /// With any other unknown field that is not null, an entity or a projection leaves the event to a newer release.
    const IGNORED_FIELDS: &'static [&'static str] = &[];

    /// Set by the derive: whether it has the option `key`.
    #[doc(hidden)]
    const DECLARES_KEY: Option<bool> = None;

    /// Names the [earlier form](crate::version) of this type, with [`Earlier::event`]. Default: none.
    fn earlier() -> Earlier<Self> {
        Earlier::none()
    }

    /// ID of the entity that the event belongs to. [Ordered subscriptions](super::Subscription::ordered_by_key) use
    /// it as their key, and other durable ones must be [`unordered`](super::Subscription::unordered). Default: none.
    fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        None
    }
}

impl<T: Event> Versions<T> {
    /// Returns those of an event.
    #[must_use]
    pub const fn of_event() -> Self {
        Self::new(T::TYPE, T::FORMER_NAMES, T::VERSION, T::earlier).reading(read::<T>)
    }
}

fn read<E: Event>(data: Payload<'_>) -> Result<E, CodecError> {
    let event: E = data.read()?;
    let Some(stored) = data.exact_json().filter(|json| !is_json_of(json, &event)) else {
        return Ok(event);
    };
    let encode = |event: &E| keeping_plain(|| Codec::Json.encode(event)).ok();
    let recode = |json: &[u8]| {
        encode(
            &Payload::alone(Some(Codec::Json.content_type()), json, Limits::default())
                .read()
                .ok()?,
        )
    };
    match encode(&event).and_then(|again| lost_field(stored, &again, E::IGNORED_FIELDS, &recode)) {
        Some(field) => Err(unknown_field(&field)),
        None => Ok(event),
    }
}

fn unknown_field(field: &str) -> CodecError {
    Codec::Json.decode_error(format!(
        "the event has the field '{field}', which this release does not read. If it was removed, add `ignores = \"{field}\"` to \
         #[event(…)]"
    ))
}

impl<T: Event> Earlier<T> {
    /// Converts events of the type `Old`. This also applies to stored events.
    pub fn event<Old: Event>(convert: fn(Old) -> T) -> Self {
        const { Versions::<T>::of_event().assert_follows(Versions::<Old>::of_event()) };
        Self::new(Versions::of_event(), convert)
    }
}

/// A received or stored event, before its data is decoded.
#[derive(Debug, Clone)]
pub struct RawEvent {
    head: EventHead,
    body: Body,
    /// Set where an [`EventSet`](super::EventSet) decodes it.
    pub(super) tolerance: Option<Arc<Tolerance>>,
    /// Records the version that the `decode` of a variant has produced, while its set is checked.
    pub(super) decoded_as: Option<Arc<OnceLock<u32>>>,
    /// Set if it has no data, and only asks a set for its [former names](super::former_names).
    pub(super) probe: Option<Found>,
}

#[derive(Debug, Clone)]
enum Body {
    Message {
        envelope: Arc<Envelope>,
        limits: Limits,
    },
    /// The data alone, as JSON.
    Stored(Bytes),
    /// As `Stored`, but its type must read each field.
    Exact(Bytes),
    /// The data alone, from a decoder.
    Decoded {
        data: codec::Body,
        limits: Limits,
    },
}

impl RawEvent {
    /// Decodes an event without its data. Plain AMQP clients may omit the type and the ID from the body. They are
    /// then taken from the message properties or the routing key.
    pub(super) fn read(envelope: &Arc<Envelope>, limits: Limits) -> Result<Self, CodecError> {
        let message = &envelope.message;
        let version = version::header::read(&message.headers)?;
        let cloud_data = match version {
            Some(_) => cloud_events::own_data(&Received::new(envelope, limits))?,
            None => None,
        };
        let mut head = match Codec::find(message.content_type.as_deref(), &message.body) {
            Some(codec) if cloud_data.is_none() => wire::decode_head(codec, limits, &message.body)?,
            _ => EventHead {
                aggregate_id: message.key.as_deref().map(str::to_owned),
                ..EventHead::default()
            },
        };
        head.version = version.or(head.version);
        if head.event_type.is_none() {
            let event_type = message.message_type.as_deref();
            let event_type = event_type.unwrap_or_else(|| envelope.address.routing_key());
            head.event_type = Some(event_type.to_owned());
        }
        if head.event_id.is_none() {
            head.event_id = message.message_id.as_deref().map(str::to_owned);
        }
        let body = match cloud_data {
            Some(data) => Body::Decoded { data, limits },
            None => Body::Message { envelope: Arc::clone(envelope), limits },
        };
        Ok(Self { head, body, tolerance: None, decoded_as: None, probe: None })
    }

    pub(super) fn decoded(foreign: &Foreign, data: codec::Body, limits: Limits) -> Self {
        let message = &foreign.envelope.message;
        let head = EventHead {
            event_id: message.message_id.as_deref().map(str::to_owned),
            event_type: Some(foreign.message_type.clone()),
            aggregate_id: message.key.as_deref().map(str::to_owned),
            version: foreign.version,
        };
        Self {
            head,
            body: Body::Decoded { data, limits },
            tolerance: None,
            decoded_as: None,
            probe: None,
        }
    }

    /// Creates an event from its JSON data, to test [`EventSet::decode`](super::EventSet::decode) with data of earlier
    /// versions.
    pub fn from_json(event_type: impl Into<String>, version: u32, data: impl Into<Bytes>) -> Self {
        let (event_type, version) = (Some(event_type.into()), Some(version));
        let head = EventHead { event_id: None, event_type, aggregate_id: None, version };
        Self {
            head,
            body: Body::Stored(data.into()),
            tolerance: None,
            decoded_as: None,
            probe: None,
        }
    }

    pub(super) fn probe(event_type: &str, version: u32, found: &Found) -> Self {
        let mut event = Self::from_json(event_type, version, "{}");
        (event.head.event_id, event.head.aggregate_id) =
            (Some("1".to_owned()), Some("1".to_owned()));
        Self { probe: Some(Arc::clone(found)), ..event }
    }

    pub(super) fn rename(&mut self, event_type: &str) {
        self.head.event_type = Some(event_type.to_owned());
    }

    /// Returns an event without a type and data, for [`set_stored`](Self::set_stored).
    pub(crate) fn blank() -> Self {
        Self::from_json(String::new(), 1, Bytes::new())
    }

    /// Turns this into a stored event, and reuses its memory. `is_exact`: whether a field that its type does not read makes it
    /// undecodable.
    pub(crate) fn set_stored(&mut self, record: &EventRecord, is_exact: bool) -> &mut Self {
        let set =
            |field: &mut Option<String>, text: &str| text.clone_into(field.get_or_insert_default());
        // Much faster than `to_string`, and a load does it for each event.
        set(&mut self.head.event_id, record.id.hyphenated().encode_lower(&mut [0; 36]));
        set(&mut self.head.event_type, &record.event_type);
        set(&mut self.head.aggregate_id, record.aggregate_id());
        self.head.version = Some(record.type_version);
        let data = record.data.clone();
        self.body = if is_exact { Body::Exact(data) } else { Body::Stored(data) };
        self.decoded_as = None;
        self
    }

    /// Returns the event ID, if the publisher set one.
    #[must_use]
    pub fn event_id(&self) -> Option<&str> {
        self.head.event_id.as_deref()
    }

    /// Returns the event type.
    #[must_use]
    pub fn event_type(&self) -> &str {
        self.head.event_type.as_deref().unwrap_or_default()
    }

    /// Returns the ID of the entity that the event belongs to.
    #[must_use]
    pub fn aggregate_id(&self) -> Option<&str> {
        self.head.aggregate_id.as_deref()
    }

    /// Returns the version of the data. Default: 1.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.head.version.unwrap_or(1)
    }

    /// Decodes the data, or the whole body if it has no envelope. Unlike [`EventSet::decode`](super::EventSet::decode),
    /// this ignores the version, and unknown fields of a stored event.
    ///
    /// # Errors
    ///
    /// [`CodecError`] if the data cannot be decoded as `T`.
    pub fn data<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        self.probe
            .as_ref()
            .and_then(|_| placeholder())
            .map_or_else(|| self.labelled().data.read(), Ok)
    }

    pub(super) fn labelled(&self) -> Labelled<'_> {
        let data = match &self.body {
            Body::Message { envelope, limits } => wire::data(&envelope.message, *limits),
            Body::Stored(data) => {
                Payload::alone(Some(Codec::Json.content_type()), data, Limits::default())
            }
            Body::Exact(data) => {
                Payload::alone(Some(Codec::Json.content_type()), data, Limits::default()).exact()
            }
            Body::Decoded { data, limits } => Payload::decoded(data, *limits),
        };
        Labelled { name: self.event_type(), version: self.version(), data }
    }

    /// Decodes the data for a handler that was chosen by its version.
    pub(super) fn convert<E: Event>(&self) -> Result<E, CodecError> {
        Versions::of_event().read(self.version(), self.labelled().data)
    }

    /// Decodes the metadata. Stored events have none, nor have those of a [decoder](crate::decoder) or an
    /// [encoding](crate::codec::Encoding).
    ///
    /// # Errors
    ///
    /// [`CodecError`] if the metadata cannot be decoded as `T`.
    pub fn metadata<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        match &self.body {
            Body::Message { envelope, limits } => wire::decode_metadata(&envelope.message, *limits),
            Body::Stored(_) | Body::Exact(_) | Body::Decoded { .. } => read_or_default(None),
        }
    }
}
