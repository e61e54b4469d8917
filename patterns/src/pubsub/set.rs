use std::{collections::BTreeSet, panic::catch_unwind, sync::Arc};

use bytes::Bytes;
use postrider_core::Envelope;

use super::{
    Event, RawEvent,
    bus::{Identity, Inner, content_of},
    former_names::aliases,
};
use crate::{
    codec::{Codec, CodecError, placeholder::placeholder},
    consumer::{Context, Outgoing},
    error::PublishError,
    message::MessageId,
    version::{Tolerance, Versions},
};

/// An enum of event types that one handler matches exhaustively. `postrider::prelude` has a derive for it.
///
/// Each variant is published under its own type and version, so subscriptions to a single event type also receive
/// it.
///
/// Each [`Event`] is also a set with one type. Its `decode` converts [earlier versions](crate::version).
///
/// # Example: events of an order
///
/// ```
/// use std::time::Duration;
/// use postrider::{
///     Event, EventBus, Subscription, codec::CodecError,
///     pubsub::{EventSet, EventVariant, RawEvent},
/// };
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Created { order: u64 }
/// impl Event for Created { const TYPE: &'static str = "order.created"; }
///
/// #[derive(Serialize, Deserialize)]
/// struct Paid { order: u64, cents: u64 }
/// impl Event for Paid { const TYPE: &'static str = "order.paid"; }
///
/// enum OrderEvent { Created(Created), Paid(Paid) }
///
/// impl EventSet for OrderEvent {
///     const TYPES: &'static [&'static str] = &[Created::TYPE, Paid::TYPE];
///
///     fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
///         Ok(match event.event_type() {
///             Created::TYPE => Created::decode(event)?.map(Self::Created),
///             Paid::TYPE => Paid::decode(event)?.map(Self::Paid),
///             _ => None,
///         })
///     }
///
///     fn variant(&self) -> EventVariant<'_> {
///         match self {
///             Self::Created(event) => EventVariant::of(event),
///             Self::Paid(event) => EventVariant::of(event),
///         }
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// let bus = EventBus::new(&transport).await?;
/// let (sender, mut entries) = tokio::sync::mpsc::channel(8);
/// let ledger = Subscription::durable("ledger", "orders").on_any(move |event, _context| {
///     let sender = sender.clone();
///     async move {
///         Ok(sender.send(match event {
///             OrderEvent::Created(Created { order }) => format!("{order} created"),
///             OrderEvent::Paid(Paid { order, cents }) => format!("{order} paid {cents}"),
///         }).await?)
///     }
/// });
/// let running = bus.subscribe(ledger).await?;
/// bus.publish_any(&OrderEvent::Paid(Paid { order: 7, cents: 1177 })).await?;
/// assert_eq!(entries.recv().await.as_deref(), Some("7 paid 1177"));
/// bus.publish(&Created { order: 8 }).await?;
/// assert_eq!(entries.recv().await.as_deref(), Some("8 created"));
/// running.stop(Duration::from_secs(5)).await;
/// # Ok(())
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event",
    note = "add `#[derive(Serialize, Deserialize, Event)]` and `#[event(\"name\")]` to it"
)]
pub trait EventSet: Sized + Send + Sync + 'static {
    /// Event types of the variants. Their [former names](Event::FORMER_NAMES) need not be listed: such an event reaches
    /// [`decode`](Self::decode) under the current name.
    ///
    /// To find those names, `decode` is called once with made-up data for each type. If that gives no variant, or in a build
    /// with `panic = "abort"`, you must list and decode them, as the derive does. Projections skip all other types.
    const TYPES: &'static [&'static str];

    /// Set if the set is a single [`Event`].
    #[doc(hidden)]
    const SINGLE_EVENT: Option<Versions<Self>> = None;

    /// Set by the derive.
    #[doc(hidden)]
    const LISTS_FORMER_NAMES: bool = false;

    /// Whether the derive of one of its events lacks the option `key`.
    #[doc(hidden)]
    const LACKS_KEY: bool = false;

    /// Returns one of its types that is known to have a key.
    #[doc(hidden)]
    #[must_use]
    fn keyed_type() -> Option<&'static str> {
        None
    }

    /// Decodes an event. Returns `None` if no variant has its type. An event with a type in
    /// [`TYPES`](Self::TYPES) is then dead-lettered.
    ///
    /// # Errors
    ///
    /// [`CodecError`] if the data does not match the variant.
    fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError>;

    /// Returns the event inside this value, for publishing.
    fn variant(&self) -> EventVariant<'_>;
}

