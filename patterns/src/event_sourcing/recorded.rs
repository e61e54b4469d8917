use std::{ops::Deref, sync::Arc};

use postrider_core::{Error, ErrorKind, Result};

use crate::{
    pubsub::{EventSet, RawEvent, has_type},
    store::{EventRecord, StoredEvent},
    version::Tolerance,
};

/// An event from a store. It dereferences to [`StoredEvent`], which contains its stream, version, position, time and ID.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs)] // Tests of projections create it.
pub struct Recorded<E> {
    /// The event.
    pub event: E,
    /// The event as it was stored.
    pub stored: StoredEvent,
}

impl<E: EventSet> Recorded<E> {
    /// Returns `None` if the event belongs to another set.
    pub(super) fn decode(stored: StoredEvent, tolerance: &Arc<Tolerance>) -> Result<Option<Self>> {
        if !has_type::<E>(&stored.event_type) {
            return Ok(None);
        }
        decode(&stored, tolerance).map(|event| Some(Self { event, stored }))
    }
}

/// Checks that a new event can be decoded when its entity is loaded.
pub(super) fn check_decodable<E: EventSet>(record: &EventRecord) -> Result<()> {
    let refused = |reason| Error::new(ErrorKind::Invalid, "save", reason);
    let refusal = match E::decode(&RawEvent::stored(record)) {
        Ok(Some(_)) => return Ok(()),
        Ok(None) => refused(
            "the event could not be loaded again, because EventSet::decode returns None for it; decode its type and version",
        ),
        Err(error) => refused(
            "the event could not be loaded again, because its own JSON cannot be decoded; make `Deserialize` accept it",
        )
        .with_source(error),
    };
    Err(with_type(with_place(refusal, record), record))
}

/// Decodes an event that belongs to the set.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] with the place of the event.
pub(super) fn decode<E: EventSet>(stored: &StoredEvent, tolerance: &Arc<Tolerance>) -> Result<E> {
    let failed = |reason| Error::new(ErrorKind::Invalid, "load", reason);
    let failure = match RawEvent::stored(stored).into_set(tolerance) {
        Ok(Some(event)) => return Ok(event),
        Ok(None) => failed(
            "EventSet::decode returned None for a stored event; decode all types that were ever saved",
        ),
        Err(error) => {
            failed("a stored event cannot be decoded; decode all versions that were ever saved")
                .with_source(error)
        }
    };
    let failure = failure.with_context("position", stored.position.to_string());
    Err(with_type(with_place(failure, stored), stored))
}

fn with_place(error: Error, record: &EventRecord) -> Error {
    error
        .with_context("stream", &*record.stream)
        .with_context("version", record.version.to_string())
}

fn with_type(error: Error, record: &EventRecord) -> Error {
    error
        .with_context("type", &*record.event_type)
        .with_context("type version", record.type_version.to_string())
}

impl<E> Deref for Recorded<E> {
    type Target = StoredEvent;

    fn deref(&self) -> &StoredEvent {
        &self.stored
    }
}
