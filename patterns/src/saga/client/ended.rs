//! What can follow the end of a saga: its restart, its deletion, or a new saga with its ID.

use std::time::Duration;

use postrider_core::{ErrorKind, Result};

use super::{
    SagaClient,
    repairs::{missing, refused},
};
use crate::{
    background::repeat_on_conflict,
    saga::format::{
        Cause, FINISHED, PAGE, SagaInfo, SagaStatus, UNFINISHED, encode, journal_name,
        read_journal, unstarted,
    },
    store::{
        Changes, Expected, Item, ItemChange, ItemQuery, Scan,
        kinds::{FAILED_ATTEMPTS, FAILING_SAGA, SAGA_RECEIPT, STEP_RESULT},
        visit_items,
    },
};

const RESTART: &str = "/restart-";
const ENDED: &str = "/ended-";
/// With a longer ID, a derived one could become too long.
const MAX_BASE_BYTES: usize = 900;
/// The mark of a restart outlives its saga, which a parent can keep for longer.
const MARK_MARGIN: Duration = Duration::from_secs(24 * 60 * 60);

impl SagaInfo {
    /// Returns the ID of the saga that an operator has [restarted](SagaClient::restart) as this one.
    #[must_use]
    pub fn restart_of(&self) -> Option<&str> {
        restarted_id(&self.id)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn awaiting_parent(&self) -> Option<&str> {
        self.parent_id().filter(|_| !self.is_detached)
    }

    /// The run distinguishes sagas that have had the same ID.
    fn derived_id(&self, infix: &str) -> String {
        let prefix = derived_prefix(&self.id, infix);
        match self.id.len() > MAX_BASE_BYTES {
            true => format!("{prefix}{}", self.run_id()),
            false => format!("{prefix}{:08x}", self.run_id().as_u128() as u32),
        }
    }

    fn restart_mark(&self) -> String {
        format!("restart/{}", self.run_id())
    }
}

/// As [`SagaInfo::restart_of`].
pub(super) fn restarted_id(id: &str) -> Option<&str> {
    let (earlier, suffix) = id.rsplit_once(RESTART)?;
    (suffix.len() == 8 && suffix.bytes().all(|it| it.is_ascii_hexdigit())).then_some(earlier)
}

fn derived_prefix(id: &str, infix: &str) -> String {
    let base = if id.len() > MAX_BASE_BYTES { &id[..id.floor_char_boundary(100)] } else { id };
    format!("{base}{infix}")
}

impl SagaClient {
    /// Starts the input of an undone saga again, and returns the ID of the new saga, which begins with `{id}/restart-`.
    /// All steps run again, with new idempotency keys. Signals are not sent again, but those that are sent to the old ID
    /// from now on go to the new saga. A child that was undone gives up its [chosen ID](crate::saga::Step::id) to the new one.
    ///
    /// A saga is restarted only once: a repeat returns the same ID. Not cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] unless the saga is [compensated](SagaStatus::Compensated), or if it is a child that its parent
    /// has awaited. Otherwise see [`SagaClient`].
    pub async fn restart(&self, saga_id: &str) -> Result<String> {
        let (item, info) = self.finished(saga_id).await?;
        if info.status != SagaStatus::Compensated {
            return Err(refused(
                saga_id,
                "the saga has completed, so a restart would repeat its work",
            ));
        }
        if let Some(parent) = info.awaiting_parent() {
            return Err(refused(saga_id, format!("it is a child; restart its parent '{parent}'")));
        }
        let journal = read_journal(&*self.store, saga_id, &info.journal()).await?;
        let Some(Cause::Started(input)) = journal.into_iter().next().map(|it| it.cause) else {
            return Err(missing(saga_id));
        };
        let (id, now) = (info.derived_id(RESTART), self.now());
        let tenant = self.store.lane(FINISHED, saga_id).await?.tenant;
        let mark = ItemChange::put(SAGA_RECEIPT, info.restart_mark(), id.clone());
        let due = item.due.map(|due| due.max(now) + MARK_MARGIN);
        let mark = ItemChange { due, ..mark.expect(Expected::Absent) };
        let mut new = unstarted::of_client(
            &id,
            &info.name,
            input,
            info.continued_conversation(),
            &self.env(),
        );
        new.tag.clone_from(&info.tag);
        match self.store.commit(unstarted::changes(&new, &tenant, now).item(mark)).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {
                self.restarted_as(&info).await?.ok_or(error)
            }
            committed => committed.map(|()| id),
        }
    }

