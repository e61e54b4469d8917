use std::{fmt, ops::Deref, sync::OnceLock};

use chrono::{DateTime, SubsecRound, Utc};
use postrider_core::{Env, Error, ErrorKind, Result};
use uuid::Uuid;

use super::{Aggregate, effects::Effects, recorded::check_decodable};
use crate::{
    codec::CodecError,
    pubsub::EventSet,
    store::{EventRecord, StoredEvent},
};

/// An [`Aggregate`] with its ID, its version, and events that are not saved yet. It dereferences to the aggregate.
pub struct Entity<A: Aggregate> {
    id: String,
    state: A,
    /// The version in the store, without the uncommitted events.
    saved_version: u64,
    uncommitted: Vec<A::Event>,
    /// The ID and time of each uncommitted event.
    stamps: Vec<(Uuid, DateTime<Utc>)>,
    pub(super) env: Env,
    /// The ID of the event with the saved version. After an erasure, another event can have that version.
    pub(super) last_event: Option<Uuid>,
    /// Whether the store has a snapshot that could not be used.
    pub(super) has_outdated_snapshot: bool,
    /// Whether it has applied an event of an unknown version. Another release must not trust such a state.
    pub(super) is_guessed: bool,
    /// The time of the current decision, once that has asked for it.
    now: OnceLock<DateTime<Utc>>,
    pub(super) effects: Option<Box<Effects>>,
}

impl<A: Aggregate> Entity<A> {
    /// Creates an entity without events.
    pub fn new(id: impl Into<String>) -> Self {
        Self::restore(id.into(), A::default(), 0, Env::system())
    }

    /// Creates an entity from events that count as saved, for tests.
    pub fn from_history(id: impl Into<String>, events: impl IntoIterator<Item = A::Event>) -> Self {
        let mut entity = Self::new(id);
        events.into_iter().for_each(|event| entity.replay(&event));
        entity
    }

    pub(super) fn restore(id: String, state: A, version: u64, env: Env) -> Self {
        let (uncommitted, stamps) = (Vec::new(), Vec::new());
        Self {
            id,
            state,
            saved_version: version,
            uncommitted,
            stamps,
            env,
            last_event: None,
            has_outdated_snapshot: false,
            is_guessed: false,
            now: OnceLock::new(),
            effects: None,
        }
    }

    /// Returns the ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the number of events, including those that are not saved yet. An entity that does not exist has the
    /// version 0.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.saved_version + self.uncommitted.len() as u64
    }

    /// Returns the time of the decision, to the microsecond. It is virtual in tests on virtual time.
    ///
    /// It stays the same until the entity is saved, and is the time of the decision's last event and of all later ones. A decision that runs again
    /// after a conflict gets a new one.
    pub fn now(&self) -> DateTime<Utc> {
        *self.now.get_or_init(|| self.stamps.last().map_or_else(|| self.clock(), |(_, time)| *time))
    }

    /// For the testkit: sets the result of [`now`](Self::now).
    #[doc(hidden)]
    pub fn set_now(&mut self, time: DateTime<Utc>) {
        self.now = time.into();
    }

    /// Stores keep microseconds, and a published event must have the time of the stored one.
    fn clock(&self) -> DateTime<Utc> {
        self.env.timestamp().trunc_subsecs(6)
    }

    /// Applies a new event. [`Repository::save`](super::Repository::save) stores it.
    pub fn record(&mut self, event: A::Event) {
        self.state.apply(&event);
        self.stamps
            .push((self.env.new_id(), self.now.get().copied().unwrap_or_else(|| self.clock())));
        self.uncommitted.push(event);
    }

    /// Returns the events that are not saved yet.
    #[must_use]
    pub fn uncommitted(&self) -> &[A::Event] {
        &self.uncommitted
    }

    /// Whether it has neither new events nor effects.
    pub(super) const fn is_unchanged(&self) -> bool {
        self.uncommitted.is_empty() && self.effects.is_none()
    }

    /// Returns the version and the ID of its last event, saved or not.
    pub(super) fn newest_event(&self) -> Option<(u64, Uuid)> {
        Some((self.version(), self.stamps.last().map(|(id, _)| *id).or(self.last_event)?))
    }

    pub(super) fn end_decision(&mut self) {
        (self.now, self.effects) = (OnceLock::new(), None);
    }

    pub(super) const fn saved_version(&self) -> u64 {
        self.saved_version
    }

    pub(super) const fn state(&self) -> &A {
        &self.state
    }

    pub(super) fn uncommitted_ids(&self) -> impl Iterator<Item = Uuid> {
        self.stamps.iter().map(|(id, _)| *id)
    }

    fn replay(&mut self, event: &A::Event) {
        self.state.apply(event);
        self.saved_version += 1;
    }

    /// Applies a stored event.
    pub(super) fn replay_record(&mut self, stored: &StoredEvent, event: &A::Event) {
        self.is_guessed |= stored.type_version > event.variant().version();
        self.last_event = Some(stored.id);
        self.replay(event);
    }

    /// Encodes the uncommitted events, and checks that they can be decoded.
    pub(super) fn records(&self) -> Result<Vec<EventRecord>> {
        let stream = A::stream(&self.id);
        let events = self.uncommitted.iter().zip(&self.stamps).zip(self.saved_version + 1..);
        let records = events.map(|((event, (id, time)), version)| {
            let event = event.variant();
            let record = EventRecord {
                origin: None,
                stream: stream.clone(),
                version,
                id: *id,
                event_type: event.event_type().to_owned(),
                type_version: event.version(),
                time: *time,
                data: event.to_json().map_err(|error| unencodable(event.event_type(), error))?,
            };
            check_decodable::<A::Event>(&record).map(|()| record)
        });
        records.collect()
    }

    pub(super) fn mark_saved(&mut self) {
        self.last_event = self.newest_event().map(|(_, id)| id);
        self.saved_version = self.version();
        self.end_decision();
        self.uncommitted.clear();
        self.stamps.clear();
        self.has_outdated_snapshot = false;
    }
}

pub(super) fn unencodable(event_type: &str, error: CodecError) -> Error {
    Error::new(ErrorKind::Invalid, "save", "the event cannot be encoded")
        .with_context("type", event_type)
        .with_source(error)
}

impl<A: Aggregate> Deref for Entity<A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.state
    }
}

impl<A: Aggregate> fmt::Debug for Entity<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entity")
            .field("stream", &A::stream(&self.id))
            .field("version", &self.version())
            .finish_non_exhaustive()
    }
}
