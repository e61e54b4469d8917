use std::{any::Any, fmt, sync::Arc};

use postrider_core::{Env, Error, ErrorKind, Result};
use serde::Serialize;
use tokio::time::sleep;

use super::{
    Aggregate, ConcurrencyError, Entity,
    inline_views::InlineView,
    origin::Author,
    recent,
    recorded::{Decoder, LoadError},
    snapshots::DecodeSnapshot,
    stream_lock::StreamLock,
};
use crate::{
    background::Conflicts,
    consumer::{Context, without_slot},
    error::HandlerError,
    pubsub::EventBus,
    store::{
        Changes, EventQuery, EventRecord, Store, StoredEvent, check_entity_id, kinds::SNAPSHOT,
    },
    version::Tolerance,
};

/// The number of events that are read at once.
pub(super) const PAGE: usize = 1_000;

const OUTDATED: &str = "another writer has saved events of this entity first; load it again";

/// Loads and saves the entities of one type. Clones are cheap.
///
/// Prefer `Postrider::entities` to create one.
///
/// Errors have the kinds of [`Store`], and [`Invalid`](ErrorKind::Invalid) if an event cannot be encoded or decoded.
pub struct Repository<A: Aggregate> {
    pub(super) store: Arc<dyn Store>,
    pub(super) env: Env,
    pub(super) decode_snapshot: Option<DecodeSnapshot<A>>,
    /// Each with the kind of the item that it writes, if it writes exactly one.
    effects: Vec<(Option<String>, Effect<A>)>,
    pub(super) views: Vec<InlineView<A>>,
    pub(super) tolerance: Arc<Tolerance>,
    /// `None` if it stores no [origins](super::Origin).
    pub(super) author: Option<Author>,
    /// What sends the messages of a decision.
    pub(super) client: Option<Arc<dyn Any + Send + Sync>>,
    #[cfg(feature = "sealed")]
    pub(super) keyring: Option<crate::sealed::Keyring>,
}

/// Returns changes that are committed together with new events.
type Effect<A> = Arc<dyn Fn(&NewEvents<'_, A>) -> Result<Changes> + Send + Sync>;

/// The new events of an entity.
pub(super) struct NewEvents<'a, A: Aggregate> {
    pub(super) entity: &'a Entity<A>,
    pub(super) records: &'a [EventRecord],
    /// The message that has caused the events.
    pub(super) cause: Option<&'a Context>,
}

