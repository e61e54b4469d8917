//! The duty that deletes expired items. Several processes can do it at once.

use std::time::Duration;

use postrider_core::Result;

use super::{Duty, Next};
use crate::store::{BATCH, Changes, Expected, Item, ItemChange};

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
        let (mut result, mut deletions) = (Ok(Next::now_if(due.len() == BATCH)), Changes::new());
        for item in due {
            let deletion =
                ItemChange::delete(self.kind, &item.key).expect(Expected::Version(item.version));
            match decide(item).await {
                Ok(Some(changes)) => deletions = deletions.and(changes).item(deletion),
                Ok(None) => {}
                Err(error) if error.is_retryable() => return Err(error),
                // One item must not keep the others.
                Err(error) => result = Err(error),
            }
        }
        if !deletions.is_empty() {
            self.store().commit(deletions).await?;
        }
        result
    }
}
