//! The duty that deletes expired items. Several processes can do it at once.

use std::time::Duration;

use postrider_core::Result;

use super::{Duty, Next};
use crate::store::{BATCH, Changes, Expected, Item, ItemChange, ItemQuery, PAGE_BYTES};

impl Duty<'_> {
    /// One round that deletes due items.
    pub(crate) async fn sweep(&self, lease: Duration) -> Result<Next> {
        self.sweep_with(lease, |_| async { Ok(Some(Changes::new())) }).await
    }

    /// As [`sweep`](Self::sweep). `decide` returns the changes that go with the deletion of an item, or `None` to keep it.
    /// It is then due again after `lease`.
    pub(crate) async fn sweep_with<F: Future<Output = Result<Option<Changes>>>>(
        &self,
        lease: Duration,
        decide: impl Fn(Item) -> F,
    ) -> Result<Next> {
        let due = self.claim(None, self.store().env().new_id(), lease, BATCH).await?;
        self.delete(due, decide).await.map(|(next, _)| next)
    }

    /// As [`sweep_with`](Self::sweep_with), for a kind with many items that are rarely kept. A claim would write each of them once more, so
    /// it only follows if an item stays, or another process sweeps too.
    pub(crate) async fn sweep_many_with<F: Future<Output = Result<Option<Changes>>>>(
        &self,
        lease: Duration,
        decide: impl Fn(Item) -> F,
    ) -> Result<Next> {
        let query = ItemQuery::new(self.kind, BATCH).by_due_time();
        let mut due = self.store().items(&ItemQuery { max_bytes: PAGE_BYTES, ..query }).await?;
        let now = self.store().timestamp();
        due.retain(|item| item.due.is_some_and(|due| due <= now));
        if !due.is_empty() && matches!(self.delete(due, &decide).await, Ok((_, true))) {
            return Ok(Next::Now);
        }
        self.sweep_with(lease, decide).await
    }

    /// Also returns whether it has deleted all of them.
    async fn delete<F: Future<Output = Result<Option<Changes>>>>(
        &self,
        due: Vec<Item>,
        decide: impl Fn(Item) -> F,
    ) -> Result<(Next, bool)> {
        let mut is_complete = true;
        let (mut result, mut deletions) = (Ok(Next::now_if(due.len() == BATCH)), Changes::new());
        for item in due {
            let deletion =
                ItemChange::delete(self.kind, &item.key).expect(Expected::Version(item.version));
            match decide(item).await {
                Ok(Some(changes)) => deletions = deletions.and(changes).item(deletion),
                Ok(None) => is_complete = false,
                Err(error) if error.is_retryable() => return Err(error),
                // One item must not keep the others.
                Err(error) => result = Err(error),
            }
        }
        if !deletions.is_empty() {
            self.store().commit(deletions).await?;
        }
        result.map(|next| (next, is_complete))
    }
}