    /// Returns the ID of the restart of a saga, if it has one.
    pub(crate) async fn restarted_as(&self, info: &SagaInfo) -> Result<Option<String>> {
        if info.status != SagaStatus::Compensated {
            return Ok(None);
        }
        let mark = self.store.item(SAGA_RECEIPT, &info.restart_mark()).await?;
        match mark {
            Some(mark) => Ok(Some(String::from_utf8_lossy(&mark.data).into_owned())),
            // A running restart keeps its saga for longer than the mark.
            None => Ok(self.restart_of(info).await?.map(|restart| restart.id)),
        }
    }

    /// Returns the restart of a saga, unless it has none or that was deleted.
    pub(super) async fn restart_of(&self, saga: &SagaInfo) -> Result<Option<SagaInfo>> {
        if saga.status != SagaStatus::Compensated {
            return Ok(None);
        }
        let item = self.find(&saga.derived_id(RESTART)).await?;
        Ok(item.map(|item| SagaInfo::describe(&item, false)))
    }

    /// Whether a saga or its last restart is unfinished.
    pub(super) async fn goes_on(&self, mut saga: SagaInfo) -> Result<bool> {
        while let Some(restart) = self.restart_of(&saga).await? {
            saga = restart;
        }
        Ok(!saga.status.is_final())
    }

    /// Returns those of the sagas that were [set aside](Self::set_aside) from this ID that `selects` accepts.
    pub(super) async fn ended_sagas(
        &self,
        id: &str,
        selects: impl Fn(&SagaInfo) -> bool + Send + Sync,
    ) -> Result<Vec<SagaInfo>> {
        let query = ItemQuery::new(FINISHED, PAGE).with_prefix(derived_prefix(id, ENDED));
        let mut pages = Scan::new(query, PAGE);
        let mut sagas = Vec::new();
        while let Some(page) = pages.next(&*self.store).await? {
            sagas.extend(
                page.iter().filter_map(|item| SagaInfo::from_item(item).ok()).filter(&selects),
            );
        }
        Ok(sagas)
    }

    /// Sets aside an undone child with this ID and function, if the saga that asks for the ID is or descends from a restart.
    pub(crate) async fn free_for_restart(
        &self,
        id: &str,
        name: &str,
        mut asker: SagaInfo,
    ) -> Result<()> {
        let Some(item) = self.store.item(FINISHED, id).await? else { return Ok(()) };
        let child = SagaInfo::describe(&item, true);
        let is_undone =
            child.status == SagaStatus::Compensated && child.awaiting_parent().is_some();
        if !is_undone || child.name != name || self.may_be_undone(&child).await? {
            return Ok(());
        }
        while asker.restart_of().is_none() {
            let Some(address) = asker.parent.take() else { return Ok(()) };
            let parent = self.status(&address.saga).await?;
            let Some(parent) = parent.filter(|parent| parent.run_id() == address.run_id) else {
                return Ok(());
            };
            asker = parent;
        }
        self.set_aside(&item, &child).await
    }

    /// As [`deletion`](Self::deletion), after the retention. A saga stays while its restart runs, so that signals find that. It also
    /// stays while its unread signals are a problem.
    pub(crate) async fn expiry(&self, saga: Item) -> Result<Option<Changes>> {
        let info = self.with_failing(SagaInfo::describe(&saga, true)).await?;
        if info.failing.is_some() || self.goes_on(info).await? {
            return Ok(None);
        }
        self.deletion(saga).await
    }

    /// Ends the problem of a saga that has ended without reading a signal. The signals stay in its status. Not cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga has no such problem. Otherwise see [`SagaClient`].
    pub async fn dismiss(&self, saga_id: &str) -> Result<()> {
        let (item, info) = self.finished(saga_id).await?;
        let unchanged = info.put(FINISHED, None).expect(Expected::Version(item.version));
        if self.with_failing(info).await?.failing.is_none() {
            return Err(refused(saga_id, "the saga has no unread signals that are a problem"));
        }
        // It conflicts if another signal has arrived, which the operator has not seen.
        let changes = Changes::new().item(ItemChange { due: item.due, ..unchanged });
        self.store.commit(changes.item(ItemChange::delete(FAILING_SAGA, saga_id))).await
    }

