//! A store that leaves work half done, as a killed instance does.

use std::sync::Arc;

use postrider::{Changes, Error, ErrorKind, Result, Store, store::Item};
use postrider_testkit::hooks::{Claim, HookedStore, Hooks};

pub(crate) const MAIL: &str = "postrider.saga_mail";

/// Hides the mail of sagas from their instance, and refuses to delete rows of views.
#[derive(Debug)]
pub(crate) struct Stalled;

impl Stalled {
    pub(crate) fn around(store: &Arc<dyn Store>) -> Arc<dyn Store> {
        HookedStore::new(store, Self)
    }
}

impl Hooks for Stalled {
    async fn commit(&self, store: Arc<dyn Store>, changes: Changes) -> Result<()> {
        if changes.items.iter().any(|it| it.kind.starts_with("view/") && it.data.is_none()) {
            return Err(Error::new(ErrorKind::Unavailable, "commit", "the store has stalled"));
        }
        store.commit(changes).await
    }

    async fn claim(&self, store: Arc<dyn Store>, claim: Claim) -> Result<Vec<Item>> {
        if claim.kind == MAIL { Ok(Vec::new()) } else { claim.on(&*store).await }
    }
}
