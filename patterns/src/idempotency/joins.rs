//! Decides whether a handler or a local step may run again after a conflict in a transaction of the user.
//!
//! The user commits that transaction, and a driver does not reveal whether two calls have received the same one. So each call
//! also writes a *witness*. If the store has that item after the conflict, an earlier transaction of the run was committed.

use std::sync::{Arc, Mutex};

use chrono::TimeDelta;
use futures_util::future::BoxFuture;
use postrider_core::{ErrorKind, Result, sync::lock};
use tokio::runtime::Handle;

use crate::{
    background::{CommitCount, boxed},
    store::{Changes, Expected, ItemChange, Store, kinds::IDEMPOTENCY_KEY, step_saves},
};

/// A witness that a crash has left expires as an idempotency key does.
const RETENTION: TimeDelta = TimeDelta::days(1);

tokio::task_local! {
    static CURRENT: Option<Joins>;
}

/// The streams, journals and items that changes expect, each with its version.
pub(crate) type Versions = Vec<(String, u64)>;

/// For the crate `postrider`: the calls with which one run of a handler or a local step has joined transactions.
#[derive(Debug, Clone, Default)]
pub struct Joins(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    witnesses: Vec<Witness>,
    /// From then on, the stored reply shows whether the run has committed.
    has_reply: bool,
    conflict: Option<Versions>,
}

#[derive(Debug, Clone)]
struct Witness {
    /// The address of the transaction. Two that are open at once must not wait for each other's witness.
    transaction: usize,
    store: Arc<dyn Store>,
    key: String,
}

impl Witness {
    fn put(&self) -> ItemChange {
        let due = self.store.env().timestamp() + RETENTION;
        ItemChange::put(IDEMPOTENCY_KEY, &self.key, Vec::new()).due_at(due)
    }

    fn delete(&self) -> ItemChange {
        ItemChange::delete(IDEMPOTENCY_KEY, &self.key)
    }
}

impl Joins {
    /// Passes changes to `apply`, which adds them to the transaction with this address, on the database of `store`.
    ///
    /// # Errors
    ///
    /// Those of `apply`.
    pub async fn apply<'a>(
        store: &Arc<dyn Store>,
        transaction: usize,
        changes: Changes,
        apply: impl FnOnce(Changes) -> BoxFuture<'a, Result<()>>,
    ) -> Result<()> {
        let changes = step_saves::before_join(changes)?;
        let Some(joins) = Self::current().filter(|joins| !lock(&joins.0).has_reply) else {
            return uncounted(apply(changes)).await;
        };
        let versions = versions(&changes);
        let applied = uncounted(apply(changes.item(joins.put_witness(store, transaction)))).await;
        if applied.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict) {
            lock(&joins.0).conflict = Some(versions);
        }
        applied
    }

    /// As [`apply`](Self::apply), for the changes that record the reply.
    ///
    /// # Errors
    ///
    /// Those of `apply`.
    pub async fn apply_reply<'a>(
        transaction: usize,
        mut changes: Changes,
        apply: impl FnOnce(Changes) -> BoxFuture<'a, Result<()>>,
    ) -> Result<()> {
        if let Some(joins) = Self::current() {
            let mut state = lock(&joins.0);
            state.has_reply = true;
            let own = state.witnesses.extract_if(.., |witness| witness.transaction == transaction);
            changes.items.extend(own.map(|witness| witness.delete()));
        }
        uncounted(apply(changes)).await
    }

    fn current() -> Option<Self> {
        CURRENT.try_get().ok().flatten()
    }

    fn put_witness(&self, store: &Arc<dyn Store>, transaction: usize) -> ItemChange {
        let witnesses = &mut lock(&self.0).witnesses;
        if let Some(known) = witnesses.iter().find(|witness| witness.transaction == transaction) {
            return known.put();
        }
        let key = store.env().new_id().to_string();
        let witness = Witness { transaction, store: Arc::clone(store), key };
        let put = witness.put();
        witnesses.push(witness);
        put
    }

    /// Runs a handler or step once. Without `joins`, its transactions get no witness.
    pub(crate) async fn run<F: Future>(
        joins: Option<&Self>,
        run: impl FnOnce() -> F,
    ) -> (F::Output, CommitCount) {
        CommitCount::of(|| CURRENT.scope(joins.cloned(), run())).await
    }

    /// Returns whether the run has met a conflict that another run can avoid, and is known to have committed nothing.
    ///
    /// `last` has the conflict of the previous run. If the versions are the same, the conflict is permanent, as for a taken ID.
    pub(crate) async fn may_repeat(
        &self,
        commits: CommitCount,
        last: &mut Option<Versions>,
    ) -> bool {
        let conflict = lock(&self.0).conflict.take();
        if conflict.is_none() || conflict == *last || commits.all > 0 {
            return false;
        }
        *last = conflict;
        let witnesses = lock(&self.0).witnesses.clone();
        for witness in witnesses {
            if !matches!(witness.store.item(IDEMPOTENCY_KEY, &witness.key).await, Ok(None)) {
                return false;
            }
        }
        lock(&self.0).witnesses.clear();
        true
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // A handler may be dropped outside of the runtime.
        let Ok(runtime) = Handle::try_current() else { return };
        for witness in self.witnesses.drain(..) {
            runtime.spawn(boxed(async move {
                let _expires_otherwise =
                    witness.store.commit(Changes::new().item(witness.delete())).await;
            }));
        }
    }
}

/// A store checks joined changes as it checks a commit, but only the user commits them.
async fn uncounted(applying: BoxFuture<'_, Result<()>>) -> Result<()> {
    CommitCount::of(|| applying).await.0
}

/// Leaves out the items that must be absent, because each run chooses new keys for some of them.
fn versions(changes: &Changes) -> Versions {
    let events = changes.events.iter().map(|event| (event.stream.clone(), event.version));
    let appends = changes.appends.iter().map(|append| (append.journal.clone(), append.number));
    let items = changes.items.iter().filter_map(|item| match item.expected {
        Expected::Version(version) => Some((item.key.clone(), version)),
        Expected::Any | Expected::Absent => None,
    });
    let items =
        changes.expected_items.iter().map(|item| (item.key.clone(), item.version)).chain(items);
    changes.expected_streams.iter().cloned().chain(events).chain(appends).chain(items).collect()
}
