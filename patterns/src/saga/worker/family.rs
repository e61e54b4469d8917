//! Runs an only child where its parent is, so that the process does not hand work to itself through the store.
//!
//! The commit that creates the child also claims it. The child then passes its last changes to its parent, which commits them
//! together with its next turn, in place of an [inbox message](crate::saga::format::inbox).
//!
//! The parent is released as usual while it waits, and a copy remains in memory for a moment. Its commit expects the version of that
//! copy. If the commit fails, or the parent cannot take the changes, the child commits them itself, with the inbox message.

use std::{future::pending, mem, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::{ErrorKind, Result};
use tokio::{sync::oneshot, time::timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{
    instance::{Instance, WATCH_INTERVAL},
    slots::Slot,
};
use crate::{
    background::boxed,
    saga::{
        engine::{Engine, Trigger},
        format::{
            Action, End, InboxMessage, SagaInfo, StepAddress, UNFINISHED, commit, decode, inbox,
        },
    },
    store::{Changes, Item, kinds::SAGA_MAIL},
};

/// Limits the copies that one active saga keeps in memory, and the sagas that end in one commit.
const MAX_ANCESTORS: u8 = 8;

/// The next child goes through the store. Each of these changes the state of the parent at once, so that a cancellation or a signal
/// could otherwise conflict at each attempt.
const MAX_IN_A_ROW: u8 = 16;

/// The links of a saga to its parent and its child in this process.
#[derive(Default)]
pub(super) struct Family {
    parent: Option<oneshot::Sender<LastChanges>>,
    /// The number of sagas that wait for this one in memory.
    ancestors: u8,
    child: Option<oneshot::Receiver<LastChanges>>,
    /// The number of children that it has claimed since one went through the store.
    in_a_row: u8,
    /// What the next commit includes.
    carried: Option<Carried>,
}

/// The end of a child, which is not stored yet.
pub(super) struct LastChanges {
    to: StepAddress,
    end: End,
    carried: Carried,
}

struct Carried {
    changes: Changes,
    stored: oneshot::Sender<()>,
}

/// A new child that a commit claims.
struct Claimed {
    slot: Slot,
    item: Item,
    /// A stop must wait for the commit, or it could not hand the child over.
    _committing: TaskTrackerToken,
}

impl Family {
    /// Waits until the child has passed on its end. Cancellation safe.
    pub(super) async fn end_of_child(&mut self) -> LastChanges {
        let Some(child) = &mut self.child else { return pending().await };
        let received = child.await;
        self.child = None;
        let Ok(last) = received else { return pending().await };
        last
    }

    /// Gives a saga the end of its child, and adds the child's changes to its next commit. Returns false if the saga cannot
    /// take the end now.
    pub(super) fn carry(
        &mut self,
        last: LastChanges,
        saga: &mut Engine,
        now: DateTime<Utc>,
    ) -> bool {
        saga.handle(Trigger::ChildEnded(&last.to, last.end), now);
        self.carried = saga.carries_child().then_some(last.carried);
        self.carried.is_some()
    }

    /// Lets the child commit its end itself.
    pub(super) fn leave_child(&mut self) {
        (self.child, self.carried) = (None, None);
    }

    /// Returns whether the parent has committed the changes.
    async fn pass_to_parent(&mut self, of: Option<&StepAddress>, changes: &Changes) -> bool {
        let Some((of, parent)) = of.and_then(|of| Some((of, self.parent.take()?))) else {
            return false;
        };
        let mut changes = changes.clone();
        let prefix = inbox::end_prefix(of.run_id);
        let mut messages =
            changes.items.extract_if(.., |it| it.kind == SAGA_MAIL && it.key.starts_with(&prefix));
        // Decoded, so that the parent gets exactly what the store would give it.
        let message = messages.next().and_then(|it| decode(&it.key, &it.data?).ok());
        drop(messages);
        let Some(InboxMessage::Ended(to, end)) = message else { return false };
        let (stored, is_stored) = oneshot::channel();
        let last = LastChanges { to, end, carried: Carried { changes, stored } };
        parent.send(last).is_ok() && is_stored.await.is_ok()
    }
}

impl Instance {
    /// Stores the changes of a saga, with those that it carries. Starts its new child, if that can run here.
    #[expect(clippy::needless_pass_by_ref_mut, reason = "the saga is not `Sync`")]
    pub(super) async fn commit_in_family(
        self: &Arc<Self>,
        saga: &mut Engine,
        family: &mut Family,
        mut changes: Changes,
    ) -> Result<()> {
        // A saga that has other work must not keep its child waiting.
        family.child = None;
        let claimed = self.claim_child(saga, family, &mut changes);
        let mut carried = family.carried.take();
        if let Some(carried) = &mut carried {
            changes = mem::take(&mut carried.changes).and(changes);
        }
        let info = saga.info();
        let parent = info.parent.as_deref().filter(|_| info.status.is_final());
        let stored = match family.pass_to_parent(parent, &changes).await {
            true => Ok(()),
            false => self.commit_and_announce(&info.id, changes).await,
        };
        if let Some(carried) = carried.filter(|_| stored.is_ok()) {
            let _is_aborted = carried.stored.send(());
        }
        match (claimed, &stored) {
            (Some(claimed), Ok(())) => self.start_child(claimed, family),
            (Some(claimed), Err(error)) if error.kind() == ErrorKind::Conflict => {
                self.free(claimed.slot);
            }
            // The task finds out whether the commit has succeeded.
            (Some(claimed), Err(_)) => self.spawn(claimed.slot, None),
            (None, _) => {}
        }
        stored
    }

    /// Commits, and wakes the duties of this instance for the other sagas that the changes concern.
    async fn commit_and_announce(&self, saga_id: &str, changes: Changes) -> Result<()> {
        let now = self.env.timestamp();
        let [children, messages] = [UNFINISHED, SAGA_MAIL].map(|kind| {
            let others = changes.items.iter().filter(|it| it.kind == kind && it.key != saga_id);
            others.filter(|it| it.due.is_some_and(|due| due <= now)).count()
        });
        commit(&*self.store, changes).await?;
        if children == 1 {
            self.has_child.notify_one();
        }
        if messages > 0 {
            self.has_inbox_messages.notify_one();
        }
        Ok(())
    }

    /// Makes this instance the owner of a new child, if its parent waits for no other one. Several are shared with other instances.
    fn claim_child(
        &self,
        saga: &Engine,
        family: &mut Family,
        changes: &mut Changes,
    ) -> Option<Claimed> {
        let mut awaited = saga.progress().awaited();
        let (Some((step, action @ Action::Child(_))), None) = (awaited.next(), awaited.next())
        else {
            return None;
        };
        let key = saga.info().started_id(step, action).filter(|id| *id != saga.info().id)?;
        let change = changes.items.iter_mut().find(|it| it.kind == UNFINISHED && it.key == key)?;
        family.in_a_row = (family.in_a_row + 1) % (MAX_IN_A_ROW + 1);
        if family.in_a_row == 0 {
            return None;
        }
        let mut item = Item { key, version: 1, data: change.data.clone()?, due: None, owner: None };
        let committing = self.tasks.token();
        let slot = self.take(&mut item, change.lane.as_ref()?)?;
        (change.owner, change.due) = (item.owner, item.due);
        Some(Claimed { slot, item, _committing: committing })
    }

    fn start_child(self: &Arc<Self>, claimed: Claimed, parent: &mut Family) {
        let Ok(info) = SagaInfo::from_item(&claimed.item) else {
            return self.spawn(claimed.slot, None);
        };
        let (saga, _) = self.resume(&info, claimed.item.version, &[]);
        let mut family = Family::default();
        if parent.ancestors < MAX_ANCESTORS {
            let (sender, receiver) = oneshot::channel();
            (family.parent, family.ancestors) = (Some(sender), parent.ancestors + 1);
            parent.child = Some(receiver);
        }
        self.spawn(claimed.slot, Some((saga, family)));
    }

    /// Keeps a released saga in memory for a moment, and continues it if its child ends by then.
    pub(super) fn await_child(self: &Arc<Self>, mut saga: Engine, mut family: Family) {
        let Some(child) = family.child.take() else { return };
        let instance = Arc::clone(self);
        self.tasks.spawn(boxed(async move {
            // The version of the copy proves nothing once the ID may belong to a new saga. An active saga has as long to learn that.
            let Ok(Ok(last)) = timeout(WATCH_INTERVAL, child).await else { return };
            let Some(mut slot) = instance.slots.reserve(&saga.info().id) else { return };
            if instance.activate(&mut slot)
                && family.carry(last, &mut saga, instance.env.timestamp())
            {
                instance.spawn(slot, Some((saga, family)));
            } else {
                instance.free(slot);
            }
        }));
    }
}