impl<A: Aggregate> Repository<A> {
    /// Creates a repository with the events of `store`, and the options of [`Aggregate::configure_repository`].
    ///
    /// If those publish the events, it can load entities, but saving fails with [`Invalid`](ErrorKind::Invalid). Use
    /// `Postrider::entities` or [`with_bus`](Self::with_bus) then.
    ///
    /// It stores no origins of events, unlike the repository of `Postrider::entities`.
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self::with_bus(store, &EventBus::ABSENT)
    }

    /// As [`new`](Self::new), and passes `bus` to [`Aggregate::configure_repository`].
    pub fn with_bus(store: &Arc<dyn Store>, bus: &EventBus) -> Self {
        let (store, env) = (Arc::clone(store), store.env());
        let plain = Self {
            store,
            env,
            decode_snapshot: None,
            effects: Vec::new(),
            views: Vec::new(),
            tolerance: Arc::default(),
            author: None,
            client: None,
            #[cfg(feature = "sealed")]
            keyring: None,
        };
        A::configure_repository(plain, bus)
    }

    /// Returns the store, for example to create a [`View`](super::View).
    #[must_use]
    pub const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Sets the source of the times and IDs of new events, for tests on virtual time. Entities that are created with
    /// [`Entity::new`] always use the system clock. Default: [that of the store](Store::env).
    #[must_use]
    pub fn with_env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Sets whether loading fails at an event with an unknown [version](crate::version). Default: true. Otherwise
    /// a type without a conversion reads any version that it can decode, with a warning.
    #[must_use]
    pub fn strict_versions(mut self, is_strict: bool) -> Self {
        self.tolerance = Arc::new(Tolerance::of_entities(is_strict));
        self
    }

    /// Adds changes that are committed together with the new events of an entity, for example an item or a message. The
    /// entity has its new state already.
    #[must_use]
    pub fn with_changes(
        self,
        changes: impl Fn(&Entity<A>) -> Result<Changes> + Send + Sync + 'static,
    ) -> Self {
        self.with_effect(move |new| changes(new.entity))
    }

    pub(super) fn with_effect(
        mut self,
        effect: impl Fn(&NewEvents<'_, A>) -> Result<Changes> + Send + Sync + 'static,
    ) -> Self {
        self.effects.push((None, Arc::new(effect)));
        self
    }

    /// Replaces an earlier effect for the same kind, such as one of [`Aggregate::configure_repository`].
    pub(super) fn with_item_effect(
        mut self,
        kind: &str,
        effect: impl Fn(&NewEvents<'_, A>) -> Result<Changes> + Send + Sync + 'static,
    ) -> Self {
        self.effects.retain(|(earlier, _)| earlier.as_deref() != Some(kind));
        self.effects.push((Some(kind.to_owned()), Arc::new(effect)));
        self
    }

    /// Loads an entity. If it has no events, it has the default state and the version 0.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// If the store is unavailable, or an event cannot be decoded.
    pub async fn load(&self, id: &str) -> Result<Entity<A>> {
        self.try_load(id).await.map_err(LoadError::into_error)
    }

    /// As [`load`](Self::load), with the cause of a failure.
    async fn try_load(&self, id: &str) -> Result<Entity<A>, LoadError> {
        let replay_all = || self.replay(self.blank(id), u64::MAX);
        let Some(decode) = self.decode_snapshot else { return replay_all().await };
        let item = self.store.item(SNAPSHOT, &A::stream(id)).await.map_err(LoadError::Store)?;
        let Some(item) = item else { return replay_all().await };
        if let Some(snapshot) = decode(&item.data)
            && let Some(entity) = self.continue_from(snapshot.into_entity(id, &self.env)).await?
        {
            return Ok(entity);
        }
        let mut entity = replay_all().await?;
        entity.has_outdated_snapshot = true;
        Ok(entity)
    }

    /// As [`try_load`](Self::try_load), for a writer that has its turn. It continues the state that the last one has [left](Self::leave).
    pub(super) async fn load_in_turn(&self, id: &str) -> Result<Entity<A>, LoadError> {
        if let Some(mut entity) = recent::take::<A>(&self.store, id) {
            entity.env = self.env.clone();
            if let Some(entity) = self.continue_from(entity).await? {
                return Ok(entity);
            }
        }
        self.try_load(id).await
    }

    /// For the crate `postrider`: leaves an entity to its next writer in this process. `is_saved`: its new events were committed.
    #[doc(hidden)]
    pub fn leave(&self, mut entity: Entity<A>, is_saved: bool) {
        if is_saved {
            entity.mark_saved();
        }
        entity.end_decision();
        if self.decode_snapshot.is_none() {
            recent::keep(&self.store, entity);
        }
    }

    /// Applies the later events to an earlier state. Returns `None` if that does not belong to the stored events.
    async fn continue_from(&self, mut entity: Entity<A>) -> Result<Option<Entity<A>>, LoadError> {
        let query = EventQuery::stream(A::stream(entity.id()), PAGE)
            .with_after(entity.version().saturating_sub(1))
            .limited();
        let events = self.store.events(&query).await.map_err(LoadError::Store)?;
        if events.first().is_none_or(|event| Some(event.id) != entity.last_event) {
            return Ok(None);
        }
        self.apply(&mut entity, &events[1..]).await?;
        if query.is_full(&events) {
            entity = self.replay(entity, u64::MAX).await?;
        }
        Ok(Some(entity))
    }

    /// Loads an earlier state of an entity: the one after its event with this version, or the current one if there are
    /// fewer events.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load).
    pub async fn load_at(&self, id: &str, version: u64) -> Result<Entity<A>> {
        self.replay(self.blank(id), version).await.map_err(LoadError::into_error)
    }

    fn blank(&self, id: &str) -> Entity<A> {
        Entity::restore(id.to_owned(), A::default(), 0, self.env.clone())
    }

    async fn apply(&self, entity: &mut Entity<A>, events: &[StoredEvent]) -> Result<(), LoadError> {
        let mut decoder = Decoder::new(&*self.store, &self.tolerance);
        for stored in events {
            let event = decoder.decode(stored).await?;
            entity.replay_record(stored, &event);
        }
        Ok(())
    }

    /// Applies the stored events up to a version.
    async fn replay(&self, mut entity: Entity<A>, last: u64) -> Result<Entity<A>, LoadError> {
        let stream = A::stream(entity.id());
        while entity.version() < last {
            let max = usize::try_from(last - entity.version()).unwrap_or(PAGE).min(PAGE);
            let query = EventQuery::stream(&*stream, max).with_after(entity.version()).limited();
            let events = self.store.events(&query).await.map_err(LoadError::Store)?;
            let is_end = !query.is_full(&events);
            self.apply(&mut entity, &events).await?;
            if is_end {
                break;
            }
        }
        Ok(entity)
    }

    /// Loads an entity, lets `decide` record events, and saves them. If `decide` fails, nothing is saved.
    ///
    /// Updates of the same entity in this process take turns. If another writer saves events of the entity first, the update is
    /// repeated, for at most 5 seconds.
    ///
    /// Not cancellation safe: if the future is dropped, the events may have been saved.
    ///
    /// # Errors
    ///
    /// The error of `decide`, and those of [`load`](Self::load) and [`save`](Self::save).
    pub async fn update<T, E: From<Error>>(
        &self,
        id: &str,
        mut decide: impl FnMut(&mut Entity<A>) -> Result<T, E>,
    ) -> Result<T, E> {
        check_entity_id(A::TYPE, id)?;
        let _turn = self.take_turn(id).await;
        let mut conflicts = Conflicts::new();
        loop {
            let mut entity = self.load_in_turn(id).await.map_err(LoadError::into_error)?;
            let result = match decide(&mut entity) {
                Ok(result) => result,
                Err(error) => {
                    self.leave(entity, false);
                    return Err(error);
                }
            };
            let Err(error) = self.save(&mut entity).await else {
                self.leave(entity, true);
                return Ok(result);
            };
            match conflicts.next_delay(&self.env).filter(|_| error.kind() == ErrorKind::Conflict) {
                Some(delay) => sleep(delay).await,
                None => return Err(error.into()),
            }
        }
    }

    /// Updates an entity in the handler of a request, so that a repeated request has no second effect. The events and
    /// the reply are committed together, as described at [`Context::completion`]. The handler must return this reply.
    ///
    /// Published events carry the IDs of the request as their cause. After a conflict, the handler must return the
    /// error, and runs again. Prefer `ServiceBuilder::decide` if the handler needs only the entity and the command.
    ///
    /// Not cancellation safe: if the future is dropped, the events may have been saved.
    ///
    /// # Errors
    ///
    /// The error of `decide`, and those of [`load`](Self::load), [`save`](Self::save) and [`Context::completion`].
    pub async fn update_in<T: Serialize>(
        &self,
        context: &Context,
        id: &str,
        decide: impl FnOnce(&mut Entity<A>) -> Result<T, HandlerError>,
    ) -> Result<T, HandlerError> {
        check_entity_id(A::TYPE, id)?;
        let _turn = self.take_turn(id).await;
        let entity = self.load_in_turn(id).await.map_err(LoadError::into_error)?;
        let (entity, reply) = self.decide_on(entity, decide)?;
        self.save_with_reply(context, entity, reply).await
    }

    pub(super) fn decide_on<T>(
        &self,
        mut entity: Entity<A>,
        decide: impl FnOnce(&mut Entity<A>) -> Result<T, HandlerError>,
    ) -> Result<(Entity<A>, T), HandlerError> {
        match decide(&mut entity) {
            Ok(reply) => Ok((entity, reply)),
            Err(error) => {
                self.leave(entity, false);
                Err(error)
            }
        }
    }

    pub(super) async fn take_turn(&self, id: &str) -> StreamLock {
        // Otherwise the commands for one busy entity would delay all others.
        without_slot(StreamLock::acquire(&self.store, A::stream(id))).await
    }

    pub(super) async fn save_with_reply<T: Serialize>(
        &self,
        context: &Context,
        mut entity: Entity<A>,
        reply: T,
    ) -> Result<T, HandlerError> {
        if !entity.is_unchanged() {
            self.check_undo(context, &entity, entity.effects.is_some()).await?;
            let changes = self.all_changes(&entity, Some(context)).await?;
            let recorded_reply = context.completion().await?.reply(&reply)?;
            self.commit(&mut entity, changes.and(recorded_reply)).await?;
        }
        self.leave(entity, true);
        Ok(reply)
    }

    /// Saves the new events of an entity, and what its `on_commit` has collected. With a new event, it can be called again after
    /// any error: nothing is saved twice.
    ///
    /// Not cancellation safe: if the future is dropped, the events may have been saved.
    ///
    /// # Errors
    ///
    /// - [`Conflict`](ErrorKind::Conflict) with a [`ConcurrencyError`] as source, if another writer has saved events of
    ///   the entity since it was loaded. Load it again.
    /// - [`Unknown`](ErrorKind::Unknown) if the events may have been saved.
    /// - The errors of [`save_on_commit`](Self::save_on_commit). Nothing was saved.
    /// - Otherwise the errors of [`Store::commit`]. Nothing was saved.
    pub async fn save(&self, entity: &mut Entity<A>) -> Result<()> {
        if entity.is_unchanged() {
            entity.end_decision();
            return Ok(());
        }
        match self.save_on_commit(entity).await {
            // An earlier attempt may have saved it.
            Err(error)
                if error.kind() == ErrorKind::Conflict && !entity.uncommitted().is_empty() =>
            {
                self.check_conflict(entity, error).await.map(|()| entity.mark_saved())
            }
            changes => self.commit(entity, changes?).await,
        }
    }

    /// Returns the changes that [`save`](Self::save) would commit, for a transaction with other entities or your own
    /// tables.
    ///
    /// The commit fails with a conflict if another writer has saved events of the entity since it was loaded, also if
    /// it has no new events. Call [`save`](Self::save) after the commit if you want to continue with this entity: it then
    /// recognises its events.
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) if an event or a row of a view cannot be encoded as JSON, or could not be decoded
    /// again. Also if the events must be published, but the repository [has no bus](Self::new), and if the ID is empty, contains
    /// NUL, or has more than 1,023 bytes together with the type. An entity that has used `on_commit` needs
    /// [`save_on_commit`](Self::save_on_commit).
    pub fn changes(&self, entity: &Entity<A>) -> Result<Changes> {
        if entity.effects.is_some() {
            let why = "the entity has effects of `on_commit`, which these changes would lack; await `save_on_commit` instead";
            return Err(Error::new(ErrorKind::Invalid, "save", why));
        }
        self.changes_caused_by(entity, None)
    }

    /// As [`changes`](Self::changes), together with what the entity's `on_commit` has collected. After the commit, load the entity
    /// again to continue with it. Cancellation safe.
    ///
    /// On SQLite, call it before your own transaction begins. The first sealed [`Unique`](super::Unique) value of a store makes a
    /// commit of its own.
    ///
    /// # Errors
    ///
    /// - those of `changes`, and of the methods `…_on_commit` of the client
    /// - [`Rejected`](ErrorKind::Rejected) if another entity holds a unique value, or a chosen ID is in use. As a [`HandlerError`], it has
    ///   the code [`TAKEN`](crate::error::codes::TAKEN) or [`ID_IN_USE`](crate::error::codes::ID_IN_USE)
    pub async fn save_on_commit(&self, entity: &Entity<A>) -> Result<Changes> {
        self.all_changes(entity, None).await
    }

    async fn all_changes(&self, entity: &Entity<A>, cause: Option<&Context>) -> Result<Changes> {
        let changes = self.changes_caused_by(entity, cause)?;
        let Some(effects) = &entity.effects else { return Ok(changes) };
        // Boxed, because this future is part of that of each command.
        match Box::pin(self.effect_changes(entity, effects)).await {
            // On its current state, the decision may not have this effect.
            Err(error)
                if error.kind() == ErrorKind::Rejected && self.has_changed(entity).await? =>
            {
                Err(Error::new(ErrorKind::Conflict, "save", OUTDATED))
            }
            effects => Ok(changes.and(effects?)),
        }
    }

    fn changes_caused_by(&self, entity: &Entity<A>, cause: Option<&Context>) -> Result<Changes> {
        let cause = cause.or(self.author.as_ref().and_then(|author| author.cause.as_ref()));
        if let Some(cause) = cause.filter(|_| self.author.is_some()) {
            cause.note_entity_version(entity.saved_version());
        }
        let records = entity.records()?;
        if records.is_empty() {
            return Ok(Changes::new().expect_stream(A::stream(entity.id()), entity.version()));
        }
        check_entity_id(A::TYPE, entity.id())?;
        let new = NewEvents { entity, records: &records, cause };
        let origin = self.author.as_ref().map_or(Ok(None), |author| author.origin(cause))?;
        let effects = self.effects.iter().map(|(_, effect)| effect(&new));
        let effects = effects.collect::<Result<Vec<_>>>()?.into_iter();
        let events =
            records.into_iter().map(|record| EventRecord { origin: origin.clone(), ..record });
        let events = events.fold(Changes::new(), Changes::event);
        Ok(effects.fold(events, Changes::and))
    }

    /// Returns the position of the last event of an entity in the log of all events, or 0 if it has no events.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn position(&self, id: &str) -> Result<u64> {
        Ok(self.last_event(id).await?.0)
    }

    /// Returns the position and the version of the last event.
    pub(super) async fn last_event(&self, id: &str) -> Result<(u64, u64)> {
        let last = EventQuery::stream(A::stream(id), 1).newest_first();
        let last = self.store.events(&last).await?;
        Ok(last.first().map_or((0, 0), |event| (event.position, event.version)))
    }

    async fn commit(&self, entity: &mut Entity<A>, changes: Changes) -> Result<()> {
        // Without an event, nothing would show that a second attempt is a repeat.
        if entity.uncommitted().is_empty() {
            return self.store.commit(changes).await.map(|()| entity.mark_saved());
        }
        let result = match self.store.commit(changes.clone()).await {
            // If this attempt has succeeded, the second one ends with a conflict.
            Err(unknown) if unknown.kind() == ErrorKind::Unknown => {
                match self.store.commit(changes).await {
                    Err(error) if error.kind() != ErrorKind::Conflict => Err(unknown),
                    known => known,
                }
            }
            known => known,
        };
        match result {
            Err(error) if error.kind() == ErrorKind::Conflict => {
                self.check_conflict(entity, error).await?;
            }
            result => result?,
        }
        entity.mark_saved();
        Ok(())
    }

    /// Returns `Ok` if the new events are in the store, and otherwise the cause of the conflict.
    async fn check_conflict(&self, entity: &Entity<A>, conflict: Error) -> Result<()> {
        let (stream, expected) = (A::stream(entity.id()), entity.saved_version());
        let query = EventQuery::stream(&*stream, entity.uncommitted().len()).with_after(expected);
        let unknown = |error: Error| {
            let reason = "the store did not report whether the events were saved";
            Error::new(ErrorKind::Unknown, "save", reason).with_source(error)
        };
        let saved = self.store.events(&query).await.map_err(unknown)?;
        if saved.iter().map(|event| event.id).eq(entity.uncommitted_ids()) {
            return Ok(());
        }
        let (_, actual) = self.last_event(entity.id()).await.map_err(unknown)?;
        if actual == expected {
            return Err(conflict);
        }
        Err(Error::new(ErrorKind::Conflict, "save", OUTDATED)
            .with_context("stream", stream)
            .with_source(ConcurrencyError { expected, actual }))
    }
}

impl<A: Aggregate> Clone for Repository<A> {
    fn clone(&self) -> Self {
        Self {
            store: Arc::clone(&self.store),
            env: self.env.clone(),
            decode_snapshot: self.decode_snapshot,
            effects: self.effects.clone(),
            views: self.views.clone(),
            author: self.author.clone(),
            client: self.client.clone(),
            #[cfg(feature = "sealed")]
            keyring: self.keyring.clone(),
            tolerance: Arc::clone(&self.tolerance),
        }
    }
}

impl<A: Aggregate> fmt::Debug for Repository<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Repository").field("type", &A::TYPE).finish_non_exhaustive()
    }
}