    /// Deletes a saga that has ended, with its journal and the results that its local steps have committed. Its ID can then start a new saga. Not cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga has not ended, or if its parent can still undo it. Otherwise see [`SagaClient`].
    pub async fn delete(&self, saga_id: &str) -> Result<()> {
        repeat_on_conflict(|| async {
            let (item, info) = self.finished(saga_id).await?;
            let deletion =
                ItemChange::delete(FINISHED, saga_id).expect(Expected::Version(item.version));
            let Some(changes) = self.deletion(item).await? else {
                return Err(refused(saga_id, "its parent has not ended, and may have to undo it"));
            };
            let mut changes = changes.item(deletion);
            for kind in [STEP_RESULT, FAILED_ATTEMPTS] {
                let of_run = ItemQuery::new(kind, 0).with_prefix(format!("{}/", info.run_id()));
                visit_items(&*self.store, of_run, |it| {
                    changes.items.push(ItemChange::delete(kind, it.key));
                })
                .await?;
            }
            self.store.commit(changes).await
        })
        .await
    }

    async fn finished(&self, saga_id: &str) -> Result<(Item, SagaInfo)> {
        let (item, lane) = self.find_with_lane(saga_id).await?.ok_or_else(|| missing(saga_id))?;
        self.own_lane("command", saga_id, lane)?;
        let info = SagaInfo::from_item(&item)?;
        if !info.status.is_final() {
            return Err(refused(saga_id, "the saga has not ended"));
        }
        Ok((item, info))
    }

    /// Frees the ID of a saga that has ended, by giving it another one.
    pub(super) async fn set_aside(&self, item: &Item, info: &SagaInfo) -> Result<()> {
        let (first, mut moved) = (journal_name(&info.id), info.clone());
        let mut changes = Changes::new().delete_journal(&*first);
        moved.has_run_journal = true;
        if !info.has_run_journal {
            for (number, entry) in (1..).zip(read_journal(&*self.store, &info.id, &first).await?) {
                changes = changes.append(moved.journal(), number, encode(&entry));
            }
        }
        moved.id = info.derived_id(ENDED);
        let kept = moved.put(FINISHED, None);
        let kept = ItemChange { due: item.due, ..kept.expect(Expected::Absent) };
        let kept = kept.in_lane(self.store.lane(FINISHED, &info.id).await?);
        let ended = ItemChange::delete(FINISHED, &info.id).expect(Expected::Version(item.version));
        self.store.commit(changes.item(ended).item(kept)).await
    }

    /// Returns the changes that go with the deletion of a finished saga, or `None` if it must stay.
    pub(crate) async fn deletion(&self, saga: Item) -> Result<Option<Changes>> {
        let changes = Changes::new().delete_journal(journal_name(&saga.key));
        let Ok(info) = SagaInfo::from_item(&saga) else { return Ok(Some(changes)) };
        if self.may_be_undone(&info).await? {
            return Ok(None);
        }
        Ok(Some(if info.has_run_journal {
            changes.delete_journal(info.journal())
        } else {
            changes
        }))
    }

    /// Whether the parent of a finished saga can still undo it. That parent may have finished, and be undone by its own.
    pub(crate) async fn may_be_undone(&self, child: &SagaInfo) -> Result<bool> {
        let Some(address) = child.parent.as_ref().filter(|_| !child.is_detached) else {
            return Ok(false);
        };
        // In this order, a parent is found that ends or is reopened between the queries.
        for kind in [UNFINISHED, FINISHED, UNFINISHED] {
            let Some(item) = self.store.item(kind, &address.saga).await? else { continue };
            let Ok(parent) = SagaInfo::from_item(&item) else { return Ok(true) };
            let is_child = parent.parent.is_some() && !parent.is_detached;
            let is_open =
                kind == UNFINISHED || (parent.status == SagaStatus::Completed && is_child);
            return Ok(is_open && parent.run_id() == address.run_id);
        }
        Ok(false)
    }
}
