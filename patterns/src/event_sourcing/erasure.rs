use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use chrono::SubsecRound;
use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result};
use tokio::time::sleep;

use super::{
    Aggregate, Projection, Repository,
    erased_steps::Life,
    projection::{Checkpoint, Definition, Output, erasures},
};
use crate::{
    background::Conflicts,
    idempotency::erasure::erase_replies,
    message::entity_hash,
    rpc::owners::commands_of,
    store::{
        Changes, EventRecord, ItemChange,
        kinds::{ERASURE, SNAPSHOT, VIEW},
    },
    work_queue::CommandErasure,
};

impl<A: Aggregate> Repository<A> {
    /// Deletes the events of an entity, their [origins](super::Origin), its snapshot, and its own rows of each [`ViewRow`](super::ViewRow)
    /// and of [`with_view`](Self::with_view). `also` is part of the same commit: use it for the rows of other views, from
    /// [`View::delete`](super::View::delete). The events are not decoded, so this also removes an entity that cannot be loaded.
    ///
    /// - Projections with [shared rows](super::RowKey::shared) or SQL tables call their function `erase` afterwards. It waits up
    ///   to 5 seconds for that, and logs a warning with those that are stopped or further behind.
    /// - A [`Projection`](super::Projection) with the name of one of these views reads its current events again, so that it
    ///   does not restore the row.
    /// - Other projections are not notified, and keep their rows. It first waits up to 5 seconds until the running ones have
    ///   handled the last event of the entity, and logs a warning with those that have not.
    /// - [Query caches](crate::QueryCache) drop all answers. They detect an event of the type `postrider.erased`, which is
    ///   added to the log and does not identify the entity.
    /// - A writer that has loaded the entity before fails with a conflict. The ID can be used again, from version 1. Do so
    ///   only after such writers have ended, because conflicts are detected by the version alone.
    /// - Its [unique values](super::Unique) become free.
    /// - It cancels the entity's unfinished kept commands, but not the one whose handler calls this through `Postrider::entities`. The records
    ///   and stored replies of its commands lose their data. A repeat has no effect, and fails with the code
    ///   [`ERASED`](crate::error::codes::ERASED). Running workers discard its dead letters within a minute.
    /// - A command that is sent later creates a new entity with this ID.
    /// - Published messages, journals of sagas, and items of [`with_changes`](Self::with_changes) remain. So do backups, and free
    ///   pages of the database.
    ///
    /// If the rows depend on the state, load the entity, and add its [`changes`](Self::changes) to `also`. The erasure then
    /// fails if it has changed since.
    ///
    /// Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// The errors of [`Store::commit`](crate::Store::commit).
    pub async fn erase(&self, id: &str, also: Changes) -> Result<()> {
        let stream = A::stream(id);
        let definitions = Definition::read_all(&*self.store).await?;
        let rows = self.views.iter().map(|view| ItemChange::delete(&view.kind, id));
        let changes = rows.fold(also, Changes::item).item(ItemChange::delete(SNAPSHOT, &*stream));
        // Those with a definition learn of the erasure, or have no rows of this entity.
        let mut informed = views_of(&changes);
        informed.extend(definitions.keys().map(String::as_str));
        let behind =
            Projection::wait_for_all(&self.store, self.position(id).await?, &informed).await?;

        let caller = self.author.as_ref().and_then(|author| author.cause.as_ref()?.message_id());
        let mut commands = CommandErasure::new(&self.store, A::TYPE, id, caller);
        let life = Life::of(&*self.store, &stream).await?;
        // A step that comes in between still has its reply.
        tokio::try_join!(
            life.mark_steps(&*self.store),
            self.erase_commands(id, life, &mut commands)
        )?;
        let names = commands_of(&*self.store, A::TYPE).await?;
        let changes = changes.and(commands.discards(&names).await?);
        let changes = changes.erase_stream(&*stream);
        let mut notified = self.commit_erasure(id, changes, &definitions).await?;
        Box::pin(self.free_values(&stream)).await?;
        // Those that have ended since the first pass.
        self.erase_commands(id, life, &mut commands).await?;

        // A projection that has just started may have read the events.
        let mut started = Definition::read_all(&*self.store).await?;
        started.retain(|name, definition| {
            !definitions.contains_key(name) && definition.follows(&stream)
        });
        if !started.is_empty() {
            notified.extend(self.commit_erasure(id, Changes::new(), &started).await?);
        }

        // The ID may be personal data.
        if !behind.is_empty() {
            tracing::warn!(
                entity_type = A::TYPE, projections = ?behind,
                "entity erased before these projections have handled its last events; rebuild them if they have rows of it"
            );
        }
        let late = Projection::wait_for_each(&self.store, notified).await;
        if !late.is_empty() {
            tracing::warn!(
                entity_type = A::TYPE, projections = ?late,
                "entity erased, but these projections keep its data until they have caught up"
            );
        }
        Ok(())
    }