impl<E: Event> EventSet for E {
    const TYPES: &'static [&'static str] = &[E::TYPE];
    const SINGLE_EVENT: Option<Versions<Self>> = Some(Versions::of_event());
    const LACKS_KEY: bool = matches!(E::DECLARES_KEY, Some(false));

    fn keyed_type() -> Option<&'static str> {
        // A hand-written `aggregate_id` shows its key only for a value. It may panic at one that is made up.
        let shows_key = || placeholder::<E>().is_some_and(|event| event.aggregate_id().is_some());
        let probe = || cfg!(panic = "unwind") && catch_unwind(shows_key).unwrap_or(false);
        E::DECLARES_KEY.unwrap_or_else(probe).then_some(E::TYPE)
    }

    fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
        let (name, version, versions) =
            (event.event_type(), event.version(), Versions::<E>::of_event());
        if !has_type::<E>(name) {
            return Ok(None);
        }
        if let Some(found) = &event.probe {
            found.get_or_init(|| E::FORMER_NAMES);
        }
        if let Some(decoded_as) = &event.decoded_as {
            decoded_as.get_or_init(|| E::VERSION);
        }
        let decoded = event.convert();
        if let Some(tolerance) = &event.tolerance
            && version != E::VERSION
            && !versions.known().contains(&version)
        {
            if decoded.is_err() {
                return Err(versions.unknown(version));
            }
            tolerance.admit(name, version, E::VERSION)?;
        }
        decoded.map(Some)
    }

    fn variant(&self) -> EventVariant<'_> {
        EventVariant::of(self)
    }
}

pub(crate) fn has_type<S: EventSet>(name: &str) -> bool {
    S::TYPES.contains(&name)
        || S::SINGLE_EVENT.is_some_and(|it| it.former_names.contains(&name))
        || aliases::<S>().is_some_and(|it| it.contains_key(name))
}

/// Returns all names for which [`has_type`] is true.
pub(crate) fn all_types<S: EventSet>() -> BTreeSet<&'static str> {
    let former_names = S::SINGLE_EVENT.map(|event| event.former_names).unwrap_or_default();
    let aliases = aliases::<S>().unwrap_or_default();
    S::TYPES.iter().chain(former_names).chain(aliases.keys()).copied().collect()
}

impl RawEvent {
    /// Decodes an event of a set, if `tolerance` admits its version.
    pub(crate) fn decode_set<S: EventSet>(
        &mut self,
        tolerance: &Arc<Tolerance>,
    ) -> Result<Option<S>, CodecError> {
        if !self.tolerance.as_ref().is_some_and(|own| Arc::ptr_eq(own, tolerance)) {
            self.tolerance = Some(Arc::clone(tolerance));
        }
        self.checked_set()
    }

