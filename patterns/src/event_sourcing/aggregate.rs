use postrider_core::{Error, ErrorKind, Result};

use super::Repository;
use crate::pubsub::{EventBus, EventSet};

/// The state of an entity, computed from its events. [`Default`] is the state without events.
pub trait Aggregate: Default + Send + Sync + 'static {
    /// Type of the entity, for example `user`. It is part of the names of streams, so it must not change later.
    /// Avoid slashes: the types `shop` and `shop/user` have the same stream for the IDs `user/7` and `7`.
    const TYPE: &'static str;

    /// Version of the state, for [snapshots](super::Repository::with_snapshots). Increase it when you change
    /// [`apply`](Self::apply) or the meaning of a field, so that older snapshots are ignored. Default: 1.
    const SNAPSHOT_VERSION: u32 = 1;

    /// Events of the entity: an enum that implements [`Event`](crate::Event), or [`EventSet`] if its variants have
    /// their own types.
    ///
    /// A release never skips an event of the entity that it cannot decode. If a newer release has recorded a new type of event:
    ///
    /// | in the old release | during the deploy | after a rollback |
    /// |---|---|---|
    /// | `send` to that entity | a new instance handles it | it fails after 5 seconds, with the code `UNREADABLE_ENTITY` |
    /// | a kept command for that entity | a new instance handles it | it waits, and so do the later ones |
    /// | the projection of rows or tables | a new instance with the same version takes it over. Otherwise it stops there | it stops at that event |
    /// | a query that reads such a stopped projection | a new instance answers it | it fails |
    /// | such a read outside of a query, and `load` of that entity | it fails | it fails |
    type Event: EventSet;

    /// Changes the state. All stored events are applied again when the entity is loaded, so this function must accept
    /// each of them. Check business rules before an event is [recorded](super::Entity::record).
    fn apply(&mut self, event: &Self::Event);

    /// Returns the name of the stream with the events of an entity: `{TYPE}/{id}`.
    #[must_use]
    fn stream(id: &str) -> String {
        format!("{}/{id}", Self::TYPE)
    }

    /// Sets the options of each repository of this type, also that of `ServiceBuilder::decide`, so that all writers save
    /// the entity alike. Default: no [snapshots](Repository::with_snapshots), and no [publishing](Repository::publish_to) to `bus`.
    #[must_use]
    fn configure_repository(repository: Repository<Self>, bus: &EventBus) -> Repository<Self> {
        let _ = bus;
        repository
    }
}

/// Returns what precedes the ID in the streams of these entities.
pub(super) fn stream_prefix<A: Aggregate>() -> Result<String> {
    let prefix = A::stream("");
    if prefix.is_empty() || A::stream("Id/7").strip_prefix(&prefix) != Some("Id/7") {
        let why = "the entities cannot be found in the log; `Aggregate::stream` must return a fixed text, followed by the ID";
        return Err(Error::new(ErrorKind::Invalid, "project", why).with_context("type", A::TYPE));
    }
    Ok(prefix)
}