    async fn erase_commands(
        &self,
        id: &str,
        life: Life<'_>,
        commands: &mut CommandErasure<'_>,
    ) -> Result<()> {
        Box::pin(commands.run()).await?;
        erase_replies(&*self.store, entity_hash(A::TYPE, id), &|key| life.mark(key)).await
    }

    /// Commits changes together with what these projections need. Returns those that have received a notice.
    async fn commit_erasure(
        &self,
        id: &str,
        mut changes: Changes,
        definitions: &BTreeMap<String, Definition>,
    ) -> Result<Vec<String>> {
        let event = self.erasure_event();
        let stream = A::stream(id);
        let mut notified = Vec::new();
        for (name, definition) in
            definitions.iter().filter(|(_, definition)| definition.follows(&stream))
        {
            if definition.output == Output::OwnRows {
                changes = changes.item(ItemChange::delete(format!("{VIEW}{name}"), id));
            } else {
                changes = changes.item(erasures::notice(name, &event, id));
                notified.push(name.clone());
            }
        }
        let mut fenced: Vec<_> = views_of(&changes).into_iter().map(str::to_owned).collect();
        let mut conflicts = Conflicts::new();
        let mut failed: Option<(BTreeMap<String, Checkpoint>, Error)> = None;
        loop {
            let read = try_join_all(fenced.iter().map(|view| Checkpoint::read(&*self.store, view)))
                .await?;
            let mut checkpoints: BTreeMap<_, _> = fenced.into_iter().zip(read).collect();
            if let Some((before, conflict)) = failed {
                // Then the conflict is in `also`.
                if before == checkpoints {
                    return Err(conflict);
                }
                // Busy projections would win each race. After a notice, they delete a row that they have restored.
                let is_busy = |name: &String, now: &mut Checkpoint| {
                    before[name] != *now
                        && !notified.contains(name)
                        && definitions.get(name).is_some_and(|it| it.follows(&stream))
                };
                let busy: Vec<_> =
                    checkpoints.extract_if(.., is_busy).map(|(name, _)| name).collect();
                changes.items.extend(busy.iter().map(|name| erasures::notice(name, &event, id)));
                notified.extend(busy);
            }
            let fences = checkpoints.iter().map(|(view, checkpoint)| checkpoint.fence(view));
            match self
                .store
                .commit(fences.fold(changes.clone().event(event.clone()), Changes::and))
                .await
            {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    let Some(delay) = conflicts.next_delay(&self.env) else { return Err(error) };
                    sleep(delay).await;
                    fenced = checkpoints.keys().cloned().collect();
                    failed = Some((checkpoints, error));
                }
                result => return result.map(|()| notified),
            }
        }
    }

    /// Projections that pass this event have also passed the erased positions, which ends the waits for those.
    fn erasure_event(&self) -> EventRecord {
        let id = self.env.new_id();
        EventRecord {
            stream: format!("{ERASURE}/{id}"),
            version: 1,
            id,
            event_type: ERASURE.to_owned(),
            type_version: 1,
            time: self.env.timestamp().trunc_subsecs(6),
            data: Bytes::from_static(erasures::WITH_NOTICES),
            origin: None,
        }
    }
}

/// Returns the names of the views with a changed row.
fn views_of(changes: &Changes) -> BTreeSet<&str> {
    changes.items.iter().filter_map(|item| item.kind.strip_prefix(VIEW)).collect()
}
