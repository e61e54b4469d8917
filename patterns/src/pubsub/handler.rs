//! The handlers of a subscription, without their types.

use std::{
    any::type_name,
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use futures_util::future::BoxFuture;

use super::{EventSet, RawEvent, former_names::aliases, pattern};
use crate::{
    codec::CodecError,
    consumer::Context,
    error::HandlerError,
    version::{Accepts, Tolerance},
};

pub(super) type Handler =
    Arc<dyn Fn(RawEvent, Context) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// Returns the error of decoding an event as a set.
type Trial = fn(RawEvent, &Arc<Tolerance>) -> Option<CodecError>;

#[derive(Clone)]
enum Takes {
    Event(Accepts),
    /// A hand-written set shows which versions it reads only by decoding.
    Set(Trial),
    Pattern,
}

pub(super) struct RegisteredHandler {
    /// An event type or a pattern.
    pub(super) key: String,
    takes: Takes,
    /// `None` for a pattern.
    keyed_type: Option<fn() -> Option<&'static str>>,
    pub(super) is_batched: bool,
    pub(super) handler: Handler,
    /// The name of the function's type.
    pub(super) function: &'static str,
}

impl RegisteredHandler {
    /// Returns one for each name.
    pub(super) fn of_set<S: EventSet, F>(handler: &Handler, is_batched: bool) -> Vec<Self> {
        let (takes, names): (_, BTreeSet<_>) = match S::SINGLE_EVENT {
            Some(versions) => (Takes::Event(Accepts::of(versions)), versions.names().collect()),
            None => {
                let trial: Trial = |mut event, tolerance| event.decode_set::<S>(tolerance).err();
                let unlisted = aliases::<S>().unwrap_or_default();
                (Takes::Set(trial), S::TYPES.iter().chain(unlisted.keys()).copied().collect())
            }
        };
        let register = |key: &str| Self {
            key: key.to_owned(),
            takes: takes.clone(),
            keyed_type: Some(S::keyed_type),
            is_batched,
            handler: Arc::clone(handler),
            function: type_name::<F>(),
        };
        names.into_iter().map(register).collect()
    }

    pub(super) fn of_pattern<F>(key: String, handler: Handler) -> Self {
        Self {
            key,
            takes: Takes::Pattern,
            keyed_type: None,
            is_batched: false,
            handler,
            function: type_name::<F>(),
        }
    }

    /// Returns `false` for an exact event type with a wildcard. The broker would treat it as a pattern, and it
    /// would never equal the type of an event.
    pub(super) fn is_valid(&self) -> bool {
        matches!(self.takes, Takes::Pattern)
            || !self.key.split('.').any(|word| word == "*" || word == "#")
    }

    /// Returns the reason for which its subscription must choose an order.
    pub(super) fn needs_order(&self) -> Option<String> {
        match self.keyed_type {
            Some(keyed_type) => Some(format!("events of the type '{}' have a key", keyed_type()?)),
            None => Some(format!("events that match '{}' can have a key", self.key)),
        }
    }

    pub(super) fn matches(&self, event_type: &str) -> bool {
        match self.takes {
            Takes::Pattern => pattern::matches(&self.key, event_type),
            _ => self.key == event_type,
        }
    }

    pub(super) const fn accepts(&self) -> Option<&Accepts> {
        if let Takes::Event(accepts) = &self.takes { Some(accepts) } else { None }
    }

    /// Fails if this is the handler of a set that does not know the version. The handler reports other errors, and panics.
    pub(super) fn check_set(
        &self,
        event: &mut RawEvent,
        tolerance: &Arc<Tolerance>,
    ) -> Result<(), CodecError> {
        let Takes::Set(trial) = self.takes else { return Ok(()) };
        event.tolerance = Some(Arc::clone(tolerance));
        // No later release is needed for the first version, so it is decoded only once.
        if event.version() == 1 || self.key != event.event_type() {
            return Ok(());
        }
        match catch_unwind(AssertUnwindSafe(|| trial(event.clone(), tolerance))) {
            Ok(Some(error @ CodecError::UnknownVersion { .. })) => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns a type whose events one handler would take from another, which converts them or has the type as a former name.
pub(super) fn contested_type(handlers: &[RegisteredHandler]) -> Option<&str> {
    let typed = || handlers.iter().filter_map(|it| Some((&*it.key, it.accepts()?)));
    typed().find_map(|(event_type, accepts)| {
        let is_outranked =
            typed().any(|(name, other)| name == event_type && other.outranks(accepts, name));
        is_outranked.then_some(event_type)
    })
}
