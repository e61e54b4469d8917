use std::sync::atomic::{AtomicBool, Ordering};

use postrider_core::{Error, ErrorKind, Result};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use tokio::task::yield_now;

/// The connection of one process to a database, which must be polled.
pub(super) type Client = HookedStore<Cable>;

#[derive(Debug, Default)]
pub(super) struct Cable {
    is_cut: AtomicBool,
}

impl Cable {
    pub(super) fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }
}

impl Hooks for Cable {
    async fn before(&self, _: Call<'_>) -> Result<()> {
        // Lets other processes interleave.
        yield_now().await;
        if self.is_cut.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "connect", "connection refused"));
        }
        Ok(())
    }
}