    /// A hand-written set may read the data itself, and so bypass the versions and former names of its variants.
    pub(super) fn checked_set<S: EventSet>(&mut self) -> Result<Option<S>, CodecError> {
        let unlisted = (!S::TYPES.contains(&self.event_type())).then(aliases::<S>).flatten();
        let alias = unlisted.and_then(|it| it.get(self.event_type()).copied());
        alias.into_iter().for_each(|name| self.rename(name));
        let is_checked =
            |it: &&Arc<Tolerance>| S::SINGLE_EVENT.is_none() && (it.checks_sets || alias.is_some());
        let Some(tolerance) = self.tolerance.as_ref().filter(is_checked) else {
            return S::decode(self);
        };
        let decoded_as = Arc::clone(self.decoded_as.insert(Arc::default()));
        let Some(decoded) = S::decode(self)? else { return Ok(None) };
        let variant = decoded.variant();
        if let Some(name) = variant.0.former_names().iter().find(|it| !has_type::<S>(it)) {
            let why = format!("the set lacks the former name '{name}', so it skips those events");
            return Err(faulty_set(&why));
        }
        let (name, version) = (self.event_type(), self.version());
        if decoded_as.get().is_none() && variant.0.has_type(name) {
            if version > variant.version() {
                tolerance.admit(name, version, variant.version())?;
            } else if version < variant.version() && variant.0.known_versions().contains(&version) {
                let why = format!("the set skips the conversion of version {version} of '{name}'");
                return Err(faulty_set(&why));
            }
        }
        Ok(Some(decoded))
    }
}

fn faulty_set(why: &str) -> CodecError {
    Codec::Json.decode_error(format!("{why}; derive `EventSet`, and rebuild its projections"))
}

/// The event inside a value of an [`EventSet`].
#[derive(Clone, Copy)]
#[must_use = "return it from EventSet::variant"]
pub struct EventVariant<'a>(&'a dyn AnyEvent);

impl<'a> EventVariant<'a> {
    /// Wraps an event.
    pub fn of<E: Event>(event: &'a E) -> Self {
        Self(event)
    }

    pub(crate) fn event_type(self) -> &'static str {
        self.0.event_type()
    }

    pub(crate) fn version(self) -> u32 {
        self.0.version()
    }

    pub(super) fn former_names(self) -> &'static [&'static str] {
        self.0.former_names()
    }

    /// Encodes the data alone.
    pub(crate) fn to_json(self) -> Result<Bytes, CodecError> {
        self.0.to_json()
    }

    pub(super) fn outgoing(self, cause: &Context) -> Option<Outgoing> {
        self.0.outgoing(cause)
    }

    pub(super) fn envelope(
        self,
        bus: &Inner,
        identity: Identity<'_>,
        cause: Option<&Context>,
    ) -> Result<(MessageId, Envelope), PublishError> {
        self.0.envelope(bus, identity, cause)
    }
}

impl std::fmt::Debug for EventVariant<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("EventVariant").field(&self.event_type()).finish()
    }
}

/// Object-safe part of [`Event`].
trait AnyEvent: Send + Sync {
    fn event_type(&self) -> &'static str;

    fn version(&self) -> u32;

    fn has_type(&self, name: &str) -> bool;

    fn former_names(&self) -> &'static [&'static str];

    fn known_versions(&self) -> Vec<u32>;

    fn to_json(&self) -> Result<Bytes, CodecError>;

    fn outgoing(&self, cause: &Context) -> Option<Outgoing>;

    fn envelope(
        &self,
        bus: &Inner,
        identity: Identity<'_>,
        cause: Option<&Context>,
    ) -> Result<(MessageId, Envelope), PublishError>;
}

impl<E: Event> AnyEvent for E {
    fn event_type(&self) -> &'static str {
        E::TYPE
    }

    fn version(&self) -> u32 {
        E::VERSION
    }

    fn has_type(&self, name: &str) -> bool {
        has_type::<E>(name)
    }

    fn former_names(&self) -> &'static [&'static str] {
        E::FORMER_NAMES
    }

    fn known_versions(&self) -> Vec<u32> {
        Versions::<E>::of_event().known()
    }

    fn to_json(&self) -> Result<Bytes, CodecError> {
        Codec::Json.encode(self)
    }

    fn outgoing(&self, cause: &Context) -> Option<Outgoing> {
        cause.outgoing(&content_of(self))
    }

    fn envelope(
        &self,
        bus: &Inner,
        identity: Identity<'_>,
        cause: Option<&Context>,
    ) -> Result<(MessageId, Envelope), PublishError> {
        bus.envelope(self, identity, cause)
    }
}
