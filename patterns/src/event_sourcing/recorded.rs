use std::{ops::Deref, sync::Arc};

use postrider_core::{Error, ErrorKind, Result};

use crate::{
    pubsub::{EventSet, RawEvent},
    store::{EventRecord, Store, StoredEvent, kinds::UNCHECKED_EVENTS},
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

/// Why stored events were not read.
pub(super) enum LoadError {
    /// This release cannot decode one of them. Another one may.
    Undecodable(Error),
    Store(Error),
}

impl LoadError {
    // With a second `From` for `Error`, the compiler could no longer infer the error of some async blocks, also those of users.
    pub(super) fn into_error(self) -> Error {
        let (Self::Undecodable(error) | Self::Store(error)) = self;
        error
    }
}

/// Decodes the events of one read.
pub(super) struct Decoder<'a> {
    store: &'a dyn Store,
    tolerance: &'a Arc<Tolerance>,
    /// The position up to which events may have unknown fields. It is read only after a failure.
    unchecked_until: Option<u64>,
    /// Each event takes its turn in it.
    raw: RawEvent,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(store: &'a dyn Store, tolerance: &'a Arc<Tolerance>) -> Self {
        Self { store, tolerance, unchecked_until: None, raw: RawEvent::blank() }
    }

    /// Decodes an event that belongs to the set.
    pub(super) async fn decode<E: EventSet>(
        &mut self,
        stored: &StoredEvent,
    ) -> Result<E, LoadError> {
        loop {
            let is_exact = stored.position > self.unchecked_until.unwrap_or(0);
            match decode(stored, self.raw.set_stored(stored, is_exact), self.tolerance) {
                Err(_) if self.unchecked_until.is_none() => {}
                decoded => return decoded.map_err(LoadError::Undecodable),
            }
            let item = self.store.item(UNCHECKED_EVENTS, "").await.map_err(LoadError::Store)?;
            let position = item.and_then(|item| serde_json::from_slice(&item.data).ok());
            self.unchecked_until = Some(position.unwrap_or(0));
        }
    }

    pub(super) async fn recorded<E: EventSet>(
        &mut self,
        stored: StoredEvent,
    ) -> Result<Recorded<E>> {
        let event = self.decode(&stored).await.map_err(LoadError::into_error)?;
        Ok(Recorded { event, stored })
    }
}

/// Checks that a new event can be decoded when its entity is loaded.
pub(super) fn check_decodable<E: EventSet>(record: &EventRecord) -> Result<()> {
    let refused = |reason| Error::new(ErrorKind::Invalid, "save", reason);
    let refusal = match E::decode(RawEvent::blank().set_stored(record, true)) {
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

/// Fails with [`ErrorKind::Invalid`] and the place of the event.
fn decode<E: EventSet>(
    stored: &StoredEvent,
    raw: &mut RawEvent,
    tolerance: &Arc<Tolerance>,
) -> Result<E> {
    let failed = |reason| Error::new(ErrorKind::Invalid, "load", reason);
    let failure = match raw.decode_set(tolerance) {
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
