//! Records in the new store how far a move has come, because the file must stay as it is.

use std::sync::Arc;

use postrider::{Changes, Store, store::ItemChange};

use crate::Result;

/// The item with the empty key has the version of the file. The others count the copied messages of a queue.
pub(super) const KIND: &str = "postrider.move";

pub(super) struct Progress(Arc<dyn Store>);

impl Progress {
    pub(super) const fn new(store: Arc<dyn Store>) -> Self {
        Self(store)
    }

    async fn read(&self, key: &str) -> Result<Option<String>> {
        Ok(self
            .0
            .item(KIND, key)
            .await?
            .map(|item| String::from_utf8_lossy(&item.data).into_owned()))
    }

    /// Returns the version of the file whose store was copied.
    pub(super) async fn version(&self) -> Result<Option<String>> {
        self.read("").await
    }

    pub(super) async fn copied(&self, queue: &str) -> Result<u64> {
        Ok(self.read(queue).await?.map_or(Ok(0), |count| count.parse())?)
    }

    pub(super) async fn set_copied(&self, queue: &str, count: u64) -> Result<()> {
        Ok(self
            .0
            .commit(Changes::new().item(ItemChange::put(KIND, queue, count.to_string())))
            .await?)
    }
}
